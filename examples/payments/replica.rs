//! One process of the shop. All replicas share a database.

use std::path::Path;

use idempotent_runtime::{
    BoxError, Caller, IdempotencyRuntime, Settings, SqliteStore, messages::Outbox,
};
use sqlx::{
    Sqlite, SqlitePool,
    sqlite::{SqliteConnectOptions, SqliteJournalMode},
};

use crate::{
    checkout::{Checkout, Shop},
    services::Services,
};

pub(crate) struct Replica {
    pub(crate) pool: SqlitePool,
    pub(crate) runtime: IdempotencyRuntime,
    pub(crate) outbox: Outbox<Sqlite>,
}

impl Replica {
    pub(crate) async fn start(
        database: &Path,
        services_url: &str,
        settings: Settings,
    ) -> Result<Self, BoxError> {
        let options = SqliteConnectOptions::new()
            .filename(database)
            .create_if_missing(true)
            .journal_mode(SqliteJournalMode::Wal);
        let pool = SqlitePool::connect_with(options).await?;
        sqlx::raw_sql(include_str!("schema.sql"))
            .execute(&pool)
            .await?;
        SqliteStore::migrate(&pool).await?;
        Outbox::migrate(&pool).await?;

        let outbox = Outbox::new(pool.clone(), "payments").await?;
        let shop = Shop {
            services: Services::new(services_url.to_owned())?,
            outbox: outbox.clone(),
        };
        let runtime = IdempotencyRuntime::builder(Caller::subject())
            .settings(settings)
            // `steps.transaction` needs the journals in the same database as the orders.
            .store(SqliteStore::new(pool.clone(), "payments").await?)
            // With a workflow, the runtime starts its worker.
            .workflow::<Checkout>(shop)
            .build()?;
        Ok(Self {
            pool,
            runtime,
            outbox,
        })
    }
}
