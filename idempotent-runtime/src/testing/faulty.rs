//! Fault injection for stores.

use std::{
    any::Any,
    collections::{HashMap, VecDeque},
    fmt,
    future::pending,
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::{task, time::sleep};

use crate::{
    key::StorageKey,
    record::Token,
    store::{
        self, AgeRange, CallerId, Claim, Entry, EntryVersion, JournalEntry, JournalList,
        JournalStats, Journals, ListPosition, Put, Store, StoreError, Swap, journals_of,
    },
};

/// Why the engine sends a command to the store. For example, [`Store::put`] can claim a key or
/// store the record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Operation {
    /// The request puts its claim. It retries this command if it gets no reply.
    Claim,
    /// The request puts its claim again while its handler runs, to renew the lease.
    Renew,
    /// A journal is changed: by a step, a takeover, a decision, or at the end of an attempt.
    Journal,
    /// The request stores its record.
    Complete,
    /// The request removes its claim.
    Release,
    /// An entry is read, or journals are listed or counted.
    Read,
    /// A check whether the store can be reached: [`Store::probe`].
    Probe,
}

impl Operation {
    /// All operations.
    pub const ALL: &[Self] = &[
        Self::Claim,
        Self::Renew,
        Self::Journal,
        Self::Complete,
        Self::Release,
        Self::Read,
        Self::Probe,
    ];
}

/// What goes wrong with a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fault {
    /// The command is not executed, and its caller gets an error.
    Fail,
    /// The command is executed, but its caller gets an error.
    LoseReply,
    /// The command is executed after this time, unless its caller drops it before.
    Delay(Duration),
    /// The command is executed at once, and answered after this time.
    DelayReply(Duration),
    /// The caller gets an error at once, but the command is executed after this time.
    Late(Duration),
    /// The command is not executed, and its caller never gets a reply.
    Hang,
}

/// Wraps a store and injects faults: errors, delays and lost replies.
///
/// Clones share the store and the faults, so a test can keep a clone, and change the faults while a
/// runtime uses the store. Without a fault, every command works as usual.
///
/// The statements of a transaction bypass this wrapper. With the `own_transaction` option, the
/// renewals of the claim and the read that confirms the record bypass it too.
///
/// ```
/// use idempotent_runtime::testing::{Fault, FaultyStore, LeasedStore, Operation};
///
/// let store = FaultyStore::new(LeasedStore::new());
/// // The next claim is written, but the service does not get the reply.
/// store.next(Operation::Claim, Fault::LoseReply);
/// // Records cannot be written until `heal` is called.
/// store.always(Operation::Complete, Fault::Fail);
/// ```
pub struct FaultyStore<S: ?Sized> {
    store: Arc<S>,
    faults: Arc<Mutex<Faults>>,
}

#[derive(Default)]
struct Faults {
    /// The faults of the next commands. `None` means that the command works.
    next: HashMap<Operation, VecDeque<Option<Fault>>>,
    always: HashMap<Operation, Fault>,
    seen: HashMap<Operation, usize>,
    yields: bool,
}

impl<S> FaultyStore<S> {
    /// Wraps `store`, which has no faults at first.
    pub fn new(store: S) -> Self {
        Self::from(Arc::new(store))
    }
}

/// For a store that is shared already, such as an `Arc<dyn Store>`.
impl<S: ?Sized> From<Arc<S>> for FaultyStore<S> {
    fn from(store: Arc<S>) -> Self {
        Self {
            store,
            faults: Arc::default(),
        }
    }
}

impl<S: ?Sized> FaultyStore<S> {
    /// Makes every command yield to the scheduler first, as if the store were behind a network.
    #[must_use]
    pub fn yielding(self) -> Self {
        self.faults.lock().yields = true;
        self
    }

    /// Sets the fault of the next command for this operation. A second call sets the fault of the
    /// command after that.
    pub fn next(&self, operation: Operation, fault: Fault) {
        self.faults
            .lock()
            .next
            .entry(operation)
            .or_default()
            .push_back(Some(fault));
    }

    /// The next command for this operation works. Call this before [`next`](Self::next), to make a
    /// later command fail.
    pub fn pass(&self, operation: Operation) {
        self.faults
            .lock()
            .next
            .entry(operation)
            .or_default()
            .push_back(None);
    }

    /// From now on every command for this operation has this fault. The faults of
    /// [`next`](Self::next) are used first.
    pub fn always(&self, operation: Operation, fault: Fault) {
        self.faults.lock().always.insert(operation, fault);
    }

    /// Injects this fault into every command.
    pub fn down(&self, fault: Fault) {
        for &operation in Operation::ALL {
            self.always(operation, fault);
        }
    }

    /// Removes all faults. Commands that were sent before keep their faults.
    pub fn heal(&self) {
        let mut faults = self.faults.lock();
        faults.next.clear();
        faults.always.clear();
    }

    /// Returns the number of commands sent for this operation, including failed ones.
    #[must_use]
    pub fn seen(&self, operation: Operation) -> usize {
        self.faults
            .lock()
            .seen
            .get(&operation)
            .copied()
            .unwrap_or_default()
    }

    /// Returns the wrapped store, which has no faults.
    #[must_use]
    pub fn store(&self) -> &S {
        &self.store
    }

