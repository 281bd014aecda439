//! How PostgreSQL and SQLite differ. The store and the messages choose their SQL here.

use std::{
    future::ready,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use sqlx::{Database, Pool};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dialect {
    Postgres,
    Sqlite,
}

/// An SQL statement in both dialects. Both have the same values in the same order.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Statement {
    pub(crate) postgres: &'static str,
    pub(crate) sqlite: &'static str,
}

impl Statement {
    /// A statement that both databases understand.
    #[cfg(feature = "messages")]
    pub(crate) const fn common(sql: &'static str) -> Self {
        Self {
            postgres: sql,
            sqlite: sql,
        }
    }

    pub(crate) const fn sql<DB: Driver>(self) -> &'static str {
        match DB::DIALECT {
            Dialect::Postgres => self.postgres,
            Dialect::Sqlite => self.sqlite,
        }
    }
}

/// The [`Statement`] in the files with this name in the folders `postgres` and `sqlite`. The
/// folders are beside the calling file, or in `$parent`.
macro_rules! statement {
    ($file:literal $(in $parent:expr)?) => {
        $crate::store::sql::Statement {
            postgres: include_str!(concat!($($parent, "/",)? "postgres/", $file)),
            sqlite: include_str!(concat!($($parent, "/",)? "sqlite/", $file)),
        }
    };
}
pub(crate) use statement;

/// Makes SQLite turn each commit of a connection into a rollback, until it is released. Dropping it
/// does not release it, because a statement may still be running.
pub(crate) struct CommitGuard {
    may_commit: Arc<AtomicBool>,
}

impl CommitGuard {
    pub(crate) fn release(self) {
        self.may_commit.store(true, Ordering::Release);
    }
}

/// What needs the types of one `sqlx` driver.
pub(crate) trait Driver: Database {
    const DIALECT: Dialect;

    /// After some errors, SQLite rolls back the whole transaction and returns to autocommit. If a
    /// handler ignored the error, its next write would be committed, and again by each retry.
    /// PostgreSQL rejects further statements by itself.
    fn prevent_commits(
        _: &mut Self::Connection,
    ) -> impl Future<Output = sqlx::Result<Option<CommitGuard>>> + Send {
        ready(Ok(None))
    }

    /// The file of an SQLite database. `None` for PostgreSQL.
    fn file(_: &Pool<Self>) -> Option<PathBuf> {
        None
    }

    /// The host and the port of the server. `None` for a file and for a Unix socket.
    fn tcp_address(_: &Pool<Self>) -> Option<(String, u16)> {
        None
    }

    fn rows_affected(result: &Self::QueryResult) -> u64;
}

#[cfg(feature = "postgres")]
impl Driver for sqlx::Postgres {
    const DIALECT: Dialect = Dialect::Postgres;

    fn tcp_address(pool: &Pool<Self>) -> Option<(String, u16)> {
        let options = pool.connect_options();
        let host = options.get_host();
        // An IPv6 address from a URL has brackets.
        let address = (host.trim_matches(['[', ']']).to_owned(), options.get_port());
        (options.get_socket().is_none() && !host.starts_with('/')).then_some(address)
    }

    fn rows_affected(result: &Self::QueryResult) -> u64 {
        result.rows_affected()
    }
}

#[cfg(feature = "sqlite")]
impl Driver for sqlx::Sqlite {
    const DIALECT: Dialect = Dialect::Sqlite;

    async fn prevent_commits(
        connection: &mut Self::Connection,
    ) -> sqlx::Result<Option<CommitGuard>> {
        let may_commit = Arc::new(AtomicBool::new(false));
        let guard = CommitGuard {
            may_commit: Arc::clone(&may_commit),
        };
        // The hook stays on the connection, because removing it would cost another round trip.
        let hook = move || may_commit.load(Ordering::Acquire);
        connection.lock_handle().await?.set_commit_hook(hook);
        Ok(Some(guard))
    }

    fn file(pool: &Pool<Self>) -> Option<PathBuf> {
        Some(pool.connect_options().get_filename().to_owned())
    }

    fn rows_affected(result: &Self::QueryResult) -> u64 {
        result.rows_affected()
    }
}
