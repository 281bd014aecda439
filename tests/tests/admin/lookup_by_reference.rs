//! The lookup finds an open workflow by the reference that its client was given.

use idempotent_runtime::{Subject, testing::Operation};
use idempotent_tests::{http::keyed, service::Service};
use serde_json::json;

use crate::{
    lookup::submit,
    payment::{Payment, UNAPPROVED},
    site::{SCRIPT, Site, assert_escaped, assert_omits, assert_shows, json_of},
};

const SIMILAR: &str = "Similar, but not what you typed";

pub(crate) async fn a_reference_finds_its_open_workflow(site: Site) {
    for customer in ["ada", UNAPPROVED, &"long".repeat(100)] {
        let told = json_of(&site.pay(customer).await)["reference"].take();
        let id = site.id(customer).await;
        let found = site.post("api/lookup", json!({ "reference": told })).await;
        assert_eq!(json_of(&found)["id"], id, "{}", found.text());
        let page = submit(&site, &[("reference", &format!("order of {customer}"))]).await;
        assert_shows(&page, 200, &[&id, "<dd>payment</dd>"]);
    }
    assert_shows(&site.get("lookup").await, 200, &["name=\"reference\""]);
    assert_escaped(&submit(&site, &[("reference", SCRIPT)]).await);
}

pub(crate) async fn a_similar_or_misplaced_reference_is_only_a_suggestion(site: Site) {
    let id = site.fail_payment("ada").await.id;
    site.fail_payment("adam").await;
    for (field, text) in [
        ("workflow_id", "order of ada"),
        ("id", "order of ada"),
        ("reference", "order of ada "),
        ("reference", "\"order of ada\""),
        ("reference", "Order of Ada"),
    ] {
        let miss = json_of(&site.post("api/lookup", json!({ field: text })).await);
        assert!(miss["journal"].is_null(), "{miss}");
        assert_eq!(miss["suggestions"][0]["id"], id, "{field} {text}");
        assert!(miss["suggestions"][1].is_null(), "{miss}");
        let page = submit(&site, &[(field, text)]).await;
        assert!(page.text().contains(SIMILAR), "{field} {text}");
        assert_omits(&page, &["Nothing is stored"]);
    }
    for filter in ["reference=%22order+of+ada%22", "subject=+`ada`"] {
        let list = site.get(&format!("journals?{filter}")).await;
        assert_shows(&list, 200, &[SIMILAR, ">order of ada</a>"]);
    }
    for filter in ["reference=%22%22", "subject=+"] {
        assert_omits(&site.get(&format!("journals?{filter}")).await, &[SIMILAR]);
    }
}

pub(crate) async fn the_reference_of_a_finished_workflow_gets_advice(site: Site) {
    let stuck = site.fail_payment("ada").await;
    site.submit(&stuck.page(), &stuck.form("\"ch_1\"")).await;
    assert_eq!(site.pay("ada").await.status, 200);
    let lookup = json!({ "reference": "order of ada" });
    for reply in [
        site.post("api/lookup", lookup).await,
        submit(&site, &[("reference", "order of ada")]).await,
    ] {
        let advice = ["may have finished", "caller, route and key"];
        assert_shows(&reply, 404, &advice);
        assert_omits(&reply, &["othing is stored", "Not every"]);
    }

    // Many services use the same text as the id of `start` and as the reference.
    let started = site.runtime.start("invoice-7", Payment::of("bob"));
    started.await.unwrap();
    let lookup = json!({ "reference": "invoice-7" });
    let miss = json_of(&site.post("api/lookup", lookup).await);
    let searched = &miss["suggestions"][0]["searched"];
    assert_eq!(*searched, json!({ "workflow_id": "invoice-7" }));
}

pub(crate) async fn workflows_with_the_same_reference_are_all_offered(site: Site) {
    for caller in ["ada", "bob"] {
        let mut request = keyed("/pay", "purchase", "tea");
        request.extensions_mut().insert(Subject::new(caller));
        site.send(request).await;
    }
    let page = submit(&site, &[("reference", "order of tea")]).await;
    assert_shows(&page, 409, &["Several", "<dd>ada</dd>", "<dd>bob</dd>"]);
    assert_omits(&page, &[SIMILAR, "may have finished", ">Scheduled<"]);
}

#[tokio::test(start_paused = true)]
async fn a_search_by_reference_stops_after_ten_thousand_journals_and_says_so() {
    let site = Site::from(Service::default());
    site.fail_payment("eve").await;
    for number in 0..12_000 {
        let id = number.to_string();
        site.runtime.start(&id, Payment::of("ada")).await.unwrap();
    }
    let before = site.store.seen(Operation::Read);
    let miss = submit(&site, &[("reference", "order of bob")]).await;
    assert_shows(
        &miss,
        404,
        &["cut short", "Not every open workflow was searched"],
    );
    // Ten pages of journals, and one workflow id.
    assert_eq!(site.store.seen(Operation::Read) - before, 11);

    let unsure = submit(&site, &[("reference", "order of eve")]).await;
    assert_shows(
        &unsure,
        409,
        &["may have this reference too", "<dd>eve</dd>"],
    );
}
