//! Group commit: the writes that wait at the same time share one statement and one commit.
//!
//! A write joins a queue. A task takes a connection, sends all that is in the queue, and repeats
//! this until the queue stays empty. It never waits to fill a batch, so a write that is alone is sent
//! at once.
//!
//! A batch handles only the usual cases. In every other case the caller sends its write alone.
//!
//! The writes of requests that have a claim go first, also when writes are sent alone. So a backlog of
//! new keys costs no request its lease.

use std::{
    collections::VecDeque,
    fmt, iter,
    sync::{Arc, Weak},
    time::Duration,
};

use hashbrown::HashMap;
use parking_lot::Mutex;
use scopeguard::{ScopeGuard, guard};
use tokio::{
    select,
    sync::{Semaphore, SemaphorePermit, oneshot},
    time::{sleep, timeout, timeout_at},
};

use super::{
    SqlStore,
    batch::{self, Condition},
    connection_guard::ConnectionGuard,
    driver::{SqlPool as _, WritePermit},
    entry_row::EntryRow,
    errors::{SqlErrorKind, is_file_locked, store_error},
    key_queue::{KeyQueues, Turn},
    queries::SqlDatabase,
    timeout::COMMAND_QUEUE_TIMEOUT,
};
use crate::{
    background::BackgroundTask,
    clock::{self, Instant},
    error::StoreError,
    record::Token,
    store::{Entry, Put},
};

const MAX_BATCH_SIZE: usize = 64;
/// If no batch is sent for this time, the writes in the queue are sent alone. The connections for
/// batches may be dead, or the server may accept no further connection.
const STALL_TIMEOUT: Duration = Duration::from_millis(250);
/// A task that has got no connection pauses for this time. The other task may have one.
const CONNECT_BACKOFF: Duration = Duration::from_secs(5);
/// A batch whose callers have all left is awaited for this time. Meanwhile no later write for their
/// keys can overtake it.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(1);
/// At most this many writes for new keys wait for a connection, and as many reads. The others wait
/// for a permit, so that renewals and records overtake them.
const MAX_NEW_WAITERS: usize = 32;

/// The writes that wait for their key or for a batch.
pub(super) struct WriteQueue {
    pub(super) keys: Arc<KeyQueues>,
    /// The claims that this store has written, with the ends of their leases. Nothing else tells a
    /// renewal from a new claim.
    claims: Mutex<HashMap<Token, Instant>>,
    new_writer_permits: Semaphore,
    /// Separate, so that a replay does not wait for the writers of an SQLite file.
    new_reader_permits: Semaphore,
    state: Mutex<State>,
    task: BackgroundTask,
}

struct State {
    /// The writes for new keys.
    new: VecDeque<Write>,
    /// Renewals, records and swaps.
    urgent: VecDeque<Write>,
    /// How many more tasks may be started.
    idle_tasks: u32,
    /// Wakes the tasks that wait for a write with their connection. The latest is at the end.
    lingering: Vec<oneshot::Sender<()>>,
    /// How many batches have been taken from the queue.
    batches: u64,
    /// True from a `STALL_TIMEOUT` until a task is ready for the next batch.
    is_stalled: bool,
}

struct Write {
    /// Ends if the caller leaves before a batch has taken this write.
    turn: Weak<Turn>,
    json: String,
    /// Dropped without a reply if the caller must send this write alone.
    reply: oneshot::Sender<Reply>,
}

type Reply = Result<EntryRow, Arc<sqlx::Error>>;

impl WriteQueue {
    pub(super) fn new(idle_tasks: u32) -> Self {
        Self {
            keys: Arc::default(),
            claims: Mutex::default(),
            new_writer_permits: Semaphore::new(MAX_NEW_WAITERS),
            new_reader_permits: Semaphore::new(MAX_NEW_WAITERS),
            state: Mutex::new(State {
                new: VecDeque::new(),
                urgent: VecDeque::new(),
                idle_tasks,
                lingering: Vec::new(),
                batches: 0,
                is_stalled: false,
            }),
            task: BackgroundTask::new("group_commit"),
        }
    }

    /// True if `entry` is neither a record nor the renewal of a claim that this store has written.
    pub(super) fn is_new(&self, entry: &Entry) -> bool {
        !matches!(entry, Entry::Record { .. }) && !self.claims.lock().contains_key(&entry.token())
    }

    /// Remembers a claim that was written. Any other write ends the claim of its request.
    pub(super) fn track_claim(&self, entry: &Entry, reply: &Put) {
        let (Entry::Claim(claim), Put::Written { .. }) = (entry, reply) else {
            return self.forget_claim(entry.token());
        };
        let mut claims = self.claims.lock();
        if claims.len() == claims.capacity() {
            let now = clock::now();
            claims.retain(|_, lease_end| now < *lease_end);
            // Spare capacity keeps these searches rare.
            let running = claims.len();
            claims.reserve(running);
        }
        claims.insert(claim.token, clock::after(claim.lease));
    }

