//! What operators see: the list of open journals, log lines and gauges.

use std::time::Duration;

use idempotent_runtime::{
    ErrorKind,
    operator::{
        Decision, JournalCursor, JournalFilter, JournalVersion, KeyState, StepKind, StepOutcome,
    },
};
use idempotent_tests::{
    http::keyed,
    log::Log,
    provider::{DAY, Plan},
    shop::{ROUTE, Replica, Shop, close},
    wait::eventually,
};
use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use serde_json::json;
use tokio::time::{advance, sleep};

use super::scripts::{pay_for_cart, ship_if_reachable};

/// The references of all matching journals. A `|` separates the pages.
async fn pages(replica: &Replica, mut filter: JournalFilter) -> String {
    let mut pages = Vec::new();
    loop {
        let page = replica.runtime.operator().journals(&filter).await.unwrap();
        let references = page
            .journals
            .into_iter()
            .map(|journal| journal.label.reference.unwrap());
        pages.push(references.collect::<Vec<_>>().join(" "));
        let Some(next) = page.next else {
            return pages.join(" | ");
        };
        filter = filter.after(next.to_string().parse().unwrap());
    }
}

pub(crate) async fn journals_are_listed_oldest_first_in_filtered_pages(shop: Shop) {
    let replica = shop.replica_with(ship_if_reachable);
    for (number, path, step, plan) in [
        ("1", "/checkout", "charge", Plan::LoseReply),
        ("2", "/invoices/7", "ship", Plan::LoseReply),
        ("3", "/checkout", "ship", Plan::RefuseConnection),
        ("4", "/invoices/8", "charge", Plan::LoseReply),
        ("5", "/checkout", "ship", Plan::LoseReply),
    ] {
        shop.provider.next(step, plan);
        assert_eq!(
            replica
                .send(keyed(path, number, json!(number).to_string()))
                .await,
            "502 workflow-failed"
        );
        eventually("the clock of the store advances", async || {
            replica
                .journals()
                .await
                .iter()
                .all(|journal| !journal.age.is_zero())
        })
        .await;
    }
    // A retry does not move a journal in the list.
    shop.provider.next("charge", Plan::LoseReply);
    assert_eq!(replica.pay("1").await, "502 workflow-failed");

    let all = JournalFilter::new;
    for (filter, expected) in [
        (all().page_size(5), "1 2 3 4 5"),
        (all().page_size(2), "1 2 | 3 4 | 5"),
        (all().route("POST /invoices/{id}"), "2 4"),
        (all().last_step("ship").page_size(1), "2 | 5"),
        (all().in_doubt(true), "1 2 4 5"),
        (all().in_doubt(true).page_size(3), "1 2 4 | 5"),
        (all().in_doubt(false), "3"),
        (all().route(ROUTE).last_step("charge").in_doubt(true), "1"),
        (all().older_than(Duration::from_millis(1)), "1 2 3 4 5"),
        (all().older_than(DAY), ""),
        (all().reference("4"), "4"),
        (all().workflow("checkout"), "1 2 3 4 5"),
        (all().workflow("refund"), ""),
    ] {
        assert_eq!(
            pages(&replica, filter.clone()).await,
            expected,
            "{filter:?}"
        );
    }

    // A cursor stays valid after its journal is closed.
    let first_page = replica
        .runtime
        .operator()
        .journals(&all().page_size(3))
        .await
        .unwrap();
    assert_eq!(replica.pay("3").await, "201");
    assert_eq!(
        pages(&replica, all().after(first_page.next.unwrap())).await,
        "4 5"
    );
}

pub(crate) async fn filters_search_past_the_first_page_of_the_store(shop: Shop) {
    let replica = shop.replica_with(ship_if_reachable);
    for number in 0..250 {
        shop.provider.next("charge", Plan::LoseReply);
        replica.pay(&number.to_string()).await;
    }
    advance(2 * DAY).await;
    replica.fail_at("ship", "a", Plan::LoseReply).await;
    assert_eq!(
        pages(&replica, JournalFilter::new().last_step("ship")).await,
        "a"
    );
    let old = pages(&replica, JournalFilter::new().older_than(DAY)).await;
    let sizes: Vec<_> = old
        .split(" | ")
        .map(|page| page.split(' ').count())
        .collect();
    assert_eq!(sizes, [100, 100, 50]);
}

pub(crate) async fn invalid_page_sizes_cursors_and_versions_are_rejected(shop: Shop) {
    let runtime = shop.replica().runtime;
    for error in [
        runtime
            .operator()
            .journals(&JournalFilter::new().page_size(0))
            .await
            .unwrap_err(),
        runtime
            .operator()
            .journals(&JournalFilter::new().page_size(1001))
            .await
            .unwrap_err(),
        "1-2".parse::<JournalCursor>().unwrap_err(),
        "12".parse::<JournalVersion>().unwrap_err(),
    ] {
        assert_eq!(error.kind(), ErrorKind::InvalidArgument);
    }
}

