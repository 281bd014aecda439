//! A slot of a cluster moves to another node. Meanwhile its old node rejects each command for a key
//! that it does not have, even in the middle of a script.

use std::time::Duration;

use idempotent_runtime::{
    RedisStore,
    store::{
        Entry, StorageKey, Store as _, Token,
        unstable::{
            AgeRange, JournalList, JournalState, Journals as _, ListPosition, Schedule,
            claim_rules::{ClaimOutcome, CompleteOutcome, RenewOutcome},
        },
    },
};
use idempotent_tests::{
    payments::{Payments, WORKFLOW},
    redis::{RedisCluster, RedisServer},
    store::{Answer, Commands as _, HOUR, claim, journal, record},
};

use super::{
    client::{Client, stored},
    cluster::{owned_by, store},
    journals::index,
};

/// How far a move has come.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Moved {
    Nothing,
    Entry,
    Index,
    Both,
}

const STAGES: [Moved; 4] = [Moved::Nothing, Moved::Entry, Moved::Index, Moved::Both];

/// Moves a slot like an operator: first its keys, and then its owner.
struct Move<'a> {
    from: &'a RedisServer,
    to: &'a RedisServer,
    slot: String,
}

impl<'a> Move<'a> {
    fn begin(from: &'a RedisServer, to: &'a RedisServer, key: &str) -> Self {
        let slot = from.cli(&["CLUSTER", "KEYSLOT", key]);
        let (source, target) = (from.cli(&["CLUSTER", "MYID"]), to.cli(&["CLUSTER", "MYID"]));
        let importing = to.cli(&["CLUSTER", "SETSLOT", &slot, "IMPORTING", &source]);
        let migrating = from.cli(&["CLUSTER", "SETSLOT", &slot, "MIGRATING", &target]);
        assert_eq!([importing, migrating], ["OK"; 2]);
        Self { from, to, slot }
    }

    /// Begins to move the slot of this entry, which must not have moved before.
    fn halfway(cluster: &'a RedisCluster, id: StorageKey, moved: Moved) -> Self {
        let (entry, index) = (stored(&id), index(id));
        let from = cluster.owner(&entry);
        let to = cluster
            .nodes()
            .iter()
            .find(|node| node.port() != from.port());
        let moving = Self::begin(from, to.unwrap(), &entry);
        match moved {
            Moved::Nothing => moving,
            Moved::Entry => moving.migrate(&entry),
            Moved::Index => moving.migrate(&index),
            Moved::Both => moving.migrate(&entry).migrate(&index),
        }
    }

    fn migrate(self, key: &str) -> Self {
        let port = self.to.port().to_string();
        self.from
            .cli(&["MIGRATE", "127.0.0.1", &port, key, "0", "10000"]);
        self
    }

    fn finish(self) {
        let keys = self
            .from
            .cli(&["CLUSTER", "GETKEYSINSLOT", &self.slot, "100"]);
        let Self { from, to, slot } = keys.lines().fold(self, Self::migrate);
        let target = to.cli(&["CLUSTER", "MYID"]);
        for node in [to, from] {
            node.cli(&["CLUSTER", "SETSLOT", &slot, "NODE", &target]);
        }
    }
}

/// Each of these keys has a slot of its own.
fn keys_in_different_slots() -> impl Iterator<Item = StorageKey> {
    (0..64).map(|tag| StorageKey::from_bytes([tag; 32]))
}

fn due_journal(state: JournalState) -> Entry {
    let mut journal = journal(state);
    journal.schedule = Some(Schedule {
        workflow: WORKFLOW.to_owned(),
        due_in: Some(Duration::ZERO),
    });
    Entry::Journal(journal)
}

async fn due(store: &RedisStore) -> Vec<StorageKey> {
    let page = store.list_due(WORKFLOW, AgeRange::ALL, ListPosition::START, 100);
    page.await.unwrap().iter().map(|due| due.key).collect()
}

async fn listed(store: &RedisStore) -> Vec<StorageKey> {
    let page = store.list(JournalList::Open, ListPosition::START, 100);
    page.await.unwrap().iter().map(|(id, _)| *id).collect()
}

