//! Stuck and dead events, while a relay runs.

use std::time::Duration;

use idempotent_runtime::{
    messages::{FailedEventFilter, Failure, Outbox, OutboxStats, Outcome},
    store::SqlDatabase,
};
use idempotent_tests::{log::Log, on_both, wait::eventually};
use serde_json::json;

use crate::{
    scripted_relay::ScriptedRelay,
    site::{FORM, JSON, SCRIPT, assert_escaped, assert_omits, assert_shows, json_of, next_page},
};

on_both! {
    a_dead_letter_that_inboxes_may_have_forgotten_is_not_retried
    failed_events_are_listed_with_their_escaped_error_and_without_their_payload
    retried_dead_letters_keep_their_order_among_themselves
    only_a_dead_letter_gets_its_retries_again
    discarding_a_stuck_event_unblocks_its_ordering_key
    leased_healthy_and_foreign_events_are_skipped
    a_rejected_change_keeps_the_events_and_the_input
    the_next_page_has_the_remaining_events
    a_skipped_event_is_named_with_its_reason
    only_a_change_is_reported_and_not_an_address
}

fn temporary() -> Outcome {
    Err(Failure::temporary("no queue"))
}

fn permanent() -> Outcome {
    Err(Failure::permanent(SCRIPT))
}

async fn failed_events_are_listed_with_their_escaped_error_and_without_their_payload<
    DB: SqlDatabase,
>(
    mut relay: ScriptedRelay<DB>,
) {
    relay.enqueue(&["dead", "stuck", "waiting"]).await;
    relay.answer("dead", permanent()).await;
    relay.answer("stuck", temporary()).await;
    relay.failed(2).await;

    let counts = &json_of(&relay.site.get("api/overview").await)["outbox"];
    assert_eq!(
        [&counts["backlog"], &counts["stuck"], &counts["dead"]],
        [2, 1, 1]
    );
    let tile = ["Dead letters <strong>1</strong><small>Only in the outbox"];
    assert_shows(&relay.site.get("overview").await, 200, &tile);
    assert!((1..600_000).contains(&relay.outbox.stats().await.unwrap().lag.as_millis()));
    for state in ["dead", "stuck"] {
        let events =
            &json_of(&relay.site.get(&format!("api/outbox?state={state}")).await)["events"];
        assert_eq!([&events[0]["message_id"], &events[0]["state"]], [state; 2]);
        assert!(events[1].is_null() && !events.to_string().contains("secret"));
    }
    assert_escaped(&relay.site.get("outbox").await);
}

async fn retried_dead_letters_keep_their_order_among_themselves<DB: SqlDatabase>(
    mut relay: ScriptedRelay<DB>,
) {
    relay.enqueue(&["first", "second", "third"]).await;
    relay.answer("first", permanent()).await;
    relay.answer("second", permanent()).await;
    relay.answer("third", Ok(())).await;
    let ids = relay.failed(2).await;
    let form = format!(
        "id={}&id={}&id=99&action=retry&reason=fixed&confirmed=true",
        ids[1], ids[0]
    );
    let page = relay.site.submit("outbox", &form).await;
    let report = [
        "retry 2 events",
        "Skipped 1 event",
        "Event 99",
        "no longer in the outbox",
    ];
    assert_shows(&page, 200, &report);
    relay.answer("first", Ok(())).await;
    relay.answer("second", Ok(())).await;
}

async fn only_a_dead_letter_gets_its_retries_again<DB: SqlDatabase>(mut relay: ScriptedRelay<DB>) {
    relay.enqueue(&["first"]).await;
    for (attempts, dead) in [(1, 0), (2, 1), (3, 0)] {
        relay.answer("first", temporary()).await;
        let ids = relay.failed(attempts).await;
        assert_eq!(relay.outbox.stats().await.unwrap().dead, dead);
        assert_eq!(relay.outbox.retry(&ids).await.unwrap(), ids);
    }
}

