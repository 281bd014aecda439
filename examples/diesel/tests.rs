//! The shop and the bridge, on a real PostgreSQL server.

use std::{io::Write as _, time::Duration};

use diesel::{
    ExpressionMethods as _, IntoSql as _, QueryDsl as _, QueryableByName,
    pg::Pg,
    query_builder::QueryId,
    result::{DatabaseErrorKind, Error},
    serialize::{self, IsNull, Output, ToSql},
    sql_types::{Array, BigInt, Double, Nullable, SqlType, Text},
};
use diesel_async::{RunQueryDsl as _, SimpleAsyncConnection as _};
use diesel_orders::bridge::DieselTx;
use idempotent_runtime::{Tx, sqlx::Postgres, testing::assert_idempotent};
use idempotent_tests::{
    http::{Outcome, keyed, send},
    postgres::PostgresDatabase,
    process::{Kill, Process, arguments, is_listening},
};
use tokio::net::TcpListener;

use crate::{
    app,
    schema::{orders, stock},
};

const TEA: &str = r#"{"item":"tea"}"#;

async fn begin(database: &PostgresDatabase) -> Tx<Postgres> {
    database.pool(1).begin().await.unwrap().into()
}

async fn ordered_items(database: &PostgresDatabase) -> Vec<String> {
    let mut tx = begin(database).await;
    let items = orders::table.select(orders::item);
    items.load(&mut DieselTx::new(&mut tx)).await.unwrap()
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn duplicates_create_one_order() {
    let database = PostgresDatabase::new().await;
    let app = app(database.url()).await.unwrap();
    assert_idempotent(app.clone(), keyed("/orders", "k", TEA)).await;
    let retry = send(&app, keyed("/orders", "k", TEA)).await;
    assert_eq!(retry.text(), r#"{"id":1,"item":"tea","note":null}"#);
    assert_eq!(ordered_items(&database).await, ["tea"]);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn an_error_response_rolls_the_order_back_and_frees_the_key() {
    let database = PostgresDatabase::new().await;
    let app = app(database.url()).await.unwrap();
    let sold_out = send(&app, keyed("/orders", "k", r#"{"item":"coffee"}"#)).await;
    sold_out.assert_fresh(409);
    let created = send(&app, keyed("/orders", "k", TEA)).await;
    created.assert_fresh(201);
    assert_eq!(ordered_items(&database).await, ["tea"]);
}

#[tokio::test]
#[ignore = "another test runs this in a process of its own"]
async fn service() {
    let (url, kill): (String, Kill) = arguments();
    let app = app(&url).await.unwrap();
    kill.install();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    is_listening(listener.local_addr().unwrap());
    axum::serve(listener, app).await.unwrap();
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_killed_process_and_a_retry_leave_one_order() {
    for (at, is_committed) in [
        ("recording in the transaction", false),
        ("committing the transaction", false),
        ("committed the transaction", true),
    ] {
        let database = PostgresDatabase::new().await;
        let kill = Kill {
            at: at.to_owned(),
            after: Duration::ZERO,
        };
        let process = Process::start("tests::service", &(database.url(), kill)).await;
        let client = reqwest::Client::builder().no_proxy().build().unwrap();
        let request = client
            .post(format!("{}/orders", process.url()))
            .header("idempotency-key", "k")
            .header("content-type", "application/json");
        request.body(TEA).send().await.unwrap_err();
        process.wait_for_kill().await;

        let app = app(database.url()).await.unwrap();
        let retry = send(&app, keyed("/orders", "k", TEA)).await;
        assert_eq!(retry.outcome(), Outcome::new(201, is_committed), "{at}");
        assert_eq!(ordered_items(&database).await, ["tea"], "{at}");
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_violation_in_a_savepoint_names_its_constraint_and_spares_the_transaction() {
    let database = PostgresDatabase::new().await;
    let mut tx = begin(&database).await;
    let db = &mut DieselTx::new(&mut tx);
    db.batch_execute(include_str!("schema.sql")).await.unwrap();
    let insert = |item: &'static str| {
        diesel::insert_into(stock::table).values((stock::item.eq(item), stock::quantity.eq(1)))
    };

    let mut savepoint = tx.savepoint().await.unwrap();
    let inserted = insert("tea")
        .execute(&mut DieselTx::new(&mut savepoint))
        .await;
    let Err(Error::DatabaseError(DatabaseErrorKind::UniqueViolation, error)) = inserted else {
        panic!("{inserted:?}");
    };
    assert_eq!(error.constraint_name(), Some("stock_pkey"));
    savepoint.rollback().await.unwrap();
    let db = &mut DieselTx::new(&mut tx);
    assert_eq!(insert("milk").execute(db).await, Ok(1));
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn the_same_sql_works_with_parameters_of_different_types() {
    let database = PostgresDatabase::new().await;
    let mut tx = begin(&database).await;
    let db = &mut DieselTx::new(&mut tx);
    let integers = diesel::select(2.into_sql::<BigInt>().lt(1));
    assert_eq!(integers.get_result(db).await, Ok(false));
    // As integers, the bits of these numbers have the opposite order.
    let floats = diesel::select((-2.0).into_sql::<Double>().lt(-1.0));
    assert_eq!(floats.get_result(db).await, Ok(true));
}

#[derive(SqlType, QueryId)]
#[diesel(postgres_type(name = "size"))]
struct SizeType;

#[derive(Debug)]
struct Large;

impl ToSql<SizeType, Pg> for Large {
    fn to_sql<'b>(&'b self, output: &mut Output<'b, '_, Pg>) -> serialize::Result {
        output.write_all(b"large")?;
        Ok(IsNull::No)
    }
}

#[derive(QueryableByName)]
struct Cup {
    #[diesel(sql_type = Text)]
    size: String,
    #[diesel(sql_type = Nullable<Text>)]
    label: Option<String>,
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn null_enums_and_arrays_of_enums_can_be_parameters() {
    let database = PostgresDatabase::new().await;
    let mut tx = begin(&database).await;
    let db = &mut DieselTx::new(&mut tx);
    let schema = "CREATE TYPE size AS ENUM ('large'); CREATE TABLE cups (label text, size size)";
    db.batch_execute(schema).await.unwrap();
    let insert = diesel::sql_query("INSERT INTO cups VALUES ($1, $2) RETURNING *")
        .bind::<Nullable<Text>, _>(None::<&str>)
        .bind::<SizeType, _>(Large);
    let cup: Cup = insert.get_result(db).await.unwrap();
    assert_eq!((cup.size.as_str(), cup.label), ("large", None));

    let delete = diesel::sql_query("DELETE FROM cups WHERE size = ANY ($1)")
        .bind::<Array<SizeType>, _>(vec![Large]);
    assert_eq!(delete.execute(db).await, Ok(1));
}
