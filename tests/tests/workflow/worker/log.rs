//! The log shows which workflows are stuck, and which have recovered.

use std::{convert::Infallible, io, sync::Arc};

use idempotent_tests::{
    log::Log,
    provider::{Plan, is_refused},
    shop::{Shop, checkout::charge_and_ship},
    store::HOUR,
};
use parking_lot::Mutex;
use tokio::time::sleep;

const FAILED: &str = "WARN an attempt of a workflow has failed";
const RECOVERED: &str = "after failed attempts";
const ADVICE: &str = "`no_effect_if` and `or_result`";

#[tokio::test(start_paused = true)]
async fn each_failed_attempt_has_one_short_line_and_the_recovery_has_another() {
    let shop = Shop::leased().with_script(async |mut attempt| {
        attempt.call("charge").no_effect_if(is_refused).await?;
        Ok(201)
    });
    let (log, _guard) = Log::begin();
    let id = (shop.front())
        .fail_at("charge", "a", Plan::RefuseConnection)
        .await;
    shop.provider.next("charge", Plan::ServerError);
    shop.provider.next("charge", Plan::RefuseConnection);
    assert_eq!(shop.worker().finished("a").await, 201);

    let mut lines = log.with(&id.to_string());
    lines.retain(|line| !line.starts_with("DEBUG") && !line.starts_with("TRACE"));
    let [first, second, third, last] = lines.try_into().unwrap();
    for (line, end) in [
        (first, "attempt=1"),
        (second, "attempt=2 in_doubt=true"),
        (third, "attempt=3 in_doubt=true"),
    ] {
        assert!(line.starts_with(FAILED) && line.ends_with(end), "{line}");
        assert!(line.len() < 250, "{line}");
    }
    assert!(
        last.starts_with("INFO a workflow has finished after"),
        "{last}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_workflow_that_never_failed_reports_no_recovery() {
    let shop = Shop::leased().with_script(charge_and_ship);
    let (log, _guard) = Log::begin();
    assert_eq!(shop.front().pay("a").await, "201");
    assert_eq!(log.with(RECOVERED), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_workflow_that_recovers_and_then_waits_says_so_once() {
    let shop = Shop::leased().with_script(async |mut attempt| {
        attempt.call("charge").await?;
        let check = async |is_late: bool| Ok::<_, Infallible>(is_late.then_some(()));
        attempt.steps.wait("payment", &(), HOUR / 60, check).await?;
        Ok(201)
    });
    let (log, _guard) = Log::begin();
    shop.front().fail_at("charge", "a", Plan::ServerError).await;
    let worker = shop.worker();
    sleep(HOUR / 30).await;
    assert_eq!(worker.finished("a").await, 201);
    let [line] = log.with(RECOVERED).try_into().unwrap();
    assert!(line.starts_with("INFO a workflow waits"), "{line}");
}

#[tokio::test(start_paused = true)]
async fn the_advice_comes_once_for_each_call_and_never_for_a_named_error() {
    let shop = Shop::leased().with_script(async |mut attempt| {
        if attempt.order.number == "value" {
            let read = async || Err::<(), _>("no price");
            attempt.steps.value("price", &(), read).await?;
        }
        attempt.call("charge").no_effect_if(is_refused).await?;
        attempt.call("ship").await?;
        Ok(201)
    });
    // Another replica has left a call in doubt.
    shop.front().fail_at("charge", "a", Plan::ServerError).await;
    let front = shop.front();
    let (log, _guard) = Log::begin();
    assert_eq!(front.pay("value").await, "502 workflow-failed");
    for order in ["a", "b"] {
        front.fail_at("charge", order, Plan::RefuseConnection).await;
    }
    assert_eq!(log.with(ADVICE), [""; 0]);

    for step in ["charge", "ship"] {
        for order in ["a", "b", "b"] {
            front.fail_at(step, order, Plan::ServerError).await;
        }
    }
    let [charge, shipment] = log.with(ADVICE).try_into().unwrap();
    assert!(charge.ends_with(r#"step="charge""#), "{charge}");
    assert!(shipment.ends_with(r#"step="ship""#), "{shipment}");
    for part in [
        "prove that nothing",
        "refund",
        "operator",
        "looks the effect up",
    ] {
        assert!(charge.contains(part), "{charge}");
    }
}

#[derive(Default)]
struct Output(Mutex<Vec<u8>>);

impl io::Write for &Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn a_line_with_its_spans_has_the_id_once() {
    let shop = Shop::leased().with_script(charge_and_ship);
    // Keeps `tracing` from taking the interest of this thread for that of all threads.
    drop(Log::begin());
    let output = Arc::new(Output::default());
    let subscriber = tracing_subscriber::fmt().with_writer(Arc::clone(&output));
    let _guard = tracing::subscriber::set_default(subscriber.finish());
    let id = shop.front().fail_at("charge", "a", Plan::ServerError).await;
    shop.provider.next("charge", Plan::ServerError);
    assert_eq!(shop.worker().finished("a").await, 201);

    let output = String::from_utf8(output.0.lock().clone()).unwrap();
    let lines = output.lines().filter(|line| line.contains("attempt"));
    let ids: Vec<_> = lines
        .map(|line| line.matches(&id.to_string()).count())
        .collect();
    assert_eq!(ids, [1, 1, 1], "{output}");
}
