//! A transaction that has the role of a tenant.

use idempotent_runtime::{PreparedRecord, testing::assert_atomic};
use idempotent_tests::http::keyed;
use sqlx08::{self as sqlx, PgConnection, PgPool};

use crate::shop::{Attempt, Outcome, Shop, created};

/// At the commit, the entries that the current role can see must not add up to less than zero.
const LEDGER: &str = "
    CREATE TABLE entries (tenant text DEFAULT current_user, cents bigint);
    ALTER TABLE entries ENABLE ROW LEVEL SECURITY;
    CREATE POLICY own ON entries USING (tenant = current_user);
    GRANT SELECT, INSERT ON entries TO PUBLIC;
    CREATE FUNCTION check_balance() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        IF (SELECT sum(cents) FROM entries) < 0 THEN RAISE 'overdrawn'; END IF;
        RETURN NULL;
    END $$;
    CREATE CONSTRAINT TRIGGER balance AFTER INSERT ON entries INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION check_balance();
    INSERT INTO entries VALUES ('another tenant', 1000)";

async fn record_as_service(
    tx: &mut PgConnection,
    record: &PreparedRecord,
    tenant_role: &str,
) -> sqlx::Result<()> {
    // `none` is the role with which the connection has logged in.
    set_role(tx, "none").await?;
    sqlx::query(record.sql())
        .bind(record.value())
        .execute(&mut *tx)
        .await?;
    // The commit runs the deferred triggers, and they must see only the rows of this tenant.
    set_role(tx, tenant_role).await
}

async fn set_role(tx: &mut PgConnection, role: &str) -> sqlx::Result<()> {
    let set_local_role = sqlx::query("SELECT set_config('role', $1, true)");
    set_local_role.bind(role).execute(tx).await?;
    Ok(())
}

async fn book(attempt: Attempt, pool: PgPool, role: String) -> Outcome {
    let mut tx = pool.begin().await?;
    set_role(&mut tx, &role).await?;
    let insert = sqlx::query("INSERT INTO entries (cents) VALUES ($1::bigint)");
    insert.bind(&attempt.item).execute(&mut *tx).await?;
    let record = attempt.context.prepare_record(created(1))?;
    record_as_service(&mut tx, &record, &role).await?;
    tx.commit().await?;
    Ok(record)
}

#[tokio::test]
async fn a_deferred_check_sees_only_the_rows_of_the_tenant() {
    let shop = Shop::new().await;
    shop.execute(LEDGER).await;
    let role = shop.database.create_role("").await;
    let pool = PgPool::connect_lazy(shop.database.url()).unwrap();
    let replica = shop.replica(move |attempt| book(attempt, pool.clone(), role.clone()));
    let replica = replica.await;

    let deposit = keyed("/", "deposit", "10");
    assert_atomic(shop.database.url(), replica.app.clone(), deposit).await;
    let withdrawal = replica.send("withdrawal", "-500").await.text();
    assert!(withdrawal.contains("overdrawn"), "{withdrawal}");
    replica.send("withdrawal", "-10").await.assert_fresh(201);
}
