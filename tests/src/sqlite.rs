//! SQLite databases for tests.

use sqlx::{
    SqlitePool,
    sqlite::{SqliteConnectOptions, SqliteJournalMode, SqlitePoolOptions},
};
use tempfile::TempDir;

use crate::server::raise_file_limit;

/// A database in a file, which is deleted together with this value.
#[derive(Debug)]
pub struct SqliteFile(TempDir);

impl SqliteFile {
    /// An empty database.
    ///
    /// # Panics
    ///
    /// No directory can be created.
    #[must_use]
    #[expect(clippy::new_without_default, reason = "it creates a directory")]
    pub fn new() -> Self {
        raise_file_limit();
        Self(tempfile::tempdir().expect("a directory for the database"))
    }

    /// How to open the file.
    #[must_use]
    pub fn options(&self) -> SqliteConnectOptions {
        SqliteConnectOptions::new()
            .filename(self.0.path().join("tests.db"))
            .create_if_missing(true)
            .journal_mode(SqliteJournalMode::Wal)
    }

    /// A new pool, like that of another process.
    #[must_use]
    pub fn pool(&self) -> SqlitePool {
        SqlitePoolOptions::new().connect_lazy_with(self.options())
    }

    /// The address of the file, for another process. It must exist already.
    #[must_use]
    pub fn url(&self) -> String {
        format!("sqlite://{}", self.0.path().join("tests.db").display())
    }
}
