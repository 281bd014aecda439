//! `FaultyStore` makes exactly the chosen commands fail.

use std::time::Duration;

use idempotent_runtime::{
    store::{Claim, Entry, Put, StorageKey, Store, StoreError, Token, unstable::JournalState},
    testing::{Fault, FaultyStore, LeasedStore, Operation},
};
use idempotent_tests::store::{HOUR, fingerprint, journal, key, record};
use tokio::time::{Instant, sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
const TOKEN: Token = Token::from_bytes([1; 16]);

fn claim(token: Token) -> Claim {
    Claim {
        token,
        fingerprint: fingerprint(),
        lease: SECOND * 30,
    }
}

/// Sends the command of a request for this operation.
async fn send(store: &impl Store, operation: Operation) -> Result<(), StoreError> {
    let record = Entry::Record {
        token: TOKEN,
        record: record(1),
    };
    match operation {
        Operation::Complete => store.put(&key(1), record, HOUR).await.map(drop),
        Operation::Release => store.remove(&key(1), TOKEN).await.map(drop),
        Operation::Journal => {
            let journal = Entry::Journal(journal(JournalState::Empty));
            store
                .journals()
                .expect("the store has journals")
                .swap(
                    &key(1),
                    Entry::Claim(claim(TOKEN)).version(),
                    Some(journal),
                    HOUR,
                )
                .await
                .map(drop)
        }
        Operation::Read => store.get(&key(1)).await.map(drop),
        Operation::Probe => store.probe().await,
        Operation::Renew => store.put_renewal(&key(1), claim(TOKEN)).await.map(drop),
        _ => store
            .put(&key(1), Entry::Claim(claim(TOKEN)), HOUR)
            .await
            .map(drop),
    }
}

async fn is_claimed(store: &FaultyStore<LeasedStore>, key: &StorageKey) -> bool {
    let stored = store.store().get(key).await;
    matches!(stored, Ok(Some(Entry::Claim(_))))
}

#[tokio::test]
async fn only_the_chosen_command_fails() {
    for &chosen in Operation::ALL {
        let store = FaultyStore::new(LeasedStore::new());
        store.next(chosen, Fault::Fail);
        let mut failed = Vec::new();
        for &operation in Operation::ALL {
            while send(&store, operation).await.is_err() {
                failed.push(operation);
            }
        }
        assert_eq!(failed, [chosen]);
        for &operation in Operation::ALL {
            let expected = if operation == chosen { 2 } else { 1 };
            assert_eq!(store.seen(operation), expected, "{operation:?}");
        }
    }
}

#[tokio::test]
async fn a_command_with_a_lost_reply_is_carried_out() {
    let store = FaultyStore::new(LeasedStore::new()).yielding();
    store.pass(Operation::Probe);
    store.next(Operation::Claim, Fault::Fail);
    store.next(Operation::Claim, Fault::LoseReply);
    for is_carried_out in [false, true] {
        send(&store, Operation::Claim).await.unwrap_err();
        assert_eq!(is_claimed(&store, &key(1)).await, is_carried_out);
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_command_is_carried_out_although_its_caller_gave_up() {
    let store = FaultyStore::new(LeasedStore::new());
    let start = Instant::now();
    store.next(Operation::Claim, Fault::Delay(SECOND));
    send(&store, Operation::Claim).await.unwrap();
    assert_eq!(start.elapsed(), SECOND);

    store.next(Operation::Release, Fault::Delay(SECOND));
    timeout(SECOND / 2, send(&store, Operation::Release))
        .await
        .unwrap_err();
    sleep(SECOND).await;
    assert!(is_claimed(&store, &key(1)).await);

    store.next(Operation::Release, Fault::Late(SECOND));
    send(&store, Operation::Release).await.unwrap_err();
    assert!(is_claimed(&store, &key(1)).await);
    sleep(SECOND * 2).await;
    assert!(!is_claimed(&store, &key(1)).await);

    store.next(Operation::Probe, Fault::Hang);
    timeout(HOUR, send(&store, Operation::Probe))
        .await
        .unwrap_err();
}

#[tokio::test]
async fn a_clone_controls_the_faults() {
    let store = FaultyStore::new(LeasedStore::new());
    let used_by_service = store.clone();
    store.down(Fault::Fail);
    for &operation in Operation::ALL {
        send(&used_by_service, operation).await.unwrap_err();
    }
    store.heal();
    for &operation in Operation::ALL {
        send(&used_by_service, operation).await.unwrap();
    }
}

#[tokio::test]
async fn clones_of_a_leased_store_share_their_entries() {
    let store = LeasedStore::new();
    let replica = store.clone();
    let written = Put::Written { replaced: None };
    assert_eq!(
        store
            .put(&key(1), Entry::Claim(claim(TOKEN)), HOUR)
            .await
            .unwrap(),
        written
    );
    let other = Entry::Claim(claim(Token::unique()));
    let put = replica.put(&key(1), other.clone(), HOUR).await.unwrap();
    assert!(matches!(put, Put::Rejected { .. }));
    store.clear();
    assert_eq!(replica.put(&key(1), other, HOUR).await.unwrap(), written);
}