pub(crate) async fn a_journal_shows_its_label_steps_times_and_provider_keys(shop: Shop) {
    let replica = shop.replica_with(async |attempt| {
        attempt.steps.set_reference("order 7");
        pay_for_cart(attempt).await
    });
    shop.provider.next("ship", Plan::LoseReply);
    assert_eq!(replica.pay_as("ann", "a").await, "502 workflow-failed");
    let listed = replica.only_journal().await;
    let journal = replica
        .runtime
        .operator()
        .journal(listed.id)
        .await
        .unwrap()
        .unwrap();
    assert_eq!(
        (&journal.label, &journal.steps),
        (&listed.label, &listed.steps)
    );
    assert_eq!(journal.label.route, ROUTE);
    assert_eq!(journal.label.subject.unwrap(), "ann");
    assert_eq!(journal.label.reference.unwrap(), "order 7");
    let clock_difference = journal
        .opened_at
        .elapsed()
        .unwrap_or_else(|ahead| ahead.duration());
    assert!(clock_difference < Duration::from_mins(1));

    let [cart, charge, shipment] = journal.steps.try_into().unwrap();
    assert_eq!((cart.kind, cart.provider_key), (StepKind::Value, None));
    assert_eq!(charge.provider_key, shop.provider.keys("charge").pop());
    assert_eq!(
        (charge.first_try, charge.outcome),
        (journal.opened_at, StepOutcome::Result("5".into()))
    );
    assert_eq!(shipment.provider_key, shop.provider.keys("ship").pop());
    let StepOutcome::InDoubt {
        retry_deadline: Some(retry_deadline),
        ..
    } = shipment.outcome
    else {
        panic!("{:?}", shipment.outcome);
    };
    assert_eq!(
        retry_deadline,
        shipment.first_try + DAY - Duration::from_secs(90)
    );
}

pub(crate) async fn find_and_forget_work_by_id(shop: Shop) {
    let replica = shop.replica();
    let runtime = &replica.runtime;
    replica.fail_at("ship", "a", Plan::LoseReply).await;
    let id = replica.only_journal().await.id.to_string().parse().unwrap();
    assert_eq!(replica.id("a").await, id);
    assert_eq!(
        runtime.operator().forget(id).await.unwrap(),
        Some(KeyState::Unfinished)
    );
    assert_eq!(replica.steps().await, "charge: 5, ship: in doubt");

    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(runtime.operator().journal(id).await.unwrap(), None);
    let state = runtime.operator().find(id).await.unwrap();
    assert!(matches!(state, Some(KeyState::Finished { status, .. }) if status == 201));
    assert_eq!(runtime.operator().forget(id).await.unwrap(), state);
    assert_eq!(runtime.operator().find(id).await.unwrap(), None);
}

pub(crate) async fn errors_and_decisions_are_logged_with_the_id(shop: Shop) {
    let replica = shop.replica();
    let (log, _guard) = Log::begin();
    replica.fail_at("charge", "a", Plan::LoseReply).await;
    advance(DAY).await;
    assert_eq!(replica.pay("a").await, "409 outcome-unknown");
    replica.decide("a", Decision::NoEffect).await;
    replica.fail_at("charge", "a", Plan::LoseReply).await;
    advance(DAY).await;
    let journal = replica.only_journal().await;
    replica.try_decide(&journal, close()).await.unwrap_err();
    replica
        .decide("a", Decision::step_result(json!("secret")))
        .await;
    replica.decide("a", close()).await;
    replica.runtime.operator().forget(journal.id).await.unwrap();

    let mut lines = log.with(&format!("key={}", journal.id));
    // The advice on a step is not about one request.
    let mut all_lines = log.with("");
    all_lines.retain(|line| !line.contains("an error never ends a workflow"));
    assert_eq!(lines, all_lines);
    lines.retain(|line| !line.starts_with("TRACE"));
    let expected = [
        "the step `charge` has failed",
        "a workflow is parked",
        r#"decision="no effect""#,
        "the step `charge` has failed",
        "a decision about a journal has failed",
        r#"decision="step result""#,
        r#"decision="close with 410 Gone""#,
        "an operator has removed a record",
    ];
    assert_eq!(lines.len(), expected.len(), "{lines:#?}");
    for (line, expected) in lines.iter().zip(expected) {
        assert!(
            line.contains(expected) && !line.contains("secret"),
            "{line}"
        );
    }
}

pub(crate) async fn gauges_show_open_journals_those_in_doubt_and_the_oldest_age(shop: Shop) {
    let recorder = DebuggingRecorder::new();
    let _guard = metrics::set_default_local_recorder(&recorder);
    let names = ["journals_open", "journals_in_doubt", "oldest_journal_age"];
    let names = names.map(|name| format!("idempotency.{name}"));
    let next_update = async || {
        // A snapshot resets the gauges to zero, which must not look like an update.
        for name in &names {
            metrics::gauge!(name.clone()).set(-1);
        }
        sleep(Duration::from_secs(31)).await;
        let snapshot = recorder.snapshotter().snapshot().into_vec();
        names.each_ref().map(|name| {
            match snapshot.iter().find(|(key, ..)| key.key().name() == name) {
                Some((.., DebugValue::Gauge(value))) => format!("{value:.0}"),
                _ => panic!("there is no gauge {name}"),
            }
        })
    };
    let replica = shop.replica_with(ship_if_reachable);
    replica.fail_at("ship", "a", Plan::RefuseConnection).await;
    assert_eq!(next_update().await, ["1", "0", "30"]);
    shop.provider.next("charge", Plan::LoseReply);
    replica.pay("other").await;
    assert_eq!(next_update().await, ["2", "1", "60"]);
    replica.pay("a").await;
    replica.pay("other").await;
    assert_eq!(next_update().await, ["0", "0", "0"]);
}
