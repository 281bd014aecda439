//! Databases of single tests, on one server.

use std::{
    env,
    net::{SocketAddr, ToSocketAddrs as _},
    process,
    sync::{
        Arc, Weak,
        atomic::{AtomicU32, Ordering},
    },
    thread,
    time::Duration,
};

use idempotent_runtime::PostgresStore;
use parking_lot::Mutex;
use reqwest::Url;
use sqlx::{AssertSqlSafe, PgPool, postgres::PgPoolOptions};
use tokio::runtime::Builder;

use super::PostgresServer;
use crate::{database::migration_sql, proxy::Proxy, wait::eventually};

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
/// takes a second. If `TEST_POSTGRES_URL` is set, they use that server.
#[derive(Debug)]
pub struct PostgresDatabase {
    name: String,
    url: Url,
    server: Arc<SharedServer>,
}

/// The server ends with the last test that uses it.
#[derive(Debug)]
struct SharedServer {
    url: Url,
    /// `None` for the server at `TEST_POSTGRES_URL`.
    started: Option<PostgresServer>,
    /// The databases of tests that have ended. Other tests use them, because a new one consists of
    /// 300 files.
    used: Mutex<Vec<String>>,
    roles: Mutex<Vec<String>>,
}

impl Drop for SharedServer {
    fn drop(&mut self) {
        if self.started.is_some() {
            return;
        }
        let clean_up = async {
            let admin = pool(&self.url, 1);
            for name in self.used.get_mut().drain(..) {
                run(&admin, format!("DROP DATABASE IF EXISTS {name} (FORCE)")).await?;
            }
            for name in self.roles.get_mut().drain(..) {
                run(&admin, format!("DROP ROLE IF EXISTS {name}")).await?;
            }
            Ok::<_, sqlx::Error>(())
        };
        // This thread may be running a Tokio runtime, which must not block on another one.
        thread::scope(|scope| {
            scope.spawn(|| {
                let runtime = Builder::new_current_thread().enable_all().build();
                let cleaned = runtime.expect("a runtime").block_on(clean_up);
                cleaned.expect("the server drops the databases and roles of the tests");
            });
        });
    }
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
        Self::with(&[]).await
    }

    /// Creates a database with settings such as `lock_timeout = '1s'`.
    ///
    /// # Panics
    ///
    /// As [`new`](Self::new).
    pub async fn with(settings: &[&str]) -> Self {
        static DATABASES: AtomicU32 = AtomicU32::new(0);
        let server = server();
        let number = DATABASES.fetch_add(1, Ordering::Relaxed);
        let name = format!("test_{}_{number}", process::id());
        let mut url = server.url.clone();
        url.set_path(&name);
        let admin = pool(&server.url, 1);
        let used = server.used.lock().pop();
        if let Some(used) = &used {
            rename(&admin, used, &name).await;
        } else {
            let created = run(&admin, format!("CREATE DATABASE {name}")).await;
            created.expect("the server creates a database");
        }
        // Before the first connection, which a pooler would keep with the old settings.
        for setting in settings {
            let set = run(&admin, format!("ALTER DATABASE {name} SET {setting}")).await;
            set.expect("the setting is valid");
        }
        if used.is_some() {
            let emptied = run(&pool(&url, 1), EMPTY.to_owned()).await;
            emptied.expect("the server deletes all tables");
        }
        Self { name, url, server }
    }

    /// Creates a database whose transactions have this isolation level.
    ///
    /// # Panics
    ///
    /// As [`new`](Self::new).
    pub async fn isolated(level: &str) -> Self {
        Self::with(&[&format!("default_transaction_isolation = '{level}'")]).await
    }

    /// Creates a database with a partitioned table of claims and records: one of [`PARTITIONS`].
    ///
    /// # Panics
    ///
    /// As [`new`](Self::new).
    pub async fn partitioned([by, first, second]: [&str; 3]) -> Self {
        let database = Self::new().await;
        let end = "PRIMARY KEY (namespace, key)\n)";
        let schema = migration_sql(PostgresStore::migrations, "idempotency_records");
        let schema = schema.replace(end, &format!("{end} PARTITION BY {by}"));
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
        self.url.as_str()
    }

    /// A pool with at most this many connections.
    #[must_use]
    pub fn pool(&self, connections: u32) -> PgPool {
        pool(&self.url, connections)
    }

    /// Creates a role with the password `secret` and with `options` such as `LOGIN`, and returns
    /// its name. The name is unique, because all databases of a server share their roles.
    ///
    /// # Panics
    ///
    /// The server rejects the options.
    pub async fn create_role(&self, options: &str) -> String {
        static ROLES: AtomicU32 = AtomicU32::new(0);
        let name = format!("{}_{}", self.name, ROLES.fetch_add(1, Ordering::Relaxed));
        let create = format!("CREATE ROLE {name} PASSWORD 'secret' {options}");
        let created = run(&self.pool(1), create).await;
        created.expect("the server creates a role");
        self.server.roles.lock().push(name.clone());
        name
    }

    /// The address of the database for a role of [`create_role`](Self::create_role).
    ///
    /// # Panics
    ///
    /// The address has no host.
    #[must_use]
    pub fn url_as(&self, role: &str) -> String {
        let mut url = self.url.clone();
        url.set_username(role).expect("the address has a host");
        let changed = url.set_password(Some("secret"));
        changed.expect("the address has a host");
        url.into()
    }
}