    /// Sends a command to the wrapped store. If a test has set a fault for this operation, the
    /// command fails or is late.
    async fn send<T: Send + 'static>(
        &self,
        operation: Operation,
        command: impl Future<Output = Result<T, StoreError>> + Send + 'static,
    ) -> Result<T, StoreError> {
        let (fault, yields) = {
            let mut faults = self.faults.lock();
            *faults.seen.entry(operation).or_default() += 1;
            let next = faults
                .next
                .get_mut(&operation)
                .and_then(VecDeque::pop_front);
            let fault = next.unwrap_or_else(|| faults.always.get(&operation).copied());
            (fault, faults.yields)
        };
        if yields {
            task::yield_now().await;
        }
        match fault {
            None => return command.await,
            Some(Fault::Fail) => {}
            Some(Fault::LoseReply) => drop(command.await),
            Some(Fault::Delay(time)) => {
                sleep(time).await;
                return command.await;
            }
            Some(Fault::DelayReply(time)) => {
                let answer = command.await;
                sleep(time).await;
                return answer;
            }
            Some(Fault::Late(time)) => {
                drop(tokio::spawn(async move {
                    sleep(time).await;
                    command.await
                }));
            }
            Some(Fault::Hang) => pending().await,
        }
        Err(StoreError::unavailable(format!(
            "a test makes the operation {operation:?} fail"
        )))
    }
}

#[async_trait]
impl<S: Store + ?Sized> Store for FaultyStore<S> {
    async fn get(&self, key: &StorageKey) -> store::Result<Option<Entry>> {
        let store = Arc::clone(&self.store);
        let key = *key;
        self.send(Operation::Read, async move { store.get(&key).await })
            .await
    }

    async fn get_for_worker(&self, key: &StorageKey) -> store::Result<Option<Entry>> {
        let store = Arc::clone(&self.store);
        let key = *key;
        let get = async move { store.get_for_worker(&key).await };
        self.send(Operation::Read, get).await
    }

    async fn put(&self, key: &StorageKey, entry: Entry, lifetime: Duration) -> store::Result<Put> {
        let operation = match entry {
            Entry::Claim(_) => Operation::Claim,
            _ => Operation::Complete,
        };
        let store = Arc::clone(&self.store);
        let key = *key;
        let put = async move { store.put(&key, entry, lifetime).await };
        self.send(operation, put).await
    }

    async fn put_renewal(&self, key: &StorageKey, claim: Claim) -> store::Result<Put> {
        let store = Arc::clone(&self.store);
        let key = *key;
        let put = async move { store.put_renewal(&key, claim).await };
        self.send(Operation::Renew, put).await
    }

    async fn remove(&self, key: &StorageKey, token: Token) -> Result<Option<Entry>, StoreError> {
        let store = Arc::clone(&self.store);
        let key = *key;
        let remove = async move { store.remove(&key, token).await };
        self.send(Operation::Release, remove).await
    }

    fn journals(&self) -> Option<&dyn Journals> {
        self.store.journals().and(Some(self))
    }

    async fn changed(&self, key: &StorageKey) {
        self.store.changed(key).await;
    }

    async fn probe(&self) -> Result<(), StoreError> {
        let store = Arc::clone(&self.store);
        self.send(Operation::Probe, async move { store.probe().await })
            .await
    }

    async fn purge(&self) -> Result<u64, StoreError> {
        self.store.purge().await
    }

    fn timeout(&self) -> Duration {
        self.store.timeout()
    }
}

#[async_trait]
impl<S: Store + ?Sized> Journals for FaultyStore<S> {
    async fn swap(
        &self,
        key: &StorageKey,
        expected: EntryVersion,
        new: Option<Entry>,
        lifetime: Duration,
    ) -> store::Result<Swap> {
        let operation = match &new {
            None => Operation::Release,
            Some(Entry::Record { .. }) => Operation::Complete,
            Some(new) if new.version() == expected => Operation::Renew,
            Some(_) => Operation::Journal,
        };
        let store = Arc::clone(&self.store);
        let key = *key;
        let swap = async move {
            journals_of(&*store)?
                .swap(&key, expected, new, lifetime)
                .await
        };
        self.send(operation, swap).await
    }

    async fn list(
        &self,
        list: JournalList,
        after: ListPosition,
        limit: usize,
    ) -> store::Result<Vec<(StorageKey, JournalEntry)>> {
        let store = Arc::clone(&self.store);
        let page = async move { journals_of(&*store)?.list(list, after, limit).await };
        self.send(Operation::Read, page).await
    }

    async fn list_due(
        &self,
        workflow: &str,
        ages: AgeRange,
        after: ListPosition,
        limit: usize,
    ) -> store::Result<Vec<ListPosition>> {
        let store = Arc::clone(&self.store);
        let workflow = workflow.to_owned();
        let list = async move {
            journals_of(&*store)?
                .list_due(&workflow, ages, after, limit)
                .await
        };
        self.send(Operation::Read, list).await
    }

    async fn count_open(&self, caller: CallerId) -> store::Result<usize> {
        let store = Arc::clone(&self.store);
        let count = async move { journals_of(&*store)?.count_open(caller).await };
        self.send(Operation::Read, count).await
    }

    async fn stats(&self) -> store::Result<JournalStats> {
        let store = Arc::clone(&self.store);
        let stats = async move { journals_of(&*store)?.stats().await };
        self.send(Operation::Read, stats).await
    }

    fn namespace(&self) -> &str {
        self.store.journals().map_or("", Journals::namespace)
    }

    fn sql_store(&self) -> Option<&dyn Any> {
        self.store.journals()?.sql_store()
    }
}

impl<S: ?Sized> Clone for FaultyStore<S> {
    fn clone(&self) -> Self {
        Self {
            store: Arc::clone(&self.store),
            faults: Arc::clone(&self.faults),
        }
    }
}

impl<S: ?Sized> fmt::Debug for FaultyStore<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FaultyStore").finish_non_exhaustive()
    }
}
