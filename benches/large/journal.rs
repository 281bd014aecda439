//! What a workflow with many steps costs on the memory store.

use std::{convert::Infallible, hint::black_box};

use axum::{Extension, Json, Router, routing::post};
use idempotent_runtime::{
    BoxError, Caller, IdempotencyRuntime, MemoryStore, Settings, idempotent,
    workflow::{CallSafety, Steps, Workflow},
};
use serde::{Deserialize, Serialize};

use crate::{
    clock::{cpu_seconds, longest_poll},
    json::send,
    stats::{print_comparison, print_time},
};

/// The approximate bytes of a step in a journal.
const STEP_BYTES: usize = 170;

#[derive(Serialize, Deserialize)]
struct Batch(usize);

impl Workflow for Batch {
    const NAME: &str = "batch";
    type State = ();
    type Response = ();

    async fn run(self, (): &(), steps: &mut Steps) -> Result<(), BoxError> {
        for number in 0..self.0 {
            let call = async |_| Ok::<_, Infallible>(number);
            steps
                .call("item", &number, CallSafety::SafeToRepeat, call)
                .await?;
        }
        Ok(())
    }
}

#[idempotent(workflow)]
async fn batch(Json(steps): Json<usize>) -> Batch {
    Batch(steps)
}

pub(crate) async fn report() {
    let settings = Settings::default().workflows(|workflows| {
        workflows
            .max_journal_steps(10_000)
            .max_journal_bytes(4 << 20)
    });
    for (steps, rounds) in [(100, 21), (1000, 5), (10_000, 1)] {
        let runtime = IdempotencyRuntime::builder(Caller::shared())
            .settings(settings.clone())
            .store(MemoryStore::new())
            .workflow::<Batch>(())
            .build();
        let app = Router::new()
            .route("/", post(batch))
            .layer(Extension(runtime.expect("a runtime")));
        let (mut times, mut polls) = ([const { Vec::new() }; 2], Vec::new());
        for round in 0..rounds {
            times[0].push(cpu_seconds(copy_journals(steps)).await);
            let run = send(&app, round, steps.to_string().into());
            times[1].push(cpu_seconds(async { polls.push(longest_poll(run).await) }).await);
        }
        print_comparison(&format!("journal_{steps}"), &["floor", "workflow"], &times);
        print_time(&format!("journal_{steps}/longest_poll"), &polls);
    }
}

/// The floor: each call writes the whole journal twice, so its bytes must be copied twice.
async fn copy_journals(steps: usize) {
    let mut journal = Vec::new();
    for _ in 0..steps {
        journal.extend([b' '; STEP_BYTES]);
        black_box([journal.clone(), journal.clone()]);
    }
}