async fn discarding_a_stuck_event_unblocks_its_ordering_key<DB: SqlDatabase>(
    mut relay: ScriptedRelay<DB>,
) {
    let (log, _guard) = Log::begin();
    relay.enqueue(&["first", "second"]).await;
    relay.answer("first", temporary()).await;
    let ids = relay.failed(1).await;
    let change = json!({ "action": "discard", "ids": ids, "reason": "obsolete" });
    let report = json_of(&relay.site.post("api/outbox", change).await);
    assert_eq!(report, json!({ "changed": ids, "skipped": [] }));
    relay.answer("second", Ok(())).await;
    let audit = r#"was made operator="olga" action="discard the events [1]" reason="obsolete""#;
    assert_eq!(log.with(audit).len(), 1);
    assert_eq!(log.with(r#"id=1 message_id="first""#).len(), 1);
}

async fn leased_healthy_and_foreign_events_are_skipped<DB: SqlDatabase>(
    mut relay: ScriptedRelay<DB>,
) {
    relay.enqueue(&["first", "second"]).await;
    relay.answer("first", temporary()).await;
    let failed = relay.failed(1).await;
    let both = [failed[0], "2".parse().unwrap()];
    let assert_skipped = async |outbox: &Outbox<DB>| {
        assert_eq!(outbox.retry(&both).await.unwrap(), []);
        assert_eq!(outbox.discard(&both).await.unwrap(), []);
    };

    let foreign = Outbox::new(relay.pool.clone(), "other").await.unwrap();
    assert_eq!(foreign.stats().await.unwrap(), OutboxStats::default());
    assert_eq!(
        foreign
            .failed_events(&FailedEventFilter::new())
            .await
            .unwrap()
            .events,
        []
    );
    assert_skipped(&foreign).await;

    relay.outbox.retry(&failed).await.unwrap();
    let answer = relay.attempt("first").await;
    assert_skipped(&relay.outbox).await;
    answer.send(Ok(())).unwrap();
    relay.answer("second", Ok(())).await;
}

async fn a_rejected_change_keeps_the_events_and_the_input<DB: SqlDatabase>(
    mut relay: ScriptedRelay<DB>,
) {
    relay.enqueue(&["first"]).await;
    relay.answer("first", permanent()).await;
    relay.failed(1).await;
    let form = "id=1&action=discard&reason=obsolete&confirmed=true";
    let json = r#"{"ids":[1],"action":"discard","reason":"obsolete"}"#;
    for (path, content_type, body) in [("outbox", FORM, form), ("api/outbox", JSON, json)] {
        assert_eq!(
            relay
                .site
                .post_as("reader", path, content_type, body)
                .await
                .status,
            403
        );
    }
    let input = [r#""1" checked"#, r#""discard" checked"#, "obsolete"];
    let unconfirmed = form.replace("&confirmed=true", "");
    assert_shows(
        &relay.site.submit("outbox", &unconfirmed).await,
        422,
        &input,
    );
    assert_eq!(relay.outbox.stats().await.unwrap().dead, 1);

    relay.pool.close().await;
    assert_shows(&relay.site.submit("outbox", form).await, 503, &input);
    assert_shows(
        &relay.site.get("overview").await,
        200,
        &["outbox cannot be used", "Open journals"],
    );
}

async fn the_next_page_has_the_remaining_events<DB: SqlDatabase>(mut relay: ScriptedRelay<DB>) {
    relay.enqueue(&["event"; 102]).await;
    for _ in 0..102 {
        relay.answer("event", permanent()).await;
    }
    eventually("all are dead", async || {
        relay.outbox.stats().await.unwrap().dead == 102
    })
    .await;
    let first = relay.site.get("outbox?state=dead").await;
    assert_shows(&first, 200, &[">100 on this page"]);
    let second = relay.site.get(&next_page(&first).unwrap()).await;
    assert_shows(&second, 200, &[">2 on this page"]);
    assert_eq!(next_page(&second), None);
}

async fn a_dead_letter_that_inboxes_may_have_forgotten_is_not_retried<DB: SqlDatabase>(
    mut relay: ScriptedRelay<DB>,
) {
    relay.enqueue(&["first"]).await;
    relay.answer("first", permanent()).await;
    let ids = relay.failed(1).await;
    let strict = relay.outbox.clone().max_retry_age(Duration::ZERO);
    assert_eq!(strict.retry(&ids).await.unwrap(), []);
    assert_eq!(relay.outbox.retry(&ids).await.unwrap(), ids);
}

async fn a_skipped_event_is_named_with_its_reason<DB: SqlDatabase>(mut relay: ScriptedRelay<DB>) {
    relay.enqueue(&["old", "leased", "healthy"]).await;
    relay.answer("old", permanent()).await;
    relay.answer("leased", temporary()).await;
    let failed = relay.failed(2).await;
    relay.outbox.retry(&failed[1..]).await.unwrap();
    let _answer = relay.attempt("leased").await;
    let strict = relay.outbox.clone().max_retry_age(Duration::ZERO);
    relay.site.admin = relay.site.admin.outbox(strict);

    let change = json!({ "action": "retry", "ids": [1, 2, 3, 4], "reason": "fixed" });
    let report = json_of(&relay.site.post("api/outbox", change).await);
    assert_eq!(report["skipped"], json!([1, 2, 3, 4]));
    let reasons = [0, 1, 2, 3].map(|index| &report["skipped_events"][index]["reason"]);
    assert_eq!(reasons, ["too_old", "publishing", "not_failed", "gone"]);

    let form = "id=1&action=retry&reason=fixed&confirmed=true";
    let page = relay.site.submit("outbox", form).await;
    assert_shows(&page, 200, &["Event 1 (order.placed old)", "max_retry_age"]);
    assert_omits(&page, &["no longer in the outbox", "will retry"]);

    // The row is gone after the first click, so only the form still has the name of the event.
    let name = r#"name="name.1" value="order.placed old""#;
    assert_shows(&page, 200, &[name]);
    let form = "id=1&name.1=order.placed+old&action=discard&reason=obsolete&confirmed=true";
    assert_eq!(relay.site.submit("outbox", form).await.status, 303);
    let again = relay.site.submit("outbox", form).await;
    assert_shows(
        &again,
        200,
        &["Event 1 (order.placed old)", "no longer in the outbox"],
    );
    assert_omits(&again, &["max_retry_age"]);
    let script = form.replace("order.placed+old", SCRIPT);
    assert_escaped(&relay.site.submit("outbox", &script).await);
}

async fn only_a_change_is_reported_and_not_an_address<DB: SqlDatabase>(
    mut relay: ScriptedRelay<DB>,
) {
    relay.enqueue(&["first"]).await;
    relay.answer("first", permanent()).await;
    relay.failed(1).await;
    let site = &relay.site;
    for query in ["discarded=3", "retried=3", "skipped=3"] {
        assert_omits(&site.get(&format!("outbox?{query}")).await, &["3 events"]);
    }
    let form = "id=1&action=discard&reason=obsolete&confirmed=true";
    let page = site.follow(site.submit("outbox", form).await).await;
    assert_shows(&page, 200, &["Discarded 1 event."]);
}