/// Takes the database of another test. The test may still have connections, but finds no database
/// with the old name.
async fn rename(admin: &PgPool, used: &str, name: &str) {
    eventually("no other test uses the database", async || {
        let disconnect = format!(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{used}'"
        );
        let disconnected = run(admin, disconnect).await;
        disconnected.expect("an administrator ends connections");
        let rename = format!("ALTER DATABASE {used} RENAME TO {name}");
        run(admin, rename).await.is_ok()
    })
    .await;
    let reset = run(admin, format!("ALTER DATABASE {name} RESET ALL")).await;
    reset.expect("an administrator resets the settings");
}

fn pool(url: &Url, connections: u32) -> PgPool {
    let options = PgPoolOptions::new().max_connections(connections);
    let pool = options.connect_lazy(url.as_str());
    pool.expect("the address is valid")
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
    let (url, started) = if let Ok(url) = env::var("TEST_POSTGRES_URL") {
        (url, None)
    } else {
        let server = PostgresServer::with(&["fsync = off", "max_connections = 500"]);
        (server.url(), Some(server))
    };
    let server = Arc::new(SharedServer {
        url: url.parse().expect("the address of the server is a URL"),
        started,
        used: Mutex::default(),
        roles: Mutex::default(),
    });
    *shared = Arc::downgrade(&server);
    server
}

/// A proxy in front of the server at this address, and a pool that reaches the server through the
/// proxy.
///
/// # Panics
///
/// The address has no host, or the host is unknown.
#[must_use]
pub fn proxied(url: &str, connections: u32) -> (Proxy, PgPool) {
    let mut url: Url = url.parse().expect("the address is a URL");
    let host = url.host_str().expect("the address has a host");
    let sockets = (host, url.port().unwrap_or(5432)).to_socket_addrs();
    // A server in a container may listen only on IPv4.
    let socket = sockets
        .expect("a known host")
        .min_by_key(SocketAddr::is_ipv6);
    let proxy = Proxy::to(socket.expect("the host has an address"));
    let address = proxy.address();
    url.set_ip_host(address.ip())
        .and_then(|()| url.set_port(Some(address.port())))
        .expect("the address has a host");
    (proxy, pool(&url, connections))
}

/// A new pool like `pool`, whose callers wait for a connection only for this time.
#[must_use]
pub fn with_acquire_timeout(pool: &PgPool, timeout: Duration) -> PgPool {
    let options = pool.options().clone().acquire_timeout(timeout);
    options.connect_lazy_with(pool.connect_options().as_ref().clone())
}

/// From now on, an insert into `table` gives all claims to another request. So a handler loses its
/// claim between its write and its record.
///
/// # Panics
///
/// The table does not exist.
pub async fn steal_claims_on_insert(database: &PostgresDatabase, table: &str) {
    let trigger = format!(
        "CREATE FUNCTION steal_claims() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            UPDATE idempotency_records SET token = uuid_send(gen_random_uuid()) WHERE record IS NULL;
            RETURN NULL;
        END $$;
        CREATE TRIGGER steal_claims AFTER INSERT ON {table} EXECUTE FUNCTION steal_claims();"
    );
    run(&database.pool(1), trigger).await.expect("a trigger");
}

/// From now on, each commit takes this time if it has written to a table of this database. Call this
/// first while no transaction is open, because the first call locks the tables.
///
/// # Panics
///
/// The server rejects the triggers.
pub async fn delay_commits(pool: &PgPool, by: Duration) {
    let seconds = by.as_secs_f64();
    let triggers = format!(
        "CREATE OR REPLACE FUNCTION delay_commit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            -- The trigger runs for each row, but a transaction must sleep only once.
            IF current_setting('test.has_slept', true) IS DISTINCT FROM 'on' THEN
                PERFORM set_config('test.has_slept', 'on', true), pg_sleep({seconds});
            END IF;
            RETURN NULL;
        END $$;
        DO $$ DECLARE name text; BEGIN
            FOR name IN SELECT tablename FROM pg_tables WHERE schemaname = 'public' AND NOT hastriggers LOOP
                EXECUTE format('CREATE CONSTRAINT TRIGGER delay_commit AFTER INSERT OR UPDATE OR DELETE
                    ON %I INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION delay_commit()', name);
            END LOOP;
        END $$;"
    );
    run(pool, triggers).await.expect("triggers");
}

/// Makes the creation of the table `orders` or `debits` take a second, so that two overlap.
///
/// # Panics
///
/// The trigger cannot be created.
pub async fn delay_new_tables(database: &PostgresDatabase) {
    let sql = "CREATE FUNCTION delay_new_table() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN
            PERFORM pg_sleep(1) FROM pg_event_trigger_ddl_commands()
            WHERE command_tag = 'CREATE TABLE'
                AND object_identity IN ('public.orders', 'public.debits');
        END $$;
        CREATE EVENT TRIGGER delay_new_table ON ddl_command_end EXECUTE FUNCTION delay_new_table()";
    let created = run(&database.pool(1), sql.to_owned()).await;
    created.expect("the trigger is created");
}
