//! Databases of single tests, on one server.

use std::sync::{
    Arc, Weak,
    atomic::{AtomicU32, Ordering},
};

use idempotent_runtime::PostgresStore;
use parking_lot::Mutex;
use sqlx::{AssertSqlSafe, PgPool, postgres::PgPoolOptions};

use super::PostgresServer;
use crate::{proxy::Proxy, wait::eventually};

/// Two ways to partition the table of claims and records: the key of the partitions, and the rows
/// of two partitions.
pub const PARTITIONS: [[&str; 3]; 2] = [
    ["LIST (namespace)", "FOR VALUES IN ('orders')", "DEFAULT"],
    [
        "HASH (key)",
        "FOR VALUES WITH (MODULUS 2, REMAINDER 0)",
        "FOR VALUES WITH (MODULUS 2, REMAINDER 1)",
    ],
];

/// An empty database for one test. All tests of this process use the same server, because a new one
/// takes a second.
#[derive(Debug)]
pub struct PostgresDatabase {
    name: String,
    url: String,
    server: Arc<SharedServer>,
}

/// The server ends with the last test that uses it.
#[derive(Debug)]
struct SharedServer {
    server: PostgresServer,
    /// The databases of tests that have ended. Other tests use them, because a new one consists of
    /// 300 files.
    used: Mutex<Vec<String>>,
}

impl Drop for PostgresDatabase {
    fn drop(&mut self) {
        self.server.used.lock().push(std::mem::take(&mut self.name));
    }
}

impl PostgresDatabase {
    /// Creates a database.
    ///
    /// # Panics
    ///
    /// PostgreSQL is not installed or does not start.
    pub async fn new() -> Self {
        static DATABASES: AtomicU32 = AtomicU32::new(0);
        let server = server();
        let name = format!("test_{}", DATABASES.fetch_add(1, Ordering::Relaxed));
        let url = format!(
            "postgres://postgres@127.0.0.1:{}/{name}",
            server.server.port()
        );
        let used = server.used.lock().pop();
        let database = Self { name, url, server };
        if let Some(used) = used {
            database.rename(&used).await;
            run(&database.pool(1), EMPTY.to_owned())
                .await
                .expect("the server deletes all tables");
        } else {
            let create = format!("CREATE DATABASE {}", database.name);
            let created = run(&database.server.server.pool(1), create).await;
            created.expect("the server creates a database");
        }
        database
    }

    /// Takes the database of another test. The test may still have connections, but finds no
    /// database with the old name.
    async fn rename(&self, used: &str) {
        let admin = self.server.server.pool(1);
        eventually("no other test uses the database", async || {
            let disconnect = format!(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{used}'"
            );
            run(&admin, disconnect)
                .await
                .expect("an administrator ends connections");
            run(
                &admin,
                format!("ALTER DATABASE {used} RENAME TO {}", self.name),
            )
            .await
            .is_ok()
        })
        .await;
        let reset = run(&admin, format!("ALTER DATABASE {} RESET ALL", self.name)).await;
        reset.expect("an administrator resets the settings");
    }

    /// Creates a database whose transactions have this isolation level.
    ///
    /// # Panics
    ///
    /// As [`new`](Self::new).
    pub async fn isolated(level: &str) -> Self {
        let mut database = Self::new().await;
        let level = level.replace(' ', "%5C%20");
        database.url = format!(
            "{}?options=-c%20default_transaction_isolation%3D{level}",
            database.url
        );
        database
    }

    /// Creates a database with a partitioned table of claims and records: one of [`PARTITIONS`].
    ///
    /// # Panics
    ///
    /// As [`new`](Self::new).
    pub async fn partitioned([by, first, second]: [&str; 3]) -> Self {
        let database = Self::new().await;
        let end = "PRIMARY KEY (namespace, key)\n)";
        let schema = PostgresStore::SCHEMA.replace(end, &format!("{end} PARTITION BY {by}"));
        let schema = format!(
            "{schema}
            CREATE TABLE first PARTITION OF idempotency_records {first};
            CREATE TABLE second PARTITION OF idempotency_records {second};"
        );
        run(&database.pool(1), schema)
            .await
            .expect("a partitioned table");
        database
    }

    /// The address of the database.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// A pool with at most this many connections.
    ///
    /// # Panics
    ///
    /// Never, because the address is valid.
    #[must_use]
    pub fn pool(&self, connections: u32) -> PgPool {
        let options = PgPoolOptions::new().max_connections(connections);
        options
            .connect_lazy(&self.url)
            .expect("the address is valid")
    }
}

/// Deletes everything that a test has created.
const EMPTY: &str = "
    DO $$ DECLARE name text; BEGIN
        FOR name IN SELECT nspname FROM pg_namespace WHERE nspname !~ '^pg_|^information_schema$' LOOP
            EXECUTE format('DROP SCHEMA %I CASCADE', name);
        END LOOP;
    END $$;
    CREATE SCHEMA public;
    GRANT USAGE ON SCHEMA public TO PUBLIC;";

async fn run(pool: &PgPool, sql: String) -> Result<(), sqlx::Error> {
    sqlx::raw_sql(AssertSqlSafe(sql))
        .execute(pool)
        .await
        .map(drop)
}

fn server() -> Arc<SharedServer> {
    static SERVER: Mutex<Weak<SharedServer>> = Mutex::new(Weak::new());
    let mut shared = SERVER.lock();
    if let Some(server) = shared.upgrade() {
        return server;
    }
    let server = PostgresServer::with(&["fsync = off", "max_connections = 500"]);
    let server = Arc::new(SharedServer {
        server,
        used: Mutex::default(),
    });
    *shared = Arc::downgrade(&server);
    server
}

/// A proxy in front of the server at this address, and a pool that reaches the server through the
/// proxy.
///
/// # Panics
///
/// The address has another form than that of a [`PostgresServer`].
#[must_use]
pub fn proxied(url: &str, connections: u32) -> (Proxy, PgPool) {
    let (_, address) = url.split_once('@').expect("an address with a user");
    let (address, _) = address.split_once('/').expect("an address with a database");
    let proxy = Proxy::to(address.parse().expect("the address of a socket"));
    let url = url.replace(address, &proxy.address().to_string());
    let pool = PgPoolOptions::new()
        .max_connections(connections)
        .connect_lazy(&url);
    (proxy, pool.expect("the address is valid"))
}
