//! Runs that code in a process of its own, and sends it a signal.

use std::time::Duration;

use axum::{Extension, Router, routing::post};
use idempotent_runtime::{Caller, IdempotencyRuntime, idempotent};
use idempotent_tests::{
    free_port,
    process::{Process, arguments, is_listening},
};
use reqwest::Client;
use rustix::process::Signal;
use tokio::{net::TcpListener, time::sleep};

use super::run;

#[idempotent]
async fn order() {}

#[tokio::test]
#[ignore = "another test runs it in a process of its own"]
async fn serve_two_ports() {
    let [public, internal]: [u16; 2] = arguments();
    let public = TcpListener::bind(("127.0.0.1", public)).await.unwrap();
    let internal = TcpListener::bind(("127.0.0.1", internal)).await.unwrap();
    let runtime = IdempotencyRuntime::in_memory(Caller::shared());
    let app = Router::new().route("/", post(order));
    let app = app.layer(Extension(runtime.clone()));
    is_listening(public.local_addr().unwrap());
    run(runtime, app, [public, internal]).await.unwrap();
}

#[tokio::test]
async fn both_ports_accept_new_keys_until_the_delay_has_ended() {
    let ports = [free_port(), free_port()];
    let assert_served = async |key: &str| {
        for port in ports {
            let request = Client::new().post(format!("http://127.0.0.1:{port}/"));
            let request = request.header("Idempotency-Key", format!("{key}-{port}"));
            assert_eq!(request.send().await.unwrap().status(), 200);
        }
    };
    let service = Process::start("shutdown::tests::serve_two_ports", &ports).await;
    assert_served("before").await;
    service.signal(Signal::TERM);
    // Without the delay, `serve` would reject new keys after a second.
    sleep(Duration::from_millis(1500)).await;
    assert_served("after").await;
    service.wait_for_exit().await;
}
