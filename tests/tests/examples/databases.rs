//! The fixture `orders` with a database: its process is killed and started again.

use idempotent_tests::{
    example::{Orders, is_replay, run},
    postgres::PostgresDatabase,
    sqlite::SqliteFile,
};
use reqwest::StatusCode;
use rustix::process::Signal;
use serde_json::json;
use tokio::task::JoinSet;

/// Makes a test of each function for each database.
macro_rules! on_both {
    ($($test:ident)*) => {
        mod postgres {
            $(
                #[tokio::test]
                async fn $test() {
                    let database = super::PostgresDatabase::new().await;
                    super::$test(database.url()).await;
                }
            )*
        }
        mod sqlite {
            $(
                #[tokio::test]
                async fn $test() {
                    let file = super::SqliteFile::new();
                    super::$test(&file.url()).await;
                }
            )*
        }
    };
}

on_both! {
    a_response_is_replayed_after_a_crash
    an_order_that_a_crash_interrupts_is_created_once_by_the_retry
    replicas_with_one_database_create_one_order
}

async fn a_response_is_replayed_after_a_crash(store: &str) {
    let order = json!({ "item": "tea", "quantity": 2 });
    let mut responses = Vec::new();
    for replay in [false, true] {
        let mut service = Orders::with(&["--store", store]);
        let response = service
            .post("/orders", "k")
            .json(&order)
            .send()
            .await
            .unwrap();
        assert_eq!(response.status(), StatusCode::CREATED);
        assert_eq!(is_replay(&response), replay);
        let location = response.headers()["location"].to_str().unwrap().to_owned();
        let located = service.get(&location).await;
        assert_eq!(service.get("/orders").await, format!("[{located}]"));
        responses.push((location, response.text().await.unwrap(), located));

        let cancel = service.post("/orders/1/cancel", "c").send().await.unwrap();
        assert_eq!(cancel.status(), StatusCode::NO_CONTENT);
        assert_eq!(is_replay(&cancel), replay);
        assert_eq!(service.rows("/orders").await[0]["cancelled"], true);
        service.signal(Signal::KILL);
        service.ended();
    }
    assert_eq!(responses[0].0, responses[1].0);
    assert_eq!(responses[0].1, responses[1].1);
}

async fn an_order_that_a_crash_interrupts_is_created_once_by_the_retry(store: &str) {
    let order = json!({ "item": "tea", "quantity": 2, "delay_ms": 1500 });
    let mut service = Orders::with(&["--store", store]);
    tokio::select! {
        response = service.post("/orders", "k").json(&order).send() => panic!("{response:?}"),
        () = service.until_in_flight(1) => {}
    }
    service.signal(Signal::KILL);
    service.ended();

    // A lease would delay the retry for 30 seconds, but the transaction has ended with its
    // connection.
    let service = Orders::with(&["--store", store]);
    assert_eq!(service.get("/orders").await, "[]");
    for replay in [false, true] {
        let response = service
            .post("/orders", "k")
            .json(&order)
            .send()
            .await
            .unwrap();
        assert_eq!(response.status(), StatusCode::CREATED);
        assert_eq!(is_replay(&response), replay);
    }
    assert_eq!(service.rows("/orders").await.len(), 1);
}

async fn replicas_with_one_database_create_one_order(store: &str) {
    let args = ["--store", store];
    let replicas = [Orders::with(&args), Orders::with(&args)];
    let order = json!({ "item": "tea", "quantity": 2, "delay_ms": 100 });
    let mut sent = JoinSet::new();
    for replica in replicas.iter().cycle().take(50) {
        sent.spawn(replica.post("/orders", "k").json(&order).send());
    }
    let mut runs = 0;
    for response in sent.join_all().await {
        let response = response.unwrap();
        assert_eq!(response.status(), StatusCode::CREATED);
        runs += usize::from(!is_replay(&response));
    }
    assert_eq!(runs, 1);
    assert_eq!(replicas[0].rows("/orders").await.len(), 1);
    let missing = replicas[1].post("/orders/9/cancel", "c").send().await;
    assert_eq!(missing.unwrap().status(), StatusCode::NOT_FOUND);
}

#[test]
fn a_database_that_cannot_be_opened_is_explained() {
    for store in ["sqlite:///nowhere/orders.db", "postgres://127.0.0.1:1/shop"] {
        let output = run("orders", &["--store", store]);
        let text = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{text}");
        assert!(text.contains("the database cannot be opened: "), "{text}");
    }
}
