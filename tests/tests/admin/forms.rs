//! Each form says exactly what it will change.

use idempotent_runtime::testing::Fault;
use idempotent_tests::{http::Reply, service::Service};

use crate::{
    payment::{UNAPPROVED, UNSHIPPABLE},
    site::{SCRIPT, Site, assert_escaped, assert_omits, assert_shows},
};

/// The HTML of each action that a page offers, in their order.
fn actions(page: &Reply) -> Vec<String> {
    let html = page.text();
    let actions = html.split("<details").skip(1);
    actions
        .map(|rest| rest.split_once("</details>").unwrap().0.to_owned())
        .collect()
}

/// Returns the HTML of the action with this title, after checking that it has these parts.
#[track_caller]
fn assert_action(page: &Reply, title: &str, parts: &[&str]) -> String {
    let action = actions(page).into_iter().find(|it| it.contains(title));
    assert!(action.is_some(), "no {title:?} in {}", page.text());
    let action = action.unwrap();
    for part in parts {
        assert!(action.contains(part), "no {part:?} in {action}");
    }
    action
}

pub(crate) async fn a_correction_names_its_step_and_comes_after_the_failing_one(service: Service) {
    let (site, other) = (Site::from(service.clone()), Site::from(service));
    other.fail_payment(UNSHIPPABLE).await;
    for is_paused in [false, true] {
        if is_paused {
            other.steer(UNSHIPPABLE, "pause").await;
        }
        let page = site.page_of(UNSHIPPABLE).await;
        let first = &actions(&page)[0];
        assert!(first.contains("Resume workflow"), "{first}");
        assert!(first.contains("<code>ship</code>"), "{first}");
        let parts = [
            "Correct the last result: <code>charge</code>",
            "The failing step is <code>ship</code>",
            "ch_77",
            "I want to replace the result of <code>charge</code>",
        ];
        let correction = assert_action(&page, "Correct the last result", &parts);
        assert!(!correction.contains("Declined"), "{correction}");
    }

    for button in ["Cancel workflow", "Resume workflow"] {
        let form = site.open_form(UNSHIPPABLE, button).await;
        assert_eq!(form.confirm(&site).await.status, 303);
    }
    assert_eq!(other.pay(UNSHIPPABLE).await.text(), "refunded ch_77");
}

pub(crate) async fn each_decision_names_its_step(site: Site) {
    const CHARGE: &[&str] = &["<code>charge</code>"];
    let stuck = site.fail_payment("ada").await;
    let page = site.get(&stuck.page()).await;
    assert!(actions(&page)[0].contains("has a result"));
    for title in ["has a result", "had no effect", "Resume workflow"] {
        assert_action(&page, title, CHARGE);
    }
    // No page lists finished requests.
    assert_omits(&page, &["open a request"]);

    // A result of the wrong type fails at its own step.
    let result = serde_json::json!({ "step_result": [SCRIPT] });
    site.post("api/request", stuck.json(&result)).await;
    site.pay("ada").await;
    let page = site.get(&stuck.page()).await;
    assert_action(&page, "Correct the last result", &["alert(1)"]);
    assert_action(&page, "Close with a response", CHARGE);
    assert_omits(&page, &["The failing step is"]);
    assert_escaped(&page);
}

pub(crate) async fn the_form_of_a_wait_has_the_examples_of_a_wait(site: Site) {
    site.pay(UNAPPROVED).await;
    site.steer(UNAPPROVED, "pause").await;
    let page = site.page_of(UNAPPROVED).await;
    let form = assert_action(&page, "End the wait", &["<code>approval</code>"]);
    assert!(!form.contains("ch_1"), "{form}");
}

pub(crate) async fn a_form_still_says_what_it_changes_during_an_outage(site: Site) {
    site.fail_payment("ada").await;
    let mut form = site.open_form("ada", "Store decision").await;
    form.hidden = form.hidden.replace("step_result", "no_effect");
    site.store.down(Fault::Fail);
    let page = form.confirm(&site).await;
    assert_shows(&page, 503, &["<code>charge</code> had no effect"]);
}

pub(crate) async fn text_without_quotes_gets_advice(site: Site) {
    let stuck = site.fail_payment("ada").await;
    let text = site.submit(&stuck.page(), &stuck.form("ch_77")).await;
    assert_shows(&text, 422, &["write text in double quotes"]);
    assert_omits(&text, &["column 1"]);
    let object = site.submit(&stuck.page(), &stuck.form("{\"id\" 7}")).await;
    assert_shows(&object, 422, &["column 7"]);
}
