//! What an operator sees of a workflow: its status, filters, closed journals and log lines.

use std::{io, time::Duration};

use axum::http::StatusCode;
use idempotent_runtime::{
    ErrorKind,
    operator::{Decision, JournalFilter, KeyState, OperatorHandle},
};
use idempotent_tests::{
    log::{FORGED, Log},
    provider::{DAY, Plan},
    shop::{
        CUSTOMER, Shop, ShopVersion,
        checkout::{CHARGED, Checkout, REFUNDED, SHIPPED, delay_and_ship},
        describe, let_workers_run,
    },
};
use serde_json::json;
use tokio::time::advance;

pub(crate) async fn a_journal_shows_its_workflow_last_error_and_next_attempt(shop: Shop) {
    let front = shop.front();
    front.fail_at("charge", "a", Plan::LoseReply).await;
    front.failed_with("a", "the reply is lost").await;
    front.fail_at("ship", "a", Plan::ServerError).await;
    let error = front.failed_with("a", "500 Internal Server Error").await;
    assert!(error.contains("`ship`"), "{error}");

    let journal = front.journal("a").await;
    assert_eq!(describe(&journal.steps), "charge: 5, ship: in doubt");
    let status = journal.workflow.unwrap();
    assert_eq!(status.name, "checkout");
    assert!(status.next_attempt.unwrap() > journal.steps[1].last_try);
    assert!(!status.is_paused && !status.is_cancelled && status.parked.is_none());
}

#[tokio::test(start_paused = true)]
async fn the_last_error_is_bounded() {
    let shop = Shop::leased().with_script(async |mut attempt| {
        attempt.call("charge").await?;
        Err("€".repeat(100_000).into())
    });
    let front = shop.front();
    assert_eq!(front.pay("a").await, "502 workflow-failed");
    let error = front.failed_with("a", "€€€").await;
    assert!(error.len() <= 4096, "{} bytes", error.len());
}

pub(crate) async fn journals_are_found_by_subject_reference_workflow_and_parking(shop: Shop) {
    shop.provider.always("ship", Plan::RefuseConnection);
    let front = shop.front();
    let top_ups = shop.with_version(ShopVersion::OnlyTopUps).front();
    for (replica, customer, order) in [
        (&front, "ann", "a"),
        (&front, "ann", "ab"),
        (&front, "anna", "c"),
        (&top_ups, "ann", "d"),
    ] {
        assert_eq!(replica.pay_as(customer, order).await, "502 workflow-failed");
    }
    front
        .runtime
        .operator()
        .pause(front.id("ab").await)
        .await
        .unwrap();

    let all = JournalFilter::new;
    for (filter, references) in [
        (all(), "a ab c d"),
        (all().subject("ann"), "a ab d"),
        (all().subject("bob"), ""),
        (all().reference("a"), "a"),
        (all().workflow("checkout"), "a ab c"),
        (all().workflow("top-up"), "d"),
        (all().parked(true), ""),
        (all().paused(true), "ab"),
        (all().paused(false), "a c d"),
        (all().subject("ann").workflow("checkout").paused(false), "a"),
    ] {
        let case = format!("{filter:?}");
        assert_eq!(front.references(filter).await, references, "{case}");
    }
    let stats = front.runtime.operator().journal_stats().await.unwrap();
    assert_eq!((stats.open, stats.parked, stats.paused), (4, 0, 1));
}

#[tokio::test(start_paused = true)]
async fn a_subject_that_is_too_long_for_the_label_is_still_found() {
    let shop = Shop::leased();
    let front = shop.front();
    let customer = "é".repeat(300);
    shop.provider.next("ship", Plan::ServerError);
    assert_eq!(front.pay_as(&customer, "a").await, "502 workflow-failed");
    let filter = JournalFilter::new().subject(customer);
    assert_eq!(front.references(filter).await, "a");
}

pub(crate) async fn a_finished_payment_keeps_its_label_and_its_steps(shop: Shop) {
    let front = shop.front();
    let id = front.fail_at("ship", "a", Plan::RefuseConnection).await;
    let open = front.journal("a").await;
    assert_eq!(front.closed_journal(id).await, None);
    front.runtime.operator().cancel(id).await.unwrap();
    assert_eq!(shop.worker().finished("a").await, REFUNDED);

    let closed = front.closed_journal(id).await.unwrap();
    let steps = describe(&closed.steps);
    assert_eq!(steps, "charge: 5, ship: skipped, refund: 5");
    assert_eq!(closed.steps[0], open.steps[0]);
    let refund_key = closed.steps[2].provider_key.as_ref().unwrap();
    assert!(shop.provider.knows_key(refund_key));
    assert_eq!((closed.id, &closed.label), (id, &open.label));
    assert_eq!(closed.workflow, "checkout");
    assert_eq!((closed.status, closed.is_cancelled), (StatusCode::OK, true));
    assert_eq!(closed.opened_at, open.opened_at);
    assert_eq!(front.runtime.operator().journal(id).await.unwrap(), None);
}

