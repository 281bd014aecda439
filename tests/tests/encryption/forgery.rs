//! An entry that a writer of the store has changed, copied or forged runs nothing.

use std::{collections::HashSet, sync::Arc, time::Duration};

use idempotent_runtime::{
    ErrorKind, MemoryStore,
    operator::OperatorHandle,
    store::{Encryption, Entry, RecordedOutcome, StorageKey, Token},
};
use idempotent_tests::store::claim;
use tokio::time::sleep;

use super::{
    replica::{Replica, large, old_key},
    stores::{AnyStore, content, overwrite, read},
};

/// The first route gets a record, and the second an open journal.
const PATHS: [&str; 2] = ["/plain", "/order"];

fn memory() -> AnyStore {
    Arc::new(MemoryStore::new())
}

async fn write(replica: &Replica, path: &str, body: &str) -> StorageKey {
    match path {
        "/order" => replica.leave_open(body).await,
        _ => replica.complete(path, body).await,
    }
}

fn with_content(entry: &Entry, content: Vec<u8>) -> Entry {
    let mut entry = entry.clone();
    if let Entry::Journal(journal) = &mut entry {
        journal.content = content.into();
    } else if let Entry::Record { record, .. } = &mut entry
        && let RecordedOutcome::Response(response) = &mut Arc::make_mut(record).outcome
    {
        response.body = Some(content.into());
    }
    entry
}

/// Neither a retry nor the worker uses the entry.
async fn assert_rejected(store: &AnyStore, path: &str, body: &str) {
    let replica = Replica::with_worker(store, Some(Encryption::new(old_key())));
    replica.send(path, body).await.assert_fresh(503);
    sleep(Duration::from_millis(200)).await;
    replica.drain().await;
    assert_eq!(replica.effect_count(), 0);
}

#[tokio::test(start_paused = true)]
async fn each_changed_byte_and_each_truncation_of_a_ciphertext_is_rejected() {
    for path in PATHS {
        let store = memory();
        let replica = Replica::encrypting(&store);
        let id = write(&replica, path, "tea").await;
        let entry = read(&store, id).await;
        let original = content(&entry);
        for position in 0..original.len() {
            let mut changed = original.clone();
            // Both letters are valid in base64.
            changed[position] = if changed[position] == b'A' {
                b'B'
            } else {
                b'A'
            };
            for damaged in [changed, original[..position].to_vec()] {
                overwrite(&store, id, with_content(&entry, damaged)).await;
                let retry = replica.send(path, "tea").await;
                assert_eq!(retry.status, 503, "{path}, byte {position}");
            }
        }
        assert_eq!(replica.effect_count(), 1);
        overwrite(&store, id, with_content(&entry, original)).await;
        assert_eq!(replica.send(path, "tea").await.status, 201);
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_under_another_storage_key_is_rejected() {
    for path in PATHS {
        let (source, target) = (memory(), memory());
        let replica = Replica::encrypting(&source);
        let tea = write(&replica, path, "tea").await;
        let coffee = write(&replica, path, "coffee").await;
        overwrite(&target, coffee, read(&source, tea).await).await;
        assert_rejected(&target, path, "coffee").await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_unchanged_copy_is_accepted() {
    for path in PATHS {
        let (source, target) = (memory(), memory());
        let id = write(&Replica::encrypting(&source), path, "tea").await;
        overwrite(&target, id, read(&source, id).await).await;
        let replica = Replica::encrypting(&target);
        assert_eq!(replica.send(path, "tea").await.status, 201);
        assert_eq!(replica.effects.runs.count(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_changed_token_or_version_is_rejected() {
    for path in PATHS {
        let store = memory();
        let id = write(&Replica::encrypting(&store), path, "tea").await;
        let mut entry = read(&store, id).await;
        match &mut entry {
            Entry::Record { token, .. } => *token = Token::unique(),
            Entry::Journal(journal) => journal.version = Token::unique(),
            Entry::Claim(_) => panic!("the request has ended"),
        }
        overwrite(&store, id, entry).await;
        assert_rejected(&store, path, "tea").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_summary_is_rejected_as_a_journal() {
    let store = memory();
    let body = large("tea");
    let id = Replica::encrypting(&store).leave_open(&body).await;
    let entry = read(&store, id).await;
    let lines = String::from_utf8(content(&entry)).unwrap();
    let (summary, journal) = lines.split_once('\n').unwrap();
    for forged in [
        summary.to_owned(),
        format!("{summary}\n{summary}"),
        format!("{journal}\n{summary}"),
    ] {
        overwrite(&store, id, with_content(&entry, forged.into())).await;
        assert_rejected(&store, "/order", &body).await;
    }
}

#[tokio::test(start_paused = true)]
async fn plaintext_is_rejected_also_inside_an_encrypted_entry() {
    for path in PATHS {
        let (forged, store) = (memory(), memory());
        let id = write(&Replica::new(&forged, None), path, "tea").await;
        assert_rejected(&forged, path, "tea").await;
        assert_eq!(Replica::encrypting(&forged).listed().await, []);

        write(&Replica::encrypting(&store), path, "tea").await;
        let plaintext = content(&read(&forged, id).await);
        let disguised = with_content(&read(&store, id).await, plaintext);
        overwrite(&store, id, disguised).await;
        assert_rejected(&store, path, "tea").await;
    }
}

#[tokio::test(start_paused = true)]
async fn no_nonce_is_used_twice() {
    let mut nonces = HashSet::new();
    for _ in 0..10 {
        let store = memory();
        let replica = Replica::encrypting(&store);
        let record = read(&store, replica.complete("/plain", "tea").await).await;
        nonces.insert(content(&record)[1..25].to_vec());
        let journal = read(&store, replica.leave_open(&large("tea")).await).await;
        for line in content(&journal).split(|&byte| byte == b'\n') {
            // These digits of base64 lie within the nonce.
            nonces.insert(line[2..33].to_vec());
        }
    }
    assert_eq!(nonces.len(), 30);
}

#[tokio::test(start_paused = true)]
async fn start_reports_a_forged_claim() {
    let store = memory();
    let id = OperatorHandle::id_of_workflow("order-1").unwrap();
    overwrite(&store, id, Entry::Claim(claim(Token::unique()))).await;
    let started = Replica::encrypting(&store).start("order-1").await;
    assert_eq!(started.unwrap_err().kind(), ErrorKind::Store);
}

#[tokio::test(start_paused = true)]
async fn the_fingerprint_of_a_forged_claim_is_not_compared() {
    let store = memory();
    let replica = Replica::encrypting(&store);
    let id = replica.complete("/plain", "tea").await;
    overwrite(&store, id, Entry::Claim(claim(Token::unique()))).await;
    // A 422 would tell the forger that this guess of the payload is wrong.
    replica.send("/plain", "tea").await.assert_fresh(409);
}
