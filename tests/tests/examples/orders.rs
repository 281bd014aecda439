//! The fixture `orders`: requests over HTTP, the command line, and signals.

use std::{collections::HashSet, fs, net::TcpListener, process::Command, time::Duration};

use idempotent_tests::{
    example::{Orders, is_replay, run, workspace},
    http::{
        Outcome::{self, Fresh, Replayed},
        until,
    },
};
use reqwest::StatusCode;
use rustix::process::Signal;
use serde_json::json;
use tokio::{task::JoinSet, time::sleep};

/// A new user begins with a program like `hello` or `orders`, so these must build quickly.
#[test]
fn the_first_build_has_at_most_120_crates() {
    let output = Command::new(env!("CARGO"))
        .args([
            "tree",
            "--package",
            "hello",
            "--package",
            "orders",
            "--edges",
            "normal,build,dev",
            "--prefix",
            "none",
        ])
        .current_dir(workspace())
        .output()
        .unwrap();
    let printed = String::from_utf8(output.stdout).unwrap();
    let crates = printed.lines().map(|line| line.trim_end_matches(" (*)"));
    let crates = crates.filter(|line| !line.starts_with("hello ") && !line.starts_with("orders "));
    let crates: HashSet<_> = crates.filter(|line| !line.is_empty()).collect();
    assert!((60..=120).contains(&crates.len()), "{crates:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_hundred_duplicates_make_one_order_for_each_of_fifty_keys() {
    let service = Orders::start();
    for round in 1..=50 {
        let mut sent = JoinSet::new();
        for _ in 0..200 {
            let order = json!({ "item": "tea", "quantity": round, "delay_ms": 5 });
            let request = service
                .post("/orders", &format!("key {round}"))
                .json(&order);
            sent.spawn(async move {
                let response = request.send().await.unwrap();
                assert_eq!(response.status(), StatusCode::CREATED);
                let replay = is_replay(&response);
                (replay, response.bytes().await.unwrap())
            });
        }
        let responses = sent.join_all().await;
        let first: Vec<_> = responses.iter().filter(|(replay, _)| !replay).collect();
        assert_eq!(first.len(), 1, "runs of round {round}");
        let expected = format!(r#"{{"id":{round},"item":"tea","quantity":{round}}}"#);
        for (_, body) in &responses {
            assert_eq!(body, expected.as_bytes());
        }
        assert_eq!(service.rows("/orders").await.len(), round);
    }
    assert_eq!(service.metric("idempotency_executed").await, 50);
    assert_eq!(service.metric("idempotency_replayed").await, 50 * 199);
}

#[tokio::test]
async fn a_replay_is_the_first_response_with_the_replay_header() {
    let service = Orders::start();
    let send = || {
        let order = json!({ "item": "tea", "quantity": 2 });
        service.post("/orders", "k").json(&order).send()
    };
    let first = send().await.unwrap();
    let again = send().await.unwrap();
    for (response, replay) in [(first, None), (again, Some("true"))] {
        let header = |name: &str| {
            response
                .headers()
                .get(name)
                .map(|value| value.to_str().unwrap().to_owned())
        };
        assert_eq!(response.status(), StatusCode::CREATED);
        assert_eq!(header("location").as_deref(), Some("/orders/1"));
        assert_eq!(header("x-idempotent-replay").as_deref(), replay);
    }
    let located: serde_json::Value = serde_json::from_str(&service.get("/orders/1").await).unwrap();
    assert_eq!(service.rows("/orders").await, [located]);
}

#[tokio::test]
async fn callers_with_the_same_key_get_different_orders() {
    let service = Orders::start();
    for authorization in [Some("Bearer alice"), Some("Bearer bob"), None] {
        let order = json!({ "item": "tea", "quantity": 2 });
        let mut request = service.post("/orders", "k").json(&order);
        if let Some(authorization) = authorization {
            request = request.header("Authorization", authorization);
        }
        let response = request.send().await.unwrap();
        assert_eq!(response.status(), StatusCode::CREATED);
        assert!(!is_replay(&response), "{authorization:?}");
    }
    let rows = service.rows("/orders").await;
    let found: Vec<_> = rows
        .iter()
        .map(|row| (&row["id"], &row["caller"]))
        .collect();
    let expected = json!([[1, "alice"], [2, "bob"], [3, "127.0.0.1"]]);
    assert_eq!(json!(found), expected);

    let request = service
        .post("/orders", "k")
        .header("Authorization", "Basic x");
    let rejected = request.json(&json!({})).send().await.unwrap();
    assert_eq!(rejected.status(), StatusCode::UNAUTHORIZED);
}

#[tokio::test]
async fn a_retry_after_a_failed_run_runs_again() {
    let service = Orders::start();
    let mut responses = Vec::new();
    for _ in 0..4 {
        let order = json!({ "item": "tea", "quantity": 2, "fail_times": 2 });
        let response = service
            .post("/orders", "k")
            .json(&order)
            .send()
            .await
            .unwrap();
        responses.push(Outcome::new(
            response.status().as_u16(),
            is_replay(&response),
        ));
    }
    assert_eq!(
        responses,
        [Fresh(503), Fresh(503), Fresh(201), Replayed(201)]
    );
    assert_eq!(service.rows("/orders").await.len(), 1);
}

#[tokio::test]
async fn a_client_that_disconnects_gets_the_response_when_it_retries() {
    let service = Orders::start();
    let order = json!({ "item": "tea", "quantity": 2, "delay_ms": 1000 });
    let send = || service.post("/orders", "k").json(&order).send();
    tokio::select! {
        response = send() => panic!("the handler has ended too early: {response:?}"),
        () = service.until_in_flight(1) => {}
    }
    assert_eq!(
        service.rows("/orders").await.len(),
        0,
        "the handler has ended"
    );
    let again = send().await.unwrap();
    assert_eq!(again.status(), StatusCode::CREATED);
    assert!(is_replay(&again));
    assert_eq!(service.rows("/orders").await.len(), 1);
}

#[tokio::test]
async fn a_cancellation_is_replayed_only_for_its_path() {
    let service = Orders::start();
    for key in ["1", "2"] {
        let order = json!({ "item": "tea", "quantity": 2 });
        service
            .post("/orders", key)
            .json(&order)
            .send()
            .await
            .unwrap();
    }
    let cancel = |id: u32| service.post(&format!("/orders/{id}/cancel"), "k").send();
    for replay in [false, true] {
        let response = cancel(1).await.unwrap();
        assert_eq!(response.status(), StatusCode::NO_CONTENT);
        assert_eq!(is_replay(&response), replay);
        assert_eq!(response.bytes().await.unwrap(), "");
    }
    let other = cancel(2).await.unwrap();
    assert_eq!(other.status(), StatusCode::UNPROCESSABLE_ENTITY);
    let missing = service
        .post("/orders/9/cancel", "other")
        .send()
        .await
        .unwrap();
    assert_eq!(missing.status(), StatusCode::NOT_FOUND);
    let cancelled = service
        .rows("/orders")
        .await
        .iter()
        .map(|row| row["cancelled"] == true)
        .collect::<Vec<_>>();
    assert_eq!(cancelled, [true, false]);
}

#[tokio::test]
async fn one_generic_handler_serves_two_resources_with_the_same_key() {
    let service = Orders::start();
    let refund = json!({ "order_id": 7, "amount": 250 });
    let customer = json!({ "name": "Ada" });
    for replay in [false, true] {
        for (path, body, expected) in [
            (
                "/refunds",
                &refund,
                json!({ "id": 1, "order_id": 7, "amount": 250 }),
            ),
            ("/customers", &customer, json!({ "id": 1, "name": "Ada" })),
        ] {
            let response = service.post(path, "k").json(body).send().await.unwrap();
            assert_eq!(response.status(), StatusCode::CREATED, "{path}");
            assert_eq!(response.headers()["location"], format!("{path}/1"));
            assert_eq!(is_replay(&response), replay, "{path}");
            let created: serde_json::Value = response.json().await.unwrap();
            assert_eq!(created, expected);
        }
    }
    for path in ["/refunds", "/customers"] {
        assert_eq!(service.rows(path).await.len(), 1, "{path}");
    }
}

#[tokio::test]
async fn an_invalid_order_does_not_use_its_key() {
    let service = Orders::start();
    for (order, complaint) in [
        (
            json!({ "item": "tea", "quantity": 1, "colour": "red" }),
            "unknown field `colour`",
        ),
        (
            json!({ "item": "tea", "quantity": 0 }),
            "quantity: invalid value: integer `0`, expected a number from 1 to 1000",
        ),
        (json!({ "item": "tea", "quantity": 1001 }), "from 1 to 1000"),
        (
            json!({ "item": "tea", "quantity": 1, "delay_ms": 60_001 }),
            "from 0 to 60000",
        ),
        (json!({ "item": 1, "quantity": 1 }), "item: invalid type"),
        (json!({ "quantity": 1 }), "missing field `item`"),
    ] {
        let response = service
            .post("/orders", "k")
            .json(&order)
            .send()
            .await
            .unwrap();
        assert_eq!(
            response.status(),
            StatusCode::UNPROCESSABLE_ENTITY,
            "{order}"
        );
        let text = response.text().await.unwrap();
        assert!(text.contains(complaint), "{order}: {text}");
    }
    let order = json!({ "item": "tea", "quantity": 1 });
    let response = service
        .post("/orders", "k")
        .json(&order)
        .send()
        .await
        .unwrap();
    assert_eq!(response.status(), StatusCode::CREATED);
}

#[tokio::test]
async fn metrics_count_runs_replays_and_conflicts() {
    let service = Orders::start();
    for quantity in [1, 1, 1, 2] {
        let order = json!({ "item": "tea", "quantity": quantity });
        service
            .post("/orders", "k")
            .json(&order)
            .send()
            .await
            .unwrap();
    }
    for (metric, value) in [
        ("idempotency_executed", 1),
        ("idempotency_replayed", 2),
        (
            r#"idempotency_conflict{kind="body_mismatch",route="/orders"}"#,
            1,
        ),
        ("idempotency_in_flight", 0),
    ] {
        assert_eq!(service.metric(metric).await, value, "{metric}");
    }
}

#[tokio::test]
async fn ctrl_c_and_sigterm_wait_for_running_handlers() {
    for signal in [Signal::INT, Signal::TERM] {
        let mut service = Orders::start();
        let order = |item| json!({ "item": item, "quantity": 1, "delay_ms": 1500 });
        let mut sent = JoinSet::new();
        sent.spawn(service.post("/orders", "a").json(&order("tea")).send());
        tokio::select! {
            response = service.post("/orders", "b").json(&order("coffee")).send() => panic!("{response:?}"),
            () = service.until_in_flight(2) => {}
        }
        service.signal(signal);
        let responses = sent.join_all().await;
        let response = responses[0].as_ref().unwrap();
        assert_eq!(response.status(), StatusCode::CREATED);
        let (success, printed) = service.ended();
        assert!(success, "{printed}");
        assert!(
            printed.contains("Stopped: all orders are finished."),
            "{printed}"
        );
    }
}

#[tokio::test]
async fn a_later_ctrl_c_ends_the_program_at_once() {
    for first_signal in [Signal::INT, Signal::TERM] {
        let log = tempfile::NamedTempFile::new().unwrap();
        let lines_with = |part| fs::read_to_string(&log).unwrap().matches(part).count();
        let mut service = Orders::logging(&[], log.path());
        let order = json!({ "item": "tea", "quantity": 1, "delay_ms": 30_000 });
        let client = tokio::spawn(service.post("/orders", "k").json(&order).send());
        service.until_in_flight(1).await;
        service.signal(first_signal);
        until(|| lines_with("shutting down") == 1).await;

        sleep(Duration::from_millis(600)).await;
        service.signal(Signal::INT);
        let (success, printed) = service.ended();
        assert!(!success, "{printed}");
        assert_eq!(lines_with("may be cut off"), 1);
        client.await.unwrap().unwrap_err();
    }
}

#[tokio::test]
async fn a_doubled_ctrl_c_and_a_later_sigterm_cut_nothing_off() {
    let mut service = Orders::start();
    let order = json!({ "item": "tea", "quantity": 1, "delay_ms": 2000 });
    let client = tokio::spawn(service.post("/orders", "k").json(&order).send());
    service.until_in_flight(1).await;
    for (signal, pause) in [(Signal::INT, 10), (Signal::INT, 700), (Signal::TERM, 0)] {
        service.signal(signal);
        sleep(Duration::from_millis(pause)).await;
    }
    assert_eq!(client.await.unwrap().unwrap().status(), StatusCode::CREATED);
    let (success, printed) = service.ended();
    assert!(success, "{printed}");
}

#[test]
fn mistakes_on_the_command_line_are_explained() {
    for (args, code, complaint) in [
        (
            &["--lisen", "127.0.0.1:0"][..],
            2,
            "a similar argument exists: '--listen'",
        ),
        (&["--listen", "3000"], 2, "invalid value '3000'"),
        (&["--lease", "5"], 2, "time unit needed"),
        (
            &["--on-store-failure", "maybe"],
            2,
            "possible values: open, closed",
        ),
        (&["--lease", "1ms"], 1, "`lease` is 1ms, not between 1s"),
        (
            &["--store", "mysql://shop"],
            1,
            "without the store `mysql://shop`",
        ),
    ] {
        let output = run("orders", args);
        let text = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(code), "{text}");
        assert!(text.contains(complaint), "{text}");
    }
}

#[test]
fn the_program_prints_requests_to_try() {
    let mut service = Orders::start();
    service.signal(Signal::TERM);
    let url = service.url().to_owned();
    let (_, printed) = service.ended();
    let create = format!("curl -i {url}/orders -H 'Idempotency-Key: \"order-1\"'");
    assert_eq!(printed.matches(&create).count(), 2, "{printed}");
}

#[tokio::test]
async fn replicas_that_share_a_file_show_the_same_orders() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("rows");
    let args = ["--rows", file.to_str().unwrap()];
    let (one, two) = (Orders::with(&args), Orders::with(&args));
    let order = |item| json!({ "item": item, "quantity": 2 });
    for (service, item) in [(&one, "tea"), (&two, "coffee"), (&one, "milk")] {
        let response = service
            .post("/orders", item)
            .json(&order(item))
            .send()
            .await;
        assert_eq!(response.unwrap().status(), StatusCode::CREATED, "{item}");
    }
    let rows = one.rows("/orders").await;
    let id = rows[1]["id"].as_u64().unwrap();
    let cancelled = one.post(&format!("/orders/{id}/cancel"), "k").send().await;
    assert_eq!(cancelled.unwrap().status(), StatusCode::NO_CONTENT);
    drop((one, two));

    let later = Orders::with(&args);
    let rows = later.rows("/orders").await;
    let found: Vec<_> = rows
        .iter()
        .map(|row| {
            (
                &row["item"],
                &row["key"],
                &row["guarded"],
                &row["cancelled"],
            )
        })
        .collect();
    let expected = json!([
        ["tea", "tea", true, null],
        ["coffee", "coffee", true, true],
        ["milk", "milk", true, null]
    ]);
    assert_eq!(json!(found), expected);
    let located = later.get(&format!("/orders/{id}")).await;
    let located: serde_json::Value = serde_json::from_str(&located).unwrap();
    assert_eq!(located, rows[1]);
}

#[test]
fn a_port_in_use_is_explained() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let output = run("orders", &["--listen", &address]);
    let text = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(
        text.contains("another program listens there. Choose another port"),
        "{text}"
    );
}
