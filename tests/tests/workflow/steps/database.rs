//! A database with the journals and a table `events`, behind a pool of two connections.

use std::any::Any;

use idempotent_runtime::{Tx, store::SqlStore};
use idempotent_tests::{database::Backend, shop::Shop, stored_form::StoredForm};
use sqlx::{Pool, pool::PoolOptions};

pub(crate) struct Database<DB: Backend> {
    pub(crate) pool: Pool<DB>,
    pub(crate) store: SqlStore<DB>,
    pub(crate) form: StoredForm,
    _server: Box<dyn Any>,
}

impl<DB: Backend> Database<DB> {
    pub(crate) async fn new() -> Self {
        Self::with_form(StoredForm::Plaintext).await
    }

    pub(crate) async fn with_form(form: StoredForm) -> Self {
        let (options, server) = DB::start().await;
        let pool = PoolOptions::new()
            .max_connections(2)
            .connect_lazy_with(options);
        SqlStore::migrate(&pool).await.unwrap();
        let store = SqlStore::new(pool.clone(), "shop").await.unwrap();
        let database = Self {
            pool,
            store,
            form,
            _server: server,
        };
        database
            .query("CREATE TABLE events (name TEXT NOT NULL)")
            .await;
        database
    }

    /// The runtimes of this shop get the store as an `Arc<dyn Store>`.
    pub(crate) fn shop(&self) -> Shop {
        Shop::on(self.store.clone()).with_form(self.form)
    }

    /// The committed events, sorted by name.
    pub(crate) async fn events(&self) -> String {
        self.query("SELECT name FROM events ORDER BY name")
            .await
            .join(", ")
    }

    pub(crate) async fn query(&self, sql: &str) -> Vec<String> {
        let mut connection = self.pool.acquire().await.unwrap();
        DB::strings(&mut connection, sql.into()).await.unwrap()
    }
}

pub(crate) async fn insert_event<DB: Backend>(tx: &mut Tx<DB>, name: &str) -> sqlx::Result<()> {
    DB::strings(tx, format!("INSERT INTO events VALUES ('{name}')"))
        .await
        .map(drop)
}
