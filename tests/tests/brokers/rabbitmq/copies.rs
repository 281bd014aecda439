//! RabbitMQ rejects the copy of a failed message, or the login that this copy needs.

use std::time::Duration;

use idempotent_tests::{background::Reports, http::until, rabbitmq::RabbitServer};
use tokio::time::{Instant, sleep};

use super::TestExchange;
use crate::{
    broker::{Broker as _, Running, proxied},
    payments::{Payments, paid, settings},
};

fn fails_once(item: &str) -> String {
    format!(r#"{{"item": "{item}", "fails": 1}}"#)
}

fn set_password(server: &RabbitServer, user: &str, password: &str) {
    server.evaluate(&format!(
        r#"rabbit_auth_backend_internal:change_password(<<"{user}">>, <<"{password}">>, <<"test">>)."#
    ));
}

#[tokio::test]
async fn a_rejected_copy_is_reported_and_its_message_is_retried_after_the_cure() {
    Reports::of(async |reports| {
        let server = RabbitServer::start();
        // Version 4 reads the limit from the second place.
        let set_limit = |bytes: u32| {
            server.evaluate(&format!(
                "application:set_env(rabbit, max_message_size, {bytes}), \
                 persistent_term:put(max_message_size, {bytes})."
            ));
        };
        let (mut exchange, payments) =
            (TestExchange::at(&server.url()).await, Payments::new().await);
        let consumer = || payments.consumer("billing", settings(2));
        exchange.create_queues("billing", consumer().await).await;
        exchange
            .publish("large", &(" ".repeat(5000) + &fails_once("large")))
            .await;
        exchange.publish("small", &fails_once("small")).await;
        set_limit(1000);

        let began = Instant::now();
        let running = Running::start(exchange.source("billing"), consumer().await);
        payments.until_handled(1).await;
        until(|| reports.errors("consumer") >= Some(5)).await;
        assert!(
            began.elapsed() >= Duration::from_millis(3750),
            "the backoff does not grow"
        );
        assert!(
            reports
                .warnings("consumer")
                .concat()
                .contains("larger than")
        );

        set_limit(10_000);
        payments.until_handled(2).await;
        running.end().await;
        assert_eq!(exchange.len("billing.dead").await, Some(0));
    })
    .await;
}

#[tokio::test]
async fn failed_messages_are_retried_after_the_password_has_changed() {
    let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
    let server = exchange.server.clone().unwrap();
    let url = server.url_with_permissions("rotated", [".*"; 3]);
    let consumer = payments.consumer("billing", settings(4)).await;
    let running = Running::start(exchange.source_at(&url, "billing"), consumer);
    exchange.until_consumed("billing").await;
    set_password(&server, "rotated", "new");
    for number in 0..13 {
        let id = number.to_string();
        let body = if number < 8 {
            fails_once(&id)
        } else {
            paid(&id)
        };
        exchange.publish(&id, &body).await;
    }
    payments.until_handled(13).await;
    running.end().await;
}

#[tokio::test]
async fn failed_messages_share_one_backoff_after_a_refused_login() {
    Reports::of(async |reports| {
        let (mut exchange, payments) = (TestExchange::new().await, Payments::new().await);
        let server = exchange.server.clone().unwrap();
        let (proxy, url) = proxied(&server.url_with_permissions("refused", [".*"; 3]));
        let consumer = payments.consumer("billing", settings(8)).await;
        let running = Running::start(exchange.source_at(&url, "billing"), consumer);
        exchange.until_consumed("billing").await;
        set_password(&server, "refused", "new");
        // Closes the connection for copies, which has no channel yet.
        server.evaluate(
            r#"[exit(P, kill) || P <- rabbit_networking:connections(),
                (catch rabbit_reader:info(P, [user, channels])) =:= [{user, <<"refused">>}, {channels, 0}]]."#,
        );

        let (began, before) = (Instant::now(), proxy.connections());
        for id in (0..8).map(|number| number.to_string()) {
            exchange.publish(&id, &fails_once(&id)).await;
        }
        until(|| reports.warnings("consumer").concat().contains("ACCESS_REFUSED")).await;
        sleep(Duration::from_secs(2)).await;
        let logins = (proxy.connections() - before) as u64;
        assert!(logins <= 1 + began.elapsed().as_secs() / 5, "{logins}");

        set_password(&server, "refused", "refused");
        payments.until_handled(8).await;
        running.end().await;
    })
    .await;
}
