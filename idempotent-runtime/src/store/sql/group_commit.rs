//! Group commit: the writes that wait at the same time share one statement and one commit.
//!
//! A write joins a queue. A task takes a connection, sends all that is in the queue, and repeats
//! this until the queue is empty. It never waits for more writes, so a write that is alone is sent
//! at once.
//!
//! A batch handles only the usual cases. In every other case the caller sends its write alone.

use std::{
    array,
    collections::{HashSet, VecDeque},
    fmt,
    sync::{
        Arc, Once,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use scopeguard::{ScopeGuard, guard};
use sqlx::SqlSafeStr as _;
use tokio::{
    select,
    sync::oneshot,
    time::{sleep, timeout},
};

use super::{
    SqlStore,
    batch::{self, Condition},
    connection::{ConnectionGuard, TIMEOUT, within},
    dialect::Dialect,
    errors::{SqlErrorKind, is_file_locked, reason, store_error},
    own_pool::OwnPool,
    pool::COMMAND_QUEUE_TIMEOUT,
    queries::{EntryRow, SqlDatabase},
};
use crate::{clock, error::StoreError, storage_key::StorageKey, store::Entry};

const MAX_BATCH_SIZE: usize = 64;
/// If no batch is sent for this time, the writes in the queue are sent alone. The connections for
/// batches may be dead, or the server may accept no further connection.
const STALL_TIMEOUT: Duration = Duration::from_millis(250);
/// A task that has got no connection pauses for this time. The other task may have one.
const CONNECT_BACKOFF: Duration = Duration::from_secs(5);
/// A task gives its connection to PostgreSQL back after this time, so that the hooks and the
/// `max_lifetime` of the pool apply under load too.
const MAX_CONNECTION_USE: Duration = Duration::from_millis(500);
/// PostgreSQL plans the statement again after this many writes. A plan from a time when the table
/// was small reads the whole table for each write, and would stay until the next `ANALYZE`.
const MAX_WRITES_PER_PLAN: usize = 1000;

/// The writes that wait for a batch.
pub(super) struct WriteQueue<DB: SqlDatabase> {
    state: Mutex<State>,
    sessions: [Session<DB>; 2],
    limit_warning: Once,
}

/// The connection of one task to PostgreSQL.
struct Session<DB: SqlDatabase> {
    pool: OwnPool<DB>,
    /// How many writes were sent since the plans were last discarded.
    writes: AtomicUsize,
}

struct State {
    writes: VecDeque<Write>,
    /// The numbers of the tasks that are not running. The last one is started first, so a quiet
    /// service has only one connection.
    idle_tasks: Vec<usize>,
    /// How many batches have been taken from the queue.
    batches: u64,
    /// True from a `STALL_TIMEOUT` until the next batch.
    is_stalled: bool,
}

struct Write {
    key: StorageKey,
    json: String,
    /// Dropped without a reply if the caller must send this write alone.
    reply: oneshot::Sender<Reply>,
}

type Reply = Result<EntryRow, Arc<sqlx::Error>>;

impl<DB: SqlDatabase> WriteQueue<DB> {
    pub(super) fn new() -> Self {
        let idle_tasks = match DB::DIALECT {
            // The second task sends while the first one waits for the disk.
            Dialect::Postgres => vec![1, 0],
            Dialect::Sqlite => vec![0],
        };
        Self {
            state: Mutex::new(State {
                writes: VecDeque::new(),
                idle_tasks,
                batches: 0,
                is_stalled: false,
            }),
            sessions: array::from_fn(|_| Session {
                pool: OwnPool::new(1),
                writes: AtomicUsize::new(0),
            }),
            limit_warning: Once::new(),
        }
    }
}

/// Shows no writes, because they contain responses.
impl<DB: SqlDatabase> fmt::Debug for WriteQueue<DB> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WriteQueue").finish_non_exhaustive()
    }
}

impl State {
    /// Takes the oldest writes. A statement can write each key only once, so a second write of a
    /// key stays in the queue.
    fn take_batch(&mut self) -> Vec<Write> {
        self.batches += 1;
        self.is_stalled = false;
        let (mut batch, mut keys) = (Vec::new(), HashSet::new());
        while batch.len() < MAX_BATCH_SIZE
            && let Some(write) = self.writes.pop_front()
        {
            if write.reply.is_closed() {
                continue;
            }
            if !keys.insert(write.key) {
                self.writes.push_front(write);
                break;
            }
            batch.push(write);
        }
        batch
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
        key: &StorageKey,
        condition: Condition,
        entry: &Entry,
        lifetime: Duration,
    ) -> Result<Option<EntryRow>, StoreError> {
        let Some(json) = batch::encode(key, condition, entry, lifetime) else {
            return Ok(None);
        };
        self.table.locate(&self.pool).await?;
        let (reply, mut replied) = oneshot::channel();
        let key = *key;
        let mut batches = self.enqueue(Write { key, json, reply });
        let reply = loop {
            if let Ok(reply) = timeout(STALL_TIMEOUT, &mut replied).await {
                break reply;
            }
            let mut state = self.queue.state.lock();
            if state.batches == batches && state.writes.iter().any(|write| write.key == key) {
                state.is_stalled = true;
                state.writes.clear();
            }
            batches = state.batches;
        };
        let reply = reply.ok().transpose();
        reply.map_err(|error| store_error(&error).explaining(error))
    }

