//! Replicas in all stages of turning encryption on and changing the key share one store.

use std::{sync::Arc, time::Duration};

use idempotent_runtime::{MemoryStore, store::Encryption};
use idempotent_tests::http::{Outcome, until};
use tokio::{join, time::sleep};

use super::{
    replica::{Replica, new_key, old_key},
    stores::{AnyStore, on_each_store},
};

fn stage(number: usize) -> Option<Encryption> {
    Some(match number {
        0 => return None,
        1 => Encryption::write_plaintext(old_key()),
        2 => Encryption::new(old_key()).accept_plaintext(),
        3 => Encryption::new(old_key()),
        4 => Encryption::new(old_key()).also_decrypt_with(new_key()),
        5 => Encryption::new(new_key()).also_decrypt_with(old_key()),
        _ => Encryption::new(new_key()),
    })
}

#[derive(Debug, Clone, Copy)]
struct Stages {
    writer: usize,
    reader: usize,
}

impl Stages {
    fn all() -> impl Iterator<Item = Self> {
        (0..7).flat_map(|writer| (0..7).map(move |reader| Self { writer, reader }))
    }

    /// Each range includes the neighbours of its writers.
    fn are_compatible(self) -> bool {
        let readers = match self.writer {
            0 | 1 => 0..=2,
            2..=4 => 1..=5,
            _ => 4..=6,
        };
        readers.contains(&self.reader)
    }

    #[track_caller]
    fn assert_outcome(self, outcome: Outcome, if_compatible: Outcome) {
        let expected = if self.are_compatible() {
            if_compatible
        } else {
            Outcome::Fresh(503)
        };
        assert_eq!(outcome, expected, "{self:?}");
    }

    fn replicas(self, store: &AnyStore) -> [Replica; 2] {
        [self.writer, self.reader].map(|number| Replica::new(store, stage(number)))
    }
}

#[tokio::test]
async fn neighbours_serve_each_others_retries_and_no_stage_runs_them_again() {
    on_each_store(async |store| {
        for stages in Stages::all() {
            let [writer, reader] = stages.replicas(&store);
            let body = format!("tea-{}-{}", stages.writer, stages.reader);
            writer.complete("/plain", &body).await;
            let retry = reader.send("/plain", &body).await;
            stages.assert_outcome(retry.outcome(), Outcome::Replayed(201));

            writer.leave_open(&body).await;
            let retry = reader.send("/order", &body).await;
            stages.assert_outcome(retry.outcome(), Outcome::Fresh(201));
            if stages.writer.abs_diff(stages.reader) <= 1 {
                writer.send("/order", &body).await.assert_replayed(201);
            }
            assert_eq!(reader.effects.runs.count(), 0, "{stages:?}");
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_worker_finishes_exactly_the_workflows_that_its_stage_accepts() {
    for stages in Stages::all() {
        let store: AnyStore = Arc::new(MemoryStore::new());
        Replica::new(&store, stage(stages.writer))
            .leave_open("tea")
            .await;
        let reader = Replica::with_worker(&store, stage(stages.reader));
        sleep(Duration::from_secs(1)).await;
        reader.drain().await;
        let shipments = usize::from(stages.are_compatible());
        assert_eq!(reader.effects.shipments.count(), shipments, "{stages:?}");
        assert_eq!(reader.effects.runs.count(), 0, "{stages:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_stage_runs_the_duplicate_of_a_running_request() {
    for stages in Stages::all() {
        for path in ["/plain", "/order"] {
            let store: AnyStore = Arc::new(MemoryStore::new());
            let [writer, reader] = stages.replicas(&store);
            let gate = writer.effects.gate.lock().await;
            let duplicate = async {
                until(|| writer.effect_count() == 1).await;
                reader.send(path, "tea").await
            };
            let release = async {
                sleep(Duration::from_secs(1)).await;
                drop(gate);
            };
            let (first, duplicate, ()) = join!(writer.send(path, "tea"), duplicate, release);
            first.assert_fresh(201);
            stages.assert_outcome(duplicate.outcome(), Outcome::Replayed(201));
            assert_eq!(reader.effect_count(), 0, "{stages:?}");
        }
    }
}
