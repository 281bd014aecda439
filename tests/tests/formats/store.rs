//! The stores. Fixtures get into them, and their contents come out, without the library.

use std::{any::Any, collections::BTreeMap, sync::Arc};

use idempotent_runtime::store::{LockedStore, RedisCache, SqlStore, Store};
use idempotent_tests::{
    database::Backend,
    redis::{RedisServer, assuming_durable},
};
use redis::Commands as _;
use serde::Deserialize;
use sqlx::{Pool, pool::PoolOptions};

use crate::fixture::{self, Request};

/// Makes a test of each function for each of these stores.
macro_rules! on_stores {
    (@all [$($store:ident),+] $test:ident) => {
        mod $test { $( crate::store::on_stores!(@ $store $test); )+ }
    };
    (@ sqlite $test:ident) => {
        #[tokio::test]
        async fn sqlite() {
            super::$test(crate::store::Database::<sqlx::Sqlite>::new().await).await;
        }
    };
    (@ postgres $test:ident) => {
        crate::store::on_stores!(@server postgres $test
            crate::store::Database::<sqlx::Postgres>::new().await);
    };
    (@ redis $test:ident) => {
        crate::store::on_stores!(@server redis $test crate::store::Redis::start());
    };
    (@ cache $test:ident) => {
        crate::store::on_stores!(@server cache $test crate::store::Cache::start());
    };
    (@server $name:ident $test:ident $store:expr) => {
        #[tokio::test]
        #[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
        async fn $name() {
            super::$test($store).await;
        }
    };
    ($stores:tt $($test:ident)+) => { $( crate::store::on_stores!(@all $stores $test); )+ };
}
pub(crate) use on_stores;

pub(crate) trait RawStore {
    async fn open(&self) -> Arc<dyn Store>;
    /// Replaces all entries with the fixtures.
    async fn load(&self);
    /// Returns all that is stored, except the times of the writes.
    async fn dump(&self) -> Vec<String>;

    async fn open_loaded(&self) -> Arc<dyn Store> {
        self.load().await;
        self.open().await
    }
}

pub(crate) struct Database<DB: Backend> {
    pub(crate) pool: Pool<DB>,
    /// Kept until the test has ended.
    _database: Box<dyn Any>,
}

impl<DB: Backend> Database<DB> {
    pub(crate) async fn new() -> Self {
        let (options, database) = DB::start().await;
        let pool = PoolOptions::new()
            .max_connections(4)
            .connect_lazy_with(options);
        SqlStore::migrate(&pool).await.unwrap();
        Self {
            pool,
            _database: database,
        }
    }

    pub(crate) async fn query(&self, sql: &str) -> Vec<String> {
        let mut connection = self.pool.acquire().await.unwrap();
        DB::strings(&mut connection, sql.to_owned()).await.unwrap()
    }

    /// Runs the statements in a file of this database, and returns the sorted rows.
    pub(crate) async fn run(&self, file: &str) -> Vec<String> {
        let folder = if DB::NAME == "SQLite" {
            "sqlite"
        } else {
            "postgres"
        };
        let mut rows = Vec::new();
        for statement in fixture::text(&format!("{folder}/{file}")).split_terminator(";\n") {
            rows.extend(self.query(statement).await);
        }
        rows.sort();
        rows
    }
}

impl<DB: Backend> RawStore for Database<DB> {
    async fn open(&self) -> Arc<dyn Store> {
        Arc::new(SqlStore::new(self.pool.clone(), "tests").await.unwrap())
    }

    async fn load(&self) {
        self.query("DELETE FROM idempotency_records").await;
        self.run("store.sql").await;
    }

    async fn dump(&self) -> Vec<String> {
        self.run("dump_store.sql").await
    }
}

pub(crate) struct Redis(RedisServer);

#[derive(Deserialize)]
struct RedisKeys {
    /// The name of the file in `entries` for each key.
    entries: BTreeMap<String, String>,
    indexes: BTreeMap<String, Vec<String>>,
}

impl Redis {
    pub(crate) fn start() -> Self {
        Self(RedisServer::start())
    }

    pub(crate) fn connect(&self) -> redis::Connection {
        let client = redis::Client::open(self.0.url()).unwrap();
        client.get_connection().unwrap()
    }

    fn replace_all(&self, entries: impl Iterator<Item = (String, Request)>) {
        self.0.cli(&["FLUSHALL"]);
        let mut redis = self.connect();
        for (key, request) in entries {
            let () = redis.set(&key, request.bytes()).unwrap();
            if !request.is_open() {
                let () = redis.expire(&key, 3600).unwrap();
            }
        }
    }
}

impl RawStore for Redis {
    async fn open(&self) -> Arc<dyn Store> {
        Arc::new(
            assuming_durable()
                .connect(&self.0.url(), "tests")
                .await
                .unwrap(),
        )
    }

    async fn load(&self) {
        let RedisKeys { entries, indexes } = fixture::json("redis.json");
        self.replace_all(
            entries
                .into_iter()
                .map(|(key, name)| (key, Request::named(&name))),
        );
        let mut redis = self.connect();
        for (index, members) in indexes {
            for member in members {
                let () = redis.zadd(&index, member, 0).unwrap();
            }
        }
    }

    async fn dump(&self) -> Vec<String> {
        let mut redis = self.connect();
        let keys: Vec<String> = redis.keys("*").unwrap();
        // A lock is released a moment after its write.
        let keys = keys.iter().filter(|key| !key.starts_with("tests:lock:"));
        let (indexes, entries): (Vec<_>, Vec<_>) = keys.partition(|key| key.ends_with(":journals"));
        let (mut lines, mut written_at) = (Vec::new(), BTreeMap::new());
        for key in entries {
            let value: String = redis.get(key).unwrap();
            let mut fields: Vec<_> = value.split(' ').collect();
            if fields[0] == "IDP1J" {
                let time: i64 = fields.remove(3).parse().unwrap();
                written_at.insert(&key[key.len() - 64..], time);
            }
            let expires = redis.ttl::<_, i64>(key).unwrap() > 0;
            lines.push(format!("{key}, expires: {expires}, {}", fields.join(" ")));
        }
        for index in indexes {
            let members: Vec<(String, i64)> = redis.zrange_withscores(index, 0, -1).unwrap();
            for (mut member, score) in members {
                if let ["due", workflow, time, id] = member.split(' ').collect::<Vec<_>>()[..] {
                    let due_in = time.parse::<i64>().unwrap() - written_at[id];
                    member = format!("due {workflow} {due_in} ({} digits) {id}", time.len());
                }
                lines.push(format!("{index} {score} {member}"));
            }
        }
        lines.sort();
        lines
    }
}

/// A `LockedStore` with its cache in Redis.
pub(crate) struct Cache(Redis);

impl Cache {
    pub(crate) fn start() -> Self {
        Self(Redis::start())
    }
}

impl RawStore for Cache {
    async fn open(&self) -> Arc<dyn Store> {
        let cache = RedisCache::connect(&self.0.0.url(), "tests").await;
        Arc::new(LockedStore::new(cache.unwrap()))
    }

    async fn load(&self) {
        let requests = Request::all()
            .into_iter()
            .filter(|request| !request.is_journal());
        self.0.replace_all(
            requests.map(|request| (format!("tests:cache:{}", request.key()), request)),
        );
    }

    async fn dump(&self) -> Vec<String> {
        self.0.dump().await
    }
}