/// Replaces the stored entry. `None` deletes it.
async fn write(store: &RedisStore, id: StorageKey, new: Option<Entry>) -> Answer<()> {
    match (store.get(&id).await?, new) {
        (Some(old), new) => store.swap(&id, old.version(), new, HOUR).await.map(drop),
        (None, Some(new)) => store.put(&id, new, HOUR).await.map(drop),
        (None, None) => Ok(()),
    }
}

fn count_keys(cluster: &RedisCluster) -> usize {
    let counts = cluster.nodes().iter().map(|node| node.cli(&["DBSIZE"]));
    counts.map(|count| count.parse::<usize>().unwrap()).sum()
}

#[tokio::test]
async fn a_slot_that_moves_is_no_outage() {
    let cluster = RedisCluster::start();
    let store = store(&cluster).await;
    let client = Client {
        store: &store,
        key: owned_by(&cluster, 0),
    };
    let name = stored(&client.key);
    let token = Token::unique();
    let claimed = client.claim(claim(token)).await.unwrap();
    assert_eq!(claimed, ClaimOutcome::Claimed);
    let [one, two, _] = cluster.nodes() else {
        panic!("three nodes");
    };

    let moving = Move::begin(one, two, &name).migrate(&name);
    let found = client.claim(claim(Token::unique())).await.unwrap();
    assert!(
        matches!(found, ClaimOutcome::InProgress { .. }),
        "{found:?}"
    );
    let renewed = client.renew(claim(token)).await.unwrap();
    assert_eq!(renewed, RenewOutcome::Renewed);
    moving.finish();
    let renewed = client.renew(claim(token)).await.unwrap();
    assert_eq!(renewed, RenewOutcome::Renewed);

    let moving = Move::begin(two, one, &name).migrate(&name);
    // While a slot moves, no command can use two of its keys.
    let completed = client.complete(token, record(9)).await.unwrap();
    assert_eq!(completed, CompleteOutcome::Stored);
    moving.finish();
    let completed = client.complete(token, record(9)).await.unwrap();
    assert_eq!(completed, CompleteOutcome::Stored);
}

#[tokio::test]
async fn a_write_changes_a_journal_and_its_index_together_or_not_at_all() {
    let cluster = RedisCluster::start();
    let store = store(&cluster).await;
    let token = Token::unique();
    let open = Some(due_journal(JournalState::InDoubt));
    let record = record(9);
    let writes = [
        ("start", None, open.clone()),
        ("first step", Some(Entry::Claim(claim(token))), open.clone()),
        ("renewal", open.clone(), open.clone()),
        (
            "next step",
            open.clone(),
            Some(due_journal(JournalState::Waiting)),
        ),
        (
            "pause",
            open.clone(),
            Some(Entry::Journal(journal(JournalState::Open))),
        ),
        (
            "no effect",
            open.clone(),
            Some(Entry::Journal(journal(JournalState::Empty))),
        ),
        ("close", open.clone(), Some(Entry::Record { token, record })),
        ("delete", open, None),
    ];
    let mut ids = keys_in_different_slots();
    for (name, old, new) in writes {
        for (moved, id) in STAGES.into_iter().zip(&mut ids) {
            let case = format!("{name}, {moved:?}");
            write(&store, id, old.clone()).await.unwrap();
            let moving = Move::halfway(&cluster, id, moved);
            let written = write(&store, id, new.clone()).await;
            moving.finish();

            let expected = if written.is_ok() { &new } else { &old };
            let version = store.get(&id).await.unwrap().map(|entry| entry.version());
            assert_eq!(version, expected.as_ref().map(Entry::version), "{case}");
            let (is_open, is_due) = match expected {
                Some(Entry::Journal(journal)) => {
                    (journal.state.is_open(), journal.schedule.is_some())
                }
                _ => (false, false),
            };
            assert_eq!(
                store.stats().await.unwrap().open,
                usize::from(is_open),
                "{case}"
            );
            assert_eq!(listed(&store).await.contains(&id), is_open, "{case}");
            assert_eq!(due(&store).await.contains(&id), is_due, "{case}");
            write(&store, id, None).await.unwrap();
            assert_eq!(count_keys(&cluster), 0, "{case}");
        }
    }
}

