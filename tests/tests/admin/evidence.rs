//! A search, a count or a finished page claims no more than it knows.

use axum::{Router, routing::post};
use idempotent_runtime::{IdempotencyLayer, Subject, Verdict};
use idempotent_tests::{
    http::{Reply, keyed, send},
    wait::eventually,
};
use serde_json::json;

use crate::{
    lookup::{api, page},
    payment::UNCANCELLABLE,
    site::{PageForm, Site, Stuck, assert_omits, assert_shows, json_of},
};

/// Leaves a request without a workflow whose outcome is unknown, and looks it up.
async fn lose_outcome(site: &Site) -> Reply {
    let handler = post(async || (Verdict::OutcomeUnknown, ()));
    let app = Router::new().route("/transfers", handler);
    let app = app.layer(IdempotencyLayer::new(site.runtime.clone()));
    let mut request = keyed("/transfers", "secret", "");
    request.extensions_mut().insert(Subject::new("ann"));
    send(&app, request).await.assert_fresh(200);
    page(site, "ann", "POST /transfers", "secret").await
}

async fn unknown_outcome(site: &Site) -> Stuck {
    lose_outcome(site).await;
    let journal =
        async || json_of(&api(site, "ann", "POST /transfers", "secret").await)["journal"].take();
    let has_version = async || journal().await["version"].is_string();
    eventually("the request can be decided", has_version).await;
    Stuck::of(&journal().await)
}

pub(crate) async fn a_lookup_rejects_a_field_that_it_would_not_use(site: Site) {
    let id = site.fail_payment("bob").await.id;
    for (field, value) in [
        ("reference", "order of bob"),
        ("id", &id),
        ("workflow_id", &format!("request:{id}")),
        ("once", "report"),
    ] {
        for unused in ["caller", "route"] {
            let lookup = json!({ field: value, unused: "ann" });
            let rejected = site.post("api/lookup", lookup).await;
            assert_shows(&rejected, 422, &[&format!("`{unused}`")]);
        }
        let lookup = json!({ field: value, "caller": "", "route": "" });
        assert_eq!(site.post("api/lookup", lookup).await.status, 200);
    }
}

pub(crate) async fn the_counts_and_lists_say_that_they_omit_unknown_outcomes(site: Site) {
    lose_outcome(&site).await;
    for path in [
        "overview",
        "journals",
        "journals?in_doubt=true",
        "api/overview",
        "api/journals?count=true",
    ] {
        let note = ["neither counted nor listed", "search the log"];
        assert_shows(&site.get(path).await, 200, &note);
    }
}

pub(crate) async fn a_search_that_was_cut_short_says_so_in_its_banner(site: Site) {
    for (route, is_cut_short) in [("POST /orders", false), ("/a/a/a/a/a/a/a/a", true)] {
        let html = page(&site, " 'ann'", route, " 'k'").await.text();
        let (_, banner) = html.split_once("role=\"alert\">").unwrap();
        let (banner, _) = banner.split_once("</p>").unwrap();
        assert_eq!(banner.contains("cut short"), is_cut_short, "{banner}");
        assert_eq!(banner.contains("Nothing is stored"), !is_cut_short);
    }
}

pub(crate) async fn a_close_after_a_refused_cancel_leaves_the_payment_open(site: Site) {
    site.pay(UNCANCELLABLE).await;
    site.steer(UNCANCELLABLE, "cancel").await;
    site.pay(UNCANCELLABLE).await;
    let close = json!({ "close": { "status": 410, "body": null } });
    let close = site.stuck(UNCANCELLABLE).await.json(&close);
    assert_eq!(site.post("api/request", close).await.status, 204);
    let page = site.page_of(UNCANCELLABLE).await;
    assert_omits(&page, &["too late", "nothing to skip"]);
    assert_shows(&page, 200, &["may have paid, or may still pay"]);
}

pub(crate) async fn a_typed_result_does_not_prove_that_nothing_was_paid(site: Site) {
    site.pay(UNCANCELLABLE).await;
    site.steer(UNCANCELLABLE, "pause").await;
    let stuck = site.stuck(UNCANCELLABLE).await;
    site.submit(&stuck.page(), &stuck.form("\"closed\"")).await;
    site.steer(UNCANCELLABLE, "resume").await;
    assert_eq!(site.pay(UNCANCELLABLE).await.text(), "Closed");
    let page = site.get(&stuck.page()).await;
    assert_omits(&page, &["was not made"]);
    assert_shows(&page, 200, &["or an operator has entered it"]);
}

pub(crate) async fn a_closed_unknown_outcome_shows_its_own_retention(site: Site) {
    let stuck = unknown_outcome(&site).await;
    let close = json!({ "close": { "status": 201, "body": null } });
    site.post("api/request", stuck.json(&close)).await;
    let page = site.get(&stuck.page()).await;
    assert_shows(&page, 200, &["kept for a week"]);
    assert_omits(&page, &["retention of this service"]);
}

pub(crate) async fn the_page_after_no_effect_does_not_doubt_the_decision(site: Site) {
    let stuck = unknown_outcome(&site).await;
    let form = stuck.form("").replace("step_result", "no_effect");
    let page = site.follow(site.submit(&stuck.page(), &form).await).await;
    assert_shows(&page, 200, &["has freed the key"]);
    assert_omits(&page, &["does not show", "Possible reasons"]);

    // Any later page cannot know why nothing is stored.
    let reasons = ["does not show", "has decided that it had no effect"];
    assert_shows(&site.get(&stuck.page()).await, 200, &reasons);
}

pub(crate) async fn the_reload_button_keeps_the_caller_and_the_route(site: Site) {
    let reload = PageForm::of(&lose_outcome(&site).await, "Reload");
    assert_eq!(reload.action, "lookup");
    let page = site.submit(&reload.action, &reload.hidden).await;
    assert_shows(&page, 200, &["<dd>ann</dd>", "POST /transfers"]);
}

pub(crate) async fn each_page_says_when_it_was_read(site: Site) {
    let request = site.fail_payment("ada").await.page();
    for path in ["overview", "journals", &request] {
        assert_shows(&site.get(path).await, 200, &["Read at <time>20"]);
    }
}
