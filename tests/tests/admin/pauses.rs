//! Nobody ends a colleague's pause without being told. Each operator has a replica of their own.

use std::collections::BTreeMap;

use idempotent_tests::{http::Reply, service::Service};
use serde_json::{Value, json};

use crate::{
    colleagues::{CANCEL, PAUSE, RESUME, two_replicas},
    payment::REFUSED,
    site::{FORM, PageForm, Site, assert_omits, assert_shows},
};

const OWN: &str = "Ends your pause";
const FOREIGN: &str = "may be a colleague's";
const GREEN: &str = "banner good";

/// A browser without JavaScript, which keeps its cookies.
struct Visitor {
    site: Site,
    name: &'static str,
    cookies: BTreeMap<String, String>,
}

impl Visitor {
    fn new(site: Site) -> Self {
        Self {
            site,
            name: "olga",
            cookies: BTreeMap::new(),
        }
    }

    async fn send(&mut self, method: &str, path: &str, body: &str) -> Reply {
        let cookies: Vec<_> = self.cookies.values().map(String::as_str).collect();
        let headers = [
            ("operator", self.name),
            ("cookie", &cookies.join("; ")),
            ("content-type", FORM),
            ("sec-fetch-site", "same-origin"),
        ];
        let reply = self.site.request(method, path, &headers, body).await;
        for line in reply.headers.get_all("set-cookie") {
            let (cookie, _) = line.to_str().unwrap().split_once(';').unwrap();
            let (name, _) = cookie.split_once('=').unwrap();
            self.cookies.insert(name.to_owned(), cookie.to_owned());
        }
        reply
    }

    async fn open(&mut self, customer: &str) -> Reply {
        let path = format!("request?id={}", self.site.id(customer).await);
        self.send("GET", &path, "").await
    }

    /// Sends the form, and does not follow its redirect.
    async fn submit(&mut self, form: &PageForm) {
        let body = format!("{}&json=1&reason=ticket+17&confirmed=true", form.hidden);
        assert_shows(&self.send("POST", &form.action, &body).await, 303, &[]);
    }

    async fn press(&mut self, customer: &str, button: &str) -> Reply {
        let form = PageForm::of(&self.open(customer).await, button);
        self.submit(&form).await;
        self.open(customer).await
    }
}

#[track_caller]
fn assert_own(page: &Reply) {
    assert_shows(page, 200, &[OWN]);
    assert_omits(page, &[FOREIGN]);
}

#[track_caller]
fn assert_foreign(page: &Reply) {
    assert_shows(page, 200, &[FOREIGN, "banner warn"]);
    assert_omits(page, &[OWN, GREEN]);
}

pub(crate) async fn a_second_pause_applies_and_reports_the_first(service: Service) {
    let (olga, omar) = two_replicas(service).await;
    let older_page = olga.open_form(REFUSED, PAUSE).await;
    omar.steer(REFUSED, "pause").await;
    let omars_resume = omar.open_form(REFUSED, RESUME).await;

    let mut olga = Visitor::new(olga);
    olga.submit(&older_page).await;
    let page = olga.open(REFUSED).await;
    assert_shows(&page, 200, &["was paused already"]);
    assert_foreign(&page);
    assert_foreign(&olga.open(REFUSED).await);
    assert_eq!(omars_resume.confirm(&omar).await.status, 409);
}

pub(crate) async fn a_later_pause_does_not_look_like_ones_own(service: Service) {
    let (olga, omar) = two_replicas(service).await;
    let mut olga = Visitor::new(olga);
    for actions in [&["resume", "pause"][..], &["pause"]] {
        assert_shows(&olga.press(REFUSED, PAUSE).await, 200, &[GREEN]);
        assert_own(&olga.open(REFUSED).await);
        for action in actions {
            omar.steer(REFUSED, action).await;
        }
        assert_foreign(&olga.open(REFUSED).await);
        olga.press(REFUSED, RESUME).await;
    }

    // The colleague can also be faster than the redirect.
    let form = PageForm::of(&olga.open(REFUSED).await, PAUSE);
    olga.submit(&form).await;
    omar.steer(REFUSED, "pause").await;
    assert_foreign(&olga.open(REFUSED).await);
}

pub(crate) async fn a_decision_or_a_cancel_does_not_change_whose_pause_it_is(site: Site) {
    site.fail_payment("ada").await;
    site.fail_payment("bob").await;
    site.steer("bob", "pause").await;
    let mut olga = Visitor::new(site);
    olga.press("ada", PAUSE).await;
    for button in ["Store decision", CANCEL] {
        assert_foreign(&olga.press("bob", button).await);
        assert_own(&olga.press("ada", button).await);
    }

    olga.name = "omar";
    assert_foreign(&olga.open("ada").await);
}

pub(crate) async fn the_api_ends_a_pause_only_with_its_version(service: Service) {
    let (tool, omar) = two_replicas(service).await;
    let id = tool.id(REFUSED).await;
    let body = |action| json!({ "id": id, "action": action, "reason": "x" });
    let mut with_null = body("resume");
    with_null["control_version"] = Value::Null;

    omar.steer(REFUSED, "pause").await;
    for resume in [body("resume"), with_null] {
        let rejected = tool.post("api/workflow", resume).await;
        assert_shows(&rejected, 409, &["`control_version`"]);
        assert_eq!(omar.look_up(REFUSED).await["state"], "paused");
    }

    omar.steer(REFUSED, "resume").await;
    for action in ["resume", "cancel", "resume"] {
        assert_eq!(tool.post("api/workflow", body(action)).await.status, 204);
    }
}
