//! Models commit with the record of a request or a message.

use std::time::Duration;

use axum::{Extension, extract::State, http::StatusCode, routing::post};
use futures_util::future::join_all;
use idempotent_runtime::{
    Tx, idempotent,
    messages::{Consumer, Delivery, Inbox, Message, MessageBusSettings, Outbox},
};
use idempotent_tests::{
    http::{
        Outcome::{self, Fresh},
        Runs, until,
    },
    process::{Kill, Process, arguments, is_listening},
};
use sea_orm::{DatabaseConnection, EntityTrait as _};
use tokio::net::TcpListener;

use super::{Db, MODULE, Placed, Shop, fail_first, request, service};
use crate::entity::{insert, line, order};

#[idempotent(transaction)]
async fn place(State(outbox): State<Outbox<Db>>, mut tx: Tx<Db>, item: String) -> StatusCode {
    let status = if item == "sold out" {
        StatusCode::GONE
    } else {
        StatusCode::CREATED
    };
    let db = tx.sea_orm();
    let line = line::ActiveModel::builder().set_quantity(2);
    let order = order::ActiveModel::builder().set_item(&item).add_line(line);
    order.save(&db).await.unwrap();
    outbox.publish(&mut tx, &Placed { item }).await.unwrap();
    status
}

#[tokio::test]
async fn duplicates_on_two_replicas_write_once() {
    let shop = Shop::new().await;
    let replicas = join_all((0..2).map(|_| service(&shop.url, post(place)))).await;
    let duplicates = replicas.iter().cycle().take(20);
    let replies = join_all(duplicates.map(|app| request(app, "tea"))).await;
    let runs = replies.iter().filter(|reply| reply.outcome() == Fresh(201));
    assert_eq!(runs.count(), 1);
    for app in &replicas {
        request(app, "tea").await.assert_replayed(201);
    }
    shop.assert_rows(1).await;
}

#[tokio::test]
async fn an_error_response_rolls_back_models_and_events() {
    let shop = Shop::new().await;
    let app = service(&shop.url, post(place)).await;
    for _ in 0..2 {
        request(&app, "sold out").await.assert_fresh(410);
        shop.assert_rows(0).await;
    }
}

#[tokio::test]
async fn the_retry_after_a_kill_leaves_one_order() {
    for (at, is_committed) in [
        ("recording in the transaction", false),
        ("committing the transaction", false),
        ("committed the transaction", true),
    ] {
        let shop = Shop::new().await;
        let kill = Kill {
            at: at.to_owned(),
            after: Duration::ZERO,
        };
        let test = format!("{MODULE}::shared::writes::serve_until_killed");
        let process = Process::start(&test, &(&shop.url, kill)).await;
        let client = reqwest::Client::builder().no_proxy().build().unwrap();
        let first = client
            .post(process.url())
            .header("idempotency-key", "\"k\"")
            .header("content-type", "application/json");
        first.body("tea").send().await.unwrap_err();
        process.wait_for_kill().await;
        shop.assert_rows(is_committed.into()).await;

        let app = service(&shop.url, post(place)).await;
        assert_eq!(
            request(&app, "tea").await.outcome(),
            Outcome::new(201, is_committed)
        );
        shop.assert_rows(1).await;
    }
}

#[tokio::test]
#[ignore = "another test starts it in a process of its own"]
async fn serve_until_killed() {
    let (url, kill): (String, Kill) = arguments();
    kill.install();
    let app = service(&url, post(place)).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    is_listening(listener.local_addr().unwrap());
    axum::serve(listener, app).await.unwrap();
}

#[tokio::test]
async fn a_consumer_rolls_back_a_failure_and_skips_a_duplicate() {
    let shop = Shop::new().await;
    Inbox::migrate(shop.store.pool()).await.unwrap();
    let inbox = Inbox::new(shop.store.pool().clone(), "copy").await.unwrap();
    let runs = Runs::default();
    let consumer = Consumer::new(inbox, MessageBusSettings::default()).unwrap();
    let consumer = consumer.on(move |placed: Delivery<Placed>, mut tx| {
        let runs = runs.clone();
        async move {
            insert(&tx.sea_orm(), &placed.item).await?;
            Ok(fail_first(&runs)?)
        }
    });
    let message = Message::from_event(&Placed { item: "tea".into() }).unwrap();
    consumer.deliver(&message).await.unwrap_err();
    for _ in 0..2 {
        consumer.deliver(&message).await.unwrap();
        assert_eq!(shop.items().await, ["tea"]);
    }
}

#[tokio::test]
async fn a_hook_finds_the_committed_model() {
    #[idempotent(transaction)]
    async fn create(Extension((db, found)): Extension<(DatabaseConnection, Runs)>, mut tx: Tx<Db>) {
        let id = insert(&tx.sea_orm(), "tea").await.unwrap();
        tx.after_commit(async move {
            order::Entity::find_by_id(id)
                .one(&db)
                .await
                .unwrap()
                .unwrap();
            let _ = found.add();
        });
    }
    let (shop, found) = (Shop::new().await, Runs::default());
    let db = DatabaseConnection::from(shop.store.pool().clone());
    let app = service(&shop.url, post(create)).await;
    let app = app.layer(Extension((db, found.clone())));
    request(&app, "").await.assert_fresh(200);
    until(|| found.count() == 1).await;
}