    /// Returns how many batches have been taken so far.
    fn enqueue(&self, write: Write) -> u64 {
        let mut state = self.queue.state.lock();
        let (batches, idle_task) = (state.batches, state.idle_tasks.pop());
        if idle_task.is_some() || !state.is_stalled {
            state.writes.push_back(write);
        }
        drop(state);
        if let Some(task) = idle_task {
            self.start(task);
        }
        batches
    }

    fn start(&self, task: usize) {
        // If the runtime shuts down, the task is dropped. Another runtime may use the store.
        let store = guard(self.clone(), move |store| {
            store.queue.state.lock().idle_tasks.push(task);
        });
        tokio::spawn(async move {
            store.send_until_idle(task).await;
            ScopeGuard::into_inner(store);
        });
    }

    async fn send_until_idle(&self, task: usize) {
        loop {
            {
                let mut state = self.queue.state.lock();
                if state.writes.is_empty() {
                    return state.idle_tasks.push(task);
                }
            }
            let sent = match self.queue.sessions.get(task) {
                Some(session) if DB::DIALECT == Dialect::Postgres => {
                    self.send_to_postgres(session).await
                }
                _ => self.send_to_sqlite().await,
            };
            // If no task sends the waiting writes, their callers get the error when they try alone.
            if sent.is_err() {
                let other = self.queue.state.lock().idle_tasks.pop();
                if let Some(other) = other {
                    self.start(other);
                }
                sleep(CONNECT_BACKOFF).await;
                return self.queue.state.lock().idle_tasks.insert(0, task);
            }
        }
    }

    /// Sends one batch. Transactions and other stores wait for the same permit.
    async fn send_to_sqlite(&self) -> sqlx::Result<()> {
        let (connection, _permit) = self.pool.writer(COMMAND_QUEUE_TIMEOUT).await?;
        let batch = self.queue.state.lock().take_batch();
        if !batch.is_empty() {
            self.commit_batch(connection, batch).await;
        }
        Ok(())
    }

    /// Sends batches while writes are waiting. The pool tests the connection first. After that, each
    /// reply shows that the connection still works.
    async fn send_to_postgres(&self, session: &Session<DB>) -> sqlx::Result<()> {
        let mut connection = self.pool.own(&session.pool).await.inspect_err(|error| {
            self.warn_if_at_connection_limit(error);
        })?;
        let acquired_at = clock::now();
        while acquired_at.elapsed() < MAX_CONNECTION_USE {
            let batch = self.queue.state.lock().take_batch();
            if batch.is_empty() {
                break;
            }
            let writes = session.writes.fetch_add(batch.len(), Relaxed);
            match self.commit_batch(connection, batch).await {
                Some(working) => connection = working,
                None => return Ok(()),
            }
            if writes >= MAX_WRITES_PER_PLAN {
                session.writes.store(0, Relaxed);
                let discarded = DB::run(&mut connection, "DISCARD PLANS".into_sql_str());
                if within(TIMEOUT, discarded).await.is_err() {
                    return Ok(());
                }
            }
        }
        connection.release();
        Ok(())
    }

    /// Sends a batch and replies to its callers. Returns the connection unless the batch has failed.
    async fn commit_batch(
        &self,
        mut connection: ConnectionGuard<DB>,
        batch: Vec<Write>,
    ) -> Option<ConnectionGuard<DB>> {
        let (writes, mut callers): (Vec<_>, Vec<_>) = batch
            .into_iter()
            .map(|write| (write.json, (write.key, write.reply)))
            .unzip();
        // Each caller has its own timeout.
        let abandoned = async {
            for (_, reply) in &mut callers {
                reply.closed().await;
            }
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
                        .position(|(key, _)| key.as_bytes() == row.key());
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

    fn warn_if_at_connection_limit(&self, error: &sqlx::Error) {
        if error.as_database_error().is_some()
            && SqlErrorKind::of(error) == SqlErrorKind::NoFreeConnection
        {
            self.queue.limit_warning.call_once(|| {
                tracing::warn!(
                    "the idempotency store is slower, because it cannot open its own connections: \
                     {}. Allow five connections more than the pool has",
                    reason(error)
                );
            });
        }
    }
}

/// False if the database has rolled the batch back, perhaps because of only one entry.
fn concerns_all_writes(error: &sqlx::Error) -> bool {
    let is_rolled_back =
        error.as_database_error().is_some() && SqlErrorKind::of(error) != SqlErrorKind::Outage;
    !is_rolled_back || is_file_locked(error)
}
