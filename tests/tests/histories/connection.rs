//! The connection of one process to the store. It loses and delays commands and replies.

use std::{any::Any, sync::Arc, time::Duration};

use async_trait::async_trait;
use idempotent_runtime::store::{
    Entry, Put, Result, StorageKey, Store, StoreError, Token,
    unstable::{
        AgeRange, CallerId, EntryVersion, JournalEntry, JournalList, JournalState, JournalStats,
        Journals, ListPosition, Swap,
    },
};
use tokio::time::sleep;

use crate::{
    process::{Actor, Process},
    provider::DAY,
    wait::check_wake,
};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    LostCommand,
    LostReply,
    LateCommand,
    LateReply,
}

pub(crate) struct Connection {
    process: Arc<Process>,
    faults: &'static [Fault],
    fault_percent: u64,
}

impl Connection {
    pub(crate) fn new(process: &Arc<Process>, faults: &'static [Fault]) -> Self {
        Self {
            process: Arc::clone(process),
            faults,
            fault_percent: process.world.choose(&[0, 5, 20]),
        }
    }

    async fn latency(&self) {
        sleep(Duration::from_millis(self.process.world.choose(&[1, 1, 2]))).await;
    }

    async fn send<T: Send + 'static>(
        &self,
        id: StorageKey,
        name: String,
        command: impl Future<Output = Result<T>> + Send + 'static,
        describe_reply: fn(&T) -> &'static str,
    ) -> Result<T> {
        let Self { process, .. } = self;
        let world = &process.world;
        if *world.id.get_or_init(|| id) != id {
            world.log.report("a command changes another key");
        }
        process.run(self.latency()).await;
        process.interruption_point("before a command").await;

        let is_wake = Process::actor() == Actor::Webhook;
        // A history has few of these commands, so they get more faults.
        let is_rare = is_wake || name == "swap to a record";
        let fault = world
            .fault(self.fault_percent * if is_rare { 3 } else { 1 })
            .then(|| world.choose(self.faults));
        if fault == Some(Fault::LostCommand) {
            process.log(format_args!("{name}: the command is lost"));
            return Err(self.error());
        }
        let is_late = fault == Some(Fault::LateCommand);
        if is_late {
            process.log(format_args!("{name}: the command is delayed"));
        }
        let sender = Arc::clone(process);
        let execute = async move {
            let before = sender.world.watch_entry().await;
            let due_before = sender.world.wake_ups().due_at;
            let reply = command.await.unwrap();
            let late = if is_late { "late " } else { "" };
            sender.log(format_args!("{late}{name}: {}", describe_reply(&reply)));
            let after = sender.world.watch_entry().await;
            if let (true, Some(before), Some(after)) = (is_wake, before, after)
                && before.version != after.version
            {
                match check_wake(&before, due_before, &after) {
                    Ok(effect) => sender.log(format_args!("{late}wake-up {effect}")),
                    Err(violation) => sender.world.log.report(violation),
                }
            }
            reply
        };
        if is_late {
            let limits = [
                Duration::from_millis(2),
                Duration::from_millis(20),
                Duration::from_mins(1),
                2 * DAY,
            ];
            let delay = sleep(world.time_below(world.choose(&limits)));
            // The command is on its way, so it also arrives if its sender dies.
            tokio::spawn(async {
                delay.await;
                execute.await;
            });
            return Err(self.error());
        }

        let reply = execute.await;
        if fault == Some(Fault::LateReply) {
            process.log("waits: the reply is late");
            sleep(world.time_below(Duration::from_millis(700))).await;
        }
        process.interruption_point("after a command").await;
        if fault == Some(Fault::LostReply) {
            process.log("gets an error: the reply is lost");
            return Err(self.error());
        }
        Ok(reply)
    }

    /// The library sends a command again after the first kind of error, but not after the second.
    fn error(&self) -> StoreError {
        if self.process.world.percent(50) {
            StoreError::unavailable("the connection was closed")
        } else {
            StoreError::busy("no reply")
        }
    }
}

fn describe(entry: Option<&Entry>) -> &'static str {
    match entry {
        None => "nothing",
        Some(Entry::Claim(_)) => "a claim",
        Some(Entry::Record { .. }) => "a record",
        Some(Entry::Journal(journal)) => match journal.state {
            JournalState::Empty => "an empty journal",
            JournalState::Open => "an open journal",
            JournalState::Waiting => "a waiting journal",
            JournalState::InDoubt => "a journal in doubt",
            JournalState::Crashing => "a journal that keeps crashing",
        },
    }
}

#[async_trait]
impl Store for Connection {
    async fn get(&self, key: &StorageKey) -> Result<Option<Entry>> {
        self.process.world.store.get(key).await
    }

    async fn put(&self, key: &StorageKey, entry: Entry, lifetime: Duration) -> Result<Put> {
        let (store, key) = (self.process.world.store.clone(), *key);
        let name = format!("put {}", describe(Some(&entry)));
        let put = async move { store.put(&key, entry, lifetime).await };
        self.send(key, name, put, |reply| match reply {
            Put::Written { .. } => "written",
            _ => "rejected",
        })
        .await
    }

    async fn remove(&self, key: &StorageKey, token: Token) -> Result<Option<Entry>> {
        let (store, key) = (self.process.world.store.clone(), *key);
        let name = "remove own claim, found".to_owned();
        let remove = async move { store.remove(&key, token).await };
        self.send(key, name, remove, |found| describe(found.as_ref()))
            .await
    }

    fn journals(&self) -> Option<&dyn Journals> {
        Some(self)
    }
}

#[async_trait]
impl Journals for Connection {
    async fn swap(
        &self,
        key: &StorageKey,
        expected: EntryVersion,
        new: Option<Entry>,
        lifetime: Duration,
    ) -> Result<Swap> {
        let (store, key) = (self.process.world.store.clone(), *key);
        let name = format!("swap to {}", describe(new.as_ref()));
        let swap = async move { store.swap(&key, expected, new, lifetime).await };
        self.send(key, name, swap, |reply| match reply {
            Swap::Written { .. } => "written",
            Swap::Rejected { .. } => "rejected",
        })
        .await
    }

    async fn list(
        &self,
        list: JournalList,
        after: ListPosition,
        limit: usize,
    ) -> Result<Vec<(StorageKey, JournalEntry)>> {
        self.process.world.store.list(list, after, limit).await
    }

    /// Sometimes returns an old list, as if the worker had stood still since it read that list.
    async fn list_due(
        &self,
        workflow: &str,
        ages: AgeRange,
        after: ListPosition,
        limit: usize,
    ) -> Result<Vec<ListPosition>> {
        let Self { process, .. } = self;
        let world = &process.world;
        process.run(self.latency()).await;
        let mut list = world.store.list_due(workflow, ages, after, limit).await?;
        let mut old_list = world.old_list.lock();
        if !list.is_empty() {
            old_list.clone_from(&list);
        } else if old_list.first().is_some_and(|old| *old > after) && world.fault(15) {
            process.log("worker has an old list");
            list.clone_from(&old_list);
        }
        Ok(list)
    }

    async fn count_open(&self, caller: CallerId) -> Result<usize> {
        self.process.world.store.count_open(caller).await
    }

    async fn stats(&self) -> Result<JournalStats> {
        self.process.world.store.stats().await
    }

    fn namespace(&self) -> &str {
        self.process.world.store.namespace()
    }

    fn sql_store(&self) -> Option<&dyn Any> {
        None
    }
}