pub(crate) async fn a_journal_that_an_operator_has_closed_still_shows_its_charge(shop: Shop) {
    let front = shop.front();
    let id = front.fail_at("ship", "a", Plan::RefuseConnection).await;
    let close = Decision::close(StatusCode::GONE, json!("closed"));
    front.decide("a", close).await;

    let closed = front.closed_journal(id).await.unwrap();
    assert_eq!(closed.status, StatusCode::GONE);
    assert_eq!(closed.label.subject.as_deref(), Some(CUSTOMER));
    assert_eq!(closed.label.reference.as_deref(), Some("a"));
    assert_eq!(describe(&closed.steps), "charge: 5");
    let charge_key = closed.steps[0].provider_key.as_ref().unwrap();
    assert!(shop.provider.knows_key(charge_key));

    let worker = shop.worker();
    let_workers_run().await;
    assert_eq!(worker.pay("a").await, "410 replay");
    assert_eq!(shop.provider.effects("a"), CHARGED);
}

pub(crate) async fn a_closed_journal_is_kept_for_a_week(shop: Shop) {
    const HOUR: Duration = Duration::from_hours(1);
    let front = shop.front();
    assert_eq!(front.pay("by-request").await, "201");
    let ids = [
        front.id("by-request").await,
        front.fail_at("ship", "by-worker", Plan::LoseReply).await,
        front.fail_at("paid", "by-operator", Plan::LoseReply).await,
    ];
    let close = Decision::close(StatusCode::GONE, json!("closed"));
    front.decide("by-operator", close).await;
    assert_eq!(shop.worker().finished("by-worker").await, SHIPPED);

    for (time, is_kept) in [(6 * DAY + 23 * HOUR, true), (HOUR, false)] {
        advance(time).await;
        for id in ids {
            let closed = front.closed_journal(id).await;
            assert_eq!(closed.is_some(), is_kept, "{closed:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn each_action_of_an_operator_is_logged_with_the_id_and_the_reference() {
    let front = Shop::leased().with_short_margin().front();
    let id = front.fail_at("ship", "order-7", Plan::ServerError).await;
    front.decidable("order-7").await;

    let (log, _guard) = Log::begin();
    let runtime = &front.runtime;
    runtime.operator().pause(id).await.unwrap();
    runtime.operator().resume(id).await.unwrap();
    runtime.operator().cancel(id).await.unwrap();
    let close = Decision::close(StatusCode::GONE, json!("closed"));
    let version = front.journal("order-7").await.version.unwrap();
    runtime
        .operator()
        .decide(id, version, close.clone())
        .await
        .unwrap_err();
    front.decide("order-7", Decision::NoEffect).await;
    front.decide("order-7", close).await;
    runtime.operator().forget(id).await.unwrap();

    let lines = log.with(&id.to_string());
    let actions = [
        "pause",
        "resume",
        "cancel",
        "failed",
        "no effect",
        "close",
        "removed",
    ];
    assert_eq!(lines.len(), actions.len(), "{lines:#?}");
    for (line, action) in lines.iter().zip(actions) {
        assert!(line.contains(action) && line.contains("order-7"), "{line}");
    }
}

pub(crate) async fn waiting_journals_are_shown_found_and_counted(shop: Shop) {
    shop.front()
        .fail_at("ship", "failed", Plan::ServerError)
        .await;
    let waiting = shop.with_script(delay_and_ship);
    let front = waiting.front();
    assert_eq!(front.pay("a").await, "202 unfinished");
    let top_ups = waiting.with_version(ShopVersion::OnlyTopUps).front();
    assert_eq!(top_ups.pay("b").await, "202 unfinished");
    let operator = front.runtime.operator();

    let journal = front.journal("a").await;
    let wait = journal.waiting_step().unwrap();
    assert_eq!(
        (wait.name.as_str(), wait.first_try),
        ("payment", journal.opened_at)
    );
    let status = front.status("a").await;
    assert!(status.next_attempt.unwrap() > wait.first_try);
    assert_eq!(status.last_error, None);
    assert_eq!(front.journal("failed").await.waiting_step(), None);
    let counts = operator.journal_stats().await.unwrap();
    assert_eq!([counts.open, counts.waiting, counts.in_doubt], [3, 2, 1]);

    operator.pause(front.id("b").await).await.unwrap();
    let all = || JournalFilter::new().page_size(1);
    for (filter, references, count) in [
        (all().waiting(true).last_step("payment"), "a b", 2),
        (all().waiting(true).last_step("ship"), "", 0),
        (all().waiting(false), "failed", 1),
        (all().workflow("checkout"), "a failed", 2),
        (all().workflow("top-up"), "b", 1),
    ] {
        let case = format!("{filter:?}");
        assert_eq!(operator.count(&filter).await.unwrap(), count, "{case}");
        assert_eq!(
            front.references(filter.page_size(9)).await,
            references,
            "{case}"
        );
    }
}

pub(crate) async fn a_wait_accepts_a_result_only_during_a_pause(shop: Shop) {
    let front = shop.with_script(delay_and_ship).front();
    assert_eq!(front.pay("a").await, "202 unfinished");
    let (operator, paid) = (front.runtime.operator(), Decision::step_result(()));
    let journal = front.decidable("a").await;
    for decision in [paid.clone(), Decision::NoEffect] {
        let rejected = operator.decide(journal.id, journal.version.unwrap(), decision);
        assert_eq!(
            rejected.await.unwrap_err().kind(),
            ErrorKind::InvalidArgument
        );
    }
    operator.cancel(journal.id).await.unwrap();
    assert_eq!(front.pay("a").await, "202 unfinished");

    operator.pause(journal.id).await.unwrap();
    front.decide("a", paid).await;
    assert_eq!(operator.journal_stats().await.unwrap().waiting, 0);
    operator.resume(journal.id).await.unwrap();
    assert_eq!(front.pay("a").await, SHIPPED.to_string());
}

pub(crate) async fn a_started_workflow_is_found_closed_and_forgotten_by_its_id(shop: Shop) {
    let front = shop.front();
    let operator = front.runtime.operator();
    let start = async || {
        let order = shop.order("a".to_owned());
        front
            .runtime
            .start("invoice-7", Checkout { order })
            .await
            .unwrap();
    };
    let id = OperatorHandle::id_of_workflow("invoice-7").unwrap();
    assert_eq!(operator.find(id).await.unwrap(), None);
    start().await;
    let journal = operator.journal(id).await.unwrap().unwrap();
    assert_eq!(journal.label.start_id.unwrap(), "invoice-7");
    assert_eq!(
        operator.forget(id).await.unwrap(),
        Some(KeyState::Unfinished)
    );

    let close = Decision::close(StatusCode::GONE, "written off");
    operator
        .decide(id, journal.version.unwrap(), close)
        .await
        .unwrap();
    let closed = operator.closed_journal(id).await.unwrap().unwrap();
    assert_eq!(closed.label.start_id.unwrap(), "invoice-7");
    start().await;
    assert!(operator.journal(id).await.unwrap().is_none());

    operator.forget(id).await.unwrap();
    start().await;
    assert_eq!(shop.worker().finished_id(id).await, SHIPPED);
}

#[tokio::test(start_paused = true)]
async fn the_workflow_of_a_request_is_found_by_the_id_that_its_steps_have() {
    let shop = Shop::leased().with_script(async |mut attempt| {
        let id = attempt.steps.id();
        attempt.steps.set_reference(id);
        attempt.call("ship").await?;
        Ok(SHIPPED)
    });
    let front = shop.front();
    let id = front.fail_at("ship", "a", Plan::ServerError).await;
    let workflow_id = front.journal("a").await.label.reference.unwrap();
    assert_eq!(OperatorHandle::id_of_workflow(&workflow_id), Some(id));
    assert_eq!(OperatorHandle::id_of_workflow("request:7"), None);
}

#[tokio::test(start_paused = true)]
async fn no_error_of_a_workflow_can_forge_a_line_of_the_log() {
    let shop = Shop::leased().with_script(async |attempt| {
        let fail = async || Err::<(), _>(io::Error::other(FORGED));
        match &*attempt.order.number {
            "step" => attempt.steps.value("read", &(), fail).await?,
            "name" => {
                drop(attempt.steps.value(FORGED, &(), fail).await);
                attempt.steps.value("next", &(), fail).await?;
            }
            "panic" => panic!("{FORGED}"),
            _ => return Err(FORGED.into()),
        }
        Ok(201)
    });
    for (order, line) in [
        ("step", "the step `read` has failed"),
        ("name", "the step `next` did not run"),
        ("panic", "the workflow has panicked"),
        ("workflow", "an attempt of a workflow has failed"),
    ] {
        let (log, _guard) = Log::begin();
        assert_eq!(shop.front().pay(order).await, "502 workflow-failed");
        log.assert_not_forged(line);
    }
}