#[tokio::test]
async fn a_repair_of_the_index_hides_no_other_journal_and_succeeds_after_the_move() {
    let cluster = RedisCluster::start();
    let store = store(&cluster).await;
    let open = async |id| {
        write(&store, id, Some(due_journal(JournalState::InDoubt)))
            .await
            .unwrap();
    };
    let mut ids = keys_in_different_slots();
    let other = ids.next().unwrap();
    open(other).await;
    for is_replaced in [false, true] {
        for (moved, id) in STAGES.into_iter().zip(&mut ids) {
            let case = format!("{moved:?}, replaced: {is_replaced}");
            open(id).await;
            cluster.cli(&stored(&id), &["DEL", &stored(&id)]);
            if is_replaced {
                store
                    .complete(&id, Token::unique(), record(9), HOUR)
                    .await
                    .unwrap();
            }
            let moving = Move::halfway(&cluster, id, moved);
            assert!(due(&store).await.contains(&other), "{case}");
            assert_eq!(listed(&store).await, [other], "{case}");
            moving.finish();

            assert_eq!(due(&store).await, [other], "{case}");
            assert_eq!(listed(&store).await, [other], "{case}");
            write(&store, id, None).await.unwrap();
            assert_eq!(count_keys(&cluster), 2, "{case}");
        }
    }
}

#[tokio::test]
async fn the_worker_finishes_a_payment_that_was_written_during_a_move() {
    let cluster = RedisCluster::start();
    let store = store(&cluster).await;
    for moved in STAGES {
        let first = Payments::on(store.clone());
        let id = first.leave_open(&format!("order-{moved:?}")).await;
        let moving = Move::halfway(&cluster, id, moved);
        let resumed = first.runtime.operator().resume(id).await;
        moving.finish();
        assert_eq!(first.listed().await, [id], "{moved:?}");
        assert_eq!(
            resumed.is_ok(),
            matches!(moved, Moved::Nothing | Moved::Both),
            "{moved:?}"
        );

        let second = Payments::with_worker(store.clone());
        second.wait_until_finished(id).await;
        second.drain().await;
        assert_eq!((second.calls(), second.listed().await), (1, vec![]));
    }
}

#[tokio::test]
async fn a_record_of_any_size_replaces_its_claim_during_a_move() {
    let cluster = RedisCluster::start();
    let store = store(&cluster).await;
    let mut keys = keys_in_different_slots();
    for bytes in [9, 5_000, 100_000] {
        for (moved, key) in [Moved::Nothing, Moved::Entry].into_iter().zip(&mut keys) {
            let client = Client { store: &store, key };
            let token = Token::unique();
            client.claim(claim(token)).await.unwrap();
            let moving = Move::halfway(&cluster, key, moved);
            client.complete(token, record(bytes)).await.unwrap();
            let found = client.claim(claim(Token::unique())).await.unwrap();
            assert_eq!(found, ClaimOutcome::Completed(record(bytes)), "{moved:?}");
            moving.finish();
        }
    }
}

#[tokio::test]
async fn a_full_node_does_not_free_the_key_of_a_record_during_a_move() {
    let cluster = RedisCluster::start();
    let store = store(&cluster).await;
    let key = owned_by(&cluster, 0);
    let client = Client { store: &store, key };
    let token = Token::unique();
    client.claim(claim(token)).await.unwrap();
    let moving = Move::halfway(&cluster, key, Moved::Nothing);
    moving.from.cli(&["CONFIG", "SET", "maxmemory", "1"]);
    let completed = client.complete(token, record(9)).await;
    let found = client.claim(claim(Token::unique())).await.unwrap();
    assert_eq!(found, ClaimOutcome::Completed(record(9)), "{completed:?}");
}
