//! The program of the guide, with two consumers and a relay, in a process of its own.

use axum::{Router, extract::State, routing::post};
use idempotent_runtime::BoxError;
use idempotent_runtime::messages::{Consumer, Outbox, RabbitMq, RabbitPublisher, Relay};
use idempotent_tests::{
    process::{Process, arguments, is_listening},
    sqlite::SqliteFile,
};
use sqlx::{Sqlite, SqlitePool};
use tokio::{
    net::TcpListener,
    signal::unix::{SignalKind, signal},
};
use tokio_util::sync::CancellationToken;

use super::exchange::new_virtual_host;
use crate::{
    broker::proxied,
    payments::{Paid, Payments, settings},
};

/// `url` comes from your configuration, such as `amqp://guest:guest@127.0.0.1:5672`.
/// `serve` is your server with its graceful shutdown, followed by `runtime.drain(..)`.
async fn run(
    url: &str,
    outbox: &Outbox<Sqlite>,
    billing: Consumer<Sqlite>,
    mail: Consumer<Sqlite>,
    serve: impl Future<Output = Result<(), BoxError>>,
) -> Result<(), BoxError> {
    // From these calls of `run` on, the relay waits until both queues are bound.
    let stop_consumers = CancellationToken::new();
    let billing = RabbitMq::new(url, "billing")?.run(billing, stop_consumers.cancelled());
    let mail = RabbitMq::new(url, "mail")?.run(mail, stop_consumers.cancelled());
    let consumers = async { Ok(tokio::try_join!(billing, mail)?) };

    let relay = Relay::new(outbox, RabbitPublisher::new(url)?);
    let service = async {
        // The server stops first, then the relay, and then the consumers.
        let mut served = Ok(());
        relay.run(async { served = serve.await }).await;
        stop_consumers.cancel();
        served
    };

    // A consumer reconnects after an outage, and fails only if its set-up is wrong. Then the
    // program must end at once, or the relay would publish events that this consumer misses.
    tokio::try_join!(service, consumers)?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "another test runs it in a process of its own"]
async fn serve_until_sigterm() {
    let (url, database): (String, String) = arguments();
    let payments = Payments::in_file(SqlitePool::connect(&database).await.unwrap()).await;
    let outbox = payments.outbox().await;
    let pool = payments.pool.clone();
    let pay = async move |State(outbox): State<Outbox<Sqlite>>| {
        let mut tx = pool.begin().await.unwrap();
        outbox.publish(&mut tx, &Paid::default()).await.unwrap();
        tx.commit().await.unwrap();
    };
    let app = Router::new().route("/", post(pay));
    let serve = async {
        let mut terminate = signal(SignalKind::terminate())?;
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        is_listening(listener.local_addr()?);
        let server = axum::serve(listener, app.with_state(outbox.clone()));
        let shutdown = async move { terminate.recv().await.unwrap() };
        Ok(server.with_graceful_shutdown(shutdown).await?)
    };
    let billing = payments.consumer("billing", settings(1)).await;
    let mail = payments.consumer("mail", settings(1)).await;
    let running = run(&url, &outbox, billing, mail, serve);
    Box::pin(running).await.unwrap();
}

#[tokio::test]
async fn the_program_serves_and_stops_while_the_broker_is_down_and_loses_no_event() {
    let (proxy, url) = proxied(&new_virtual_host().await);
    proxy.cut();
    let file = SqliteFile::new();
    let payments = Payments::in_file(file.pool()).await;
    let start_and_pay = async || {
        let arguments = (&url, file.url());
        let program = Process::start("rabbitmq::guide::serve_until_sigterm", &arguments).await;
        for _ in 0..10 {
            let response = reqwest::Client::new().post(program.url()).send().await;
            assert_eq!(response.unwrap().status(), 200);
        }
        program
    };
    start_and_pay().await.terminate().await;

    let program = start_and_pay().await;
    proxy.pass();
    payments.until_handled(2 * 20).await;
    program.terminate().await;
}