    pub(super) fn forget_claim(&self, token: Token) {
        self.claims.lock().remove(&token);
    }
}

/// Shows no writes, because they contain responses.
impl fmt::Debug for WriteQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WriteQueue").finish_non_exhaustive()
    }
}

impl State {
    /// A statement can write each key only once. The turns ensure this.
    fn take_batch(&mut self) -> Vec<(Arc<Turn>, Write)> {
        self.batches += 1;
        self.is_stalled = false;
        iter::from_fn(|| self.urgent.pop_front().or_else(|| self.new.pop_front()))
            .filter_map(|write| Some((write.turn.upgrade()?, write)))
            .take(MAX_BATCH_SIZE)
            .collect()
    }

    fn is_empty(&self) -> bool {
        self.urgent.is_empty() && self.new.is_empty()
    }

    /// If no write is waiting, counts the calling task as idle and returns true.
    fn end_task_if_empty(&mut self) -> bool {
        let is_empty = self.is_empty();
        self.idle_tasks += u32::from(is_empty);
        is_empty
    }

    /// If no write is waiting, returns a future that ends when the next one arrives.
    fn linger_if_empty(&mut self) -> Option<oneshot::Receiver<()>> {
        self.is_empty().then(|| {
            let (wake, next_write) = oneshot::channel();
            self.lingering.push(wake);
            self.is_stalled = false;
            next_write
        })
    }

    /// False if no task lingers.
    fn wake_lingering_task(&mut self) -> bool {
        iter::from_fn(|| self.lingering.pop()).any(|task| task.send(()).is_ok())
    }

    fn is_waiting(&self, turn: &Arc<Turn>) -> bool {
        let mut writes = self.urgent.iter().chain(&self.new);
        writes.any(|write| write.turn.as_ptr() == Arc::as_ptr(turn))
    }
}

impl<DB: SqlDatabase> SqlStore<DB> {
    /// Sends a write with the next batch, and returns its row after the commit. `None` means that
    /// nothing was written, and that the caller must send this write alone.
    ///
    /// # Errors
    ///
    /// The batch has failed in a way that concerns all its writes. It may have been committed.
    pub(super) async fn write_in_batch(
        &self,
        turn: &Arc<Turn>,
        condition: Condition,
        entry: &Entry,
        lifetime: Duration,
    ) -> Result<Option<EntryRow>, StoreError> {
        let Some(json) = batch::encode(&turn.key, condition, entry, lifetime) else {
            return Ok(None);
        };
        self.table.locate(&*self.pool).await?;
        let (reply, mut replied) = oneshot::channel();
        let is_new = matches!(condition, Condition::FreeOrOwnClaim) && self.queue.is_new(entry);
        let write = Write {
            turn: Arc::downgrade(turn),
            json,
            reply,
        };
        let mut batches = self.enqueue(write, is_new);
        let reply = loop {
            if let Ok(reply) = timeout(STALL_TIMEOUT, &mut replied).await {
                break reply;
            }
            let mut state = self.queue.state.lock();
            if state.batches == batches && state.is_waiting(turn) {
                state.is_stalled = true;
                state.urgent.clear();
                state.new.clear();
            }
            batches = state.batches;
        };
        let reply = reply.ok().transpose();
        reply.map_err(|error| store_error(&error).explaining(error))
    }

    /// A connection to write `entry` alone. A write for a new key first waits for a permit.
    pub(super) async fn writer_for(
        &self,
        entry: &Entry,
    ) -> sqlx::Result<(ConnectionGuard<DB>, WritePermit)> {
        if !self.queue.is_new(entry) {
            return self.writer().await;
        }
        let (_permit, time_left) = self.permit(&self.queue.new_writer_permits).await?;
        self.pool.writer(time_left).await
    }

    pub(super) async fn reader_for_new_key(&self) -> sqlx::Result<ConnectionGuard<DB>> {
        let (_permit, time_left) = self.permit(&self.queue.new_reader_permits).await?;
        self.pool.reader(time_left).await
    }

