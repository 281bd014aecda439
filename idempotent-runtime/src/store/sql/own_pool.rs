//! Connections to PostgreSQL outside of the application's pool.

use std::{fmt, sync::Arc, time::Duration};

use parking_lot::Mutex;
use sqlx::{Connection, Database, Pool};
use tokio_util::task::AbortOnDropHandle;

/// `sqlx` looks for idle connections at this interval, so one may stay for twice this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// A small pool with the options and hooks of the application's pool. Handlers can use the whole
/// pool of the application for a long time, but claims must still be renewed. Otherwise a retry
/// would run at the same time.
///
/// The pool tests an idle connection before a batch, which costs a single client about a tenth of
/// its throughput. Otherwise a dead connection would make the outcome of an unsent write unknown.
pub(super) struct OwnPool<DB: Database> {
    max_connections: u32,
    /// `None` until a connection is needed.
    opened: Mutex<Option<Opened<DB>>>,
}

struct Opened<DB: Database> {
    pool: Pool<DB>,
    /// The options that were last copied from the application's pool.
    options: Arc<<DB::Connection as Connection>::Options>,
    _close_with_application: AbortOnDropHandle<()>,
}

impl<DB: Database> OwnPool<DB> {
    pub(super) fn new(max_connections: u32) -> Self {
        Self {
            max_connections,
            opened: Mutex::default(),
        }
    }

    pub(super) fn beside(&self, application: &Pool<DB>) -> Pool<DB> {
        if application.is_closed() {
            return application.clone();
        }
        let mut opened = self.opened.lock();
        let opened = opened.get_or_insert_with(|| self.open(application));
        // The application may have changed the options, for example to rotate a password.
        let options = application.connect_options();
        if !Arc::ptr_eq(&options, &opened.options) {
            opened.pool.set_connect_options(options.as_ref().clone());
            opened.options = options;
        }
        opened.pool.clone()
    }

    pub(super) fn has_idle_connection(&self) -> bool {
        let opened = self.opened.lock();
        opened.as_ref().is_some_and(|own| own.pool.num_idle() > 0)
    }

    /// Starts again with an empty pool. `sqlx` tests each connection that it gets back, without a
    /// timeout. So a connection that dies at this moment keeps its place in the old pool.
    pub(super) fn reset(&self) {
        *self.opened.lock() = None;
    }

    fn open(&self, application: &Pool<DB>) -> Opened<DB> {
        let options = application.connect_options();
        let idle_timeout = application.options().get_idle_timeout();
        let pool = (application.options().clone())
            .min_connections(0)
            .max_connections(self.max_connections)
            .idle_timeout(idle_timeout.unwrap_or(IDLE_TIMEOUT).min(IDLE_TIMEOUT))
            .connect_lazy_with(options.as_ref().clone());
        let (application_closed, own) = (application.close_event(), pool.clone());
        let close = tokio::spawn(async move {
            application_closed.await;
            own.close().await;
        });
        Opened {
            pool,
            options,
            _close_with_application: AbortOnDropHandle::new(close),
        }
    }
}

/// Shows no options, because they contain the password.
impl<DB: Database> fmt::Debug for OwnPool<DB> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OwnPool").finish_non_exhaustive()
    }
}