    /// Also returns how long the caller may still wait for its connection.
    async fn permit<'a>(
        &self,
        permits: &'a Semaphore,
    ) -> sqlx::Result<(SemaphorePermit<'a>, Duration)> {
        self.table.locate(&*self.pool).await?;
        let deadline = clock::after(COMMAND_QUEUE_TIMEOUT);
        match timeout_at(deadline, permits.acquire()).await {
            Ok(Ok(permit)) => Ok((permit, deadline - clock::now())),
            _ => Err(self.pool.timeout_error()),
        }
    }

    /// Returns how many batches have been taken so far.
    fn enqueue(&self, write: Write, is_new: bool) -> u64 {
        let mut state = self.queue.state.lock();
        let batches = state.batches;
        if state.idle_tasks > 0 || !state.is_stalled {
            let writes = if is_new {
                &mut state.new
            } else {
                &mut state.urgent
            };
            writes.push_back(write);
        }
        if !state.wake_lingering_task() {
            drop(state);
            self.start_idle_task();
        }
        batches
    }

    fn start_idle_task(&self) {
        match &mut self.queue.state.lock().idle_tasks {
            0 => return,
            idle_tasks => *idle_tasks -= 1,
        }
        // If the runtime shuts down, the task is dropped. Another runtime may use the store.
        let store = guard(self.clone(), |store| {
            store.queue.state.lock().idle_tasks += 1;
        });
        tokio::spawn(async move {
            store.send_until_idle().await;
            ScopeGuard::into_inner(store);
        });
    }

    async fn send_until_idle(&self) {
        let consequence =
            "the idempotency store is slower, because it has no connection for its batches";
        while !self.queue.state.lock().end_task_if_empty() {
            let sent = self.queue.task.attempt(consequence, self.send_batches());
            // If no task sends the waiting writes, their callers get the error when they try alone.
            if sent.await.is_none() {
                self.start_idle_task();
                sleep(CONNECT_BACKOFF).await;
                return self.queue.state.lock().idle_tasks += 1;
            }
        }
    }

    /// Sends batches on one connection while writes arrive. The connection is tested before the first
    /// batch and after each pause. Otherwise the last reply shows that it works.
    async fn send_batches(&self) -> Result<(), StoreError> {
        let (mut connection, _permit) = self.pool.batch_writer().await?;
        let acquired_at = clock::now();
        loop {
            let batch = self.queue.state.lock().take_batch();
            let writes @ 1.. = u32::try_from(batch.len()).unwrap_or(u32::MAX) else {
                break;
            };
            let sent_at = clock::now();
            match self.commit_batch(connection, batch).await {
                Some(working) => connection = working,
                None => return Ok(()),
            }
            let waited = sent_at.elapsed() * writes;
            let is_working = self.pool.after_batch(&mut connection, waited).await.is_ok();
            if !is_working {
                return Ok(());
            }
            if acquired_at.elapsed() >= DB::Pool::MAX_CONNECTION_USE {
                break;
            }
            let Some(next_write) = self.queue.state.lock().linger_if_empty() else {
                continue;
            };
            match self.pool.linger(&mut connection, next_write).await {
                Ok(true) => {}
                Ok(false) => break,
                Err(_) => return Ok(()),
            }
        }
        connection.release();
        Ok(())
    }

    /// Sends a batch and replies to its callers. Returns the connection unless the batch has failed.
    async fn commit_batch(
        &self,
        mut connection: ConnectionGuard<DB>,
        batch: Vec<(Arc<Turn>, Write)>,
    ) -> Option<ConnectionGuard<DB>> {
        let (writes, mut callers): (Vec<_>, Vec<_>) = batch
            .into_iter()
            .map(|(turn, write)| (write.json, (turn, write.reply)))
            .unzip();
        // Each caller has its own timeout.
        let abandoned = async {
            for (_, reply) in &mut callers {
                reply.closed().await;
            }
            sleep(ABANDON_TIMEOUT).await;
        };
        let rows = select! {
            biased;
            rows = self.write_batch(&mut connection, &writes) => rows,
            () = abandoned => return None,
        };
        match rows {
            Ok(rows) => {
                for row in rows {
                    let caller = callers
                        .iter()
                        .position(|(turn, _)| turn.key.as_bytes() == row.key());
                    if let Some(caller) = caller {
                        drop(callers.swap_remove(caller).1.send(Ok(row)));
                    }
                }
                Some(connection)
            }
            Err(error) => {
                if let Err(error) = connection.finish(Err::<(), _>(error))
                    && concerns_all_writes(&error)
                {
                    let error = Arc::new(error);
                    for (_, reply) in callers {
                        drop(reply.send(Err(Arc::clone(&error))));
                    }
                }
                None
            }
        }
    }
}

/// False if the database has rolled the batch back, perhaps because of only one entry.
fn concerns_all_writes(error: &sqlx::Error) -> bool {
    let is_rolled_back =
        error.as_database_error().is_some() && SqlErrorKind::of(error) != SqlErrorKind::Outage;
    !is_rolled_back || is_file_locked(error)
}
