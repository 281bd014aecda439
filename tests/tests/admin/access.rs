//! Who can reach the router, and from where.

use std::time::Duration;

use axum::{Router, body::Body, extract::Request};
use idempotent_runtime::testing::{Fault, Operation};
use idempotent_tests::{http::send, log::Log};
use reqwest::Url;
use serde_json::json;
use tokio::time::timeout;

use crate::site::{FORM, JSON, SCRIPT, Site, assert_escaped, assert_shows};

const ROUTES: [&str; 15] = [
    "",
    "overview",
    "journals",
    "request",
    "workflow",
    "lookup",
    "outbox",
    "style.css",
    "script.js",
    "api/overview",
    "api/journals",
    "api/request",
    "api/workflow",
    "api/lookup",
    "api/outbox",
];

#[tokio::test(start_paused = true)]
async fn every_route_needs_an_operator_with_a_name() {
    let site = Site::new();
    for path in ROUTES {
        for method in ["GET", "HEAD", "POST"] {
            let reply = site
                .request(method, path, &[("content-type", JSON)], "{}")
                .await;
            assert_eq!(reply.status, 401, "{method} {path}");
            assert!(reply.body.is_empty());
            let nameless = [("content-type", JSON), ("operator", "")];
            assert_eq!(
                site.request(method, path, &nameless, "{}").await.status,
                403
            );
        }
    }
    assert_eq!(site.store.seen(Operation::Read), 0);
}

#[tokio::test(start_paused = true)]
async fn no_response_can_be_framed_or_cached() {
    let site = Site::new();
    for path in ROUTES {
        let headers = site.get(path).await.headers;
        assert_eq!(headers["cache-control"], "no-store");
        let policy = headers["content-security-policy"].to_str().unwrap();
        assert!(policy.contains("default-src 'none'") && policy.contains("frame-ancestors 'none'"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_reader_cannot_decide_or_steer() {
    let site = Site::new();
    let stuck = site.fail_payment("ada").await;
    let page = site
        .request("GET", &stuck.page(), &[("operator", "reader")], "")
        .await;
    assert_shows(&page, 200, &["Provider key"]);
    assert!(!page.text().contains("<form"));

    let json = stuck.json(&json!("no_effect")).to_string();
    let pause = json!({ "id": stuck.id, "action": "pause", "reason": "ticket 17" });
    for (path, content_type, body) in [
        (&*stuck.page(), FORM, stuck.form("1")),
        ("api/request", JSON, json),
        ("api/workflow", JSON, pause.to_string()),
    ] {
        assert_shows(
            &site.post_as("reader", path, content_type, &body).await,
            403,
            &["may only read"],
        );
    }
    assert_eq!(site.stuck("ada").await, stuck);
}

#[tokio::test(start_paused = true)]
async fn another_site_can_link_but_not_post_or_read() {
    let site = Site::new();
    let stuck = site.fail_payment("ada").await;
    let post = async |path: &str, source| {
        let headers = [("operator", "olga"), ("content-type", FORM), source];
        site.request("POST", path, &headers, &stuck.form("1"))
            .await
            .status
    };
    for source in [
        ("sec-fetch-site", "cross-site"),
        ("sec-fetch-site", "same-site"),
        ("origin", "https://shop.example.evil.example"),
        ("origin", "https://shop.example:8443"),
        ("origin", "null"),
        ("user-agent", "a browser that names no origin"),
    ] {
        for path in [
            &stuck.page(),
            "workflow",
            "outbox",
            "api/request",
            "api/workflow",
            "api/outbox",
        ] {
            assert_eq!(post(path, source).await, 403, "{path} {source:?}");
        }
    }
    let script = [
        ("operator", "olga"),
        ("content-type", JSON),
        ("origin", "https://evil.example"),
    ];
    let body = stuck.json(&json!("no_effect")).to_string();
    for (method, path) in [("GET", "api/journals"), ("POST", "api/request")] {
        assert_eq!(site.request(method, path, &script, &body).await.status, 403);
    }
    assert_eq!(site.stuck("ada").await, stuck);

    let link = [("operator", "olga"), ("sec-fetch-site", "cross-site")];
    assert_eq!(
        site.request("GET", &stuck.page(), &link, "").await.status,
        200
    );
    assert_eq!(
        post(&stuck.page(), ("origin", "http://shop.example")).await,
        303
    );
}

#[tokio::test(start_paused = true)]
async fn scripts_in_subjects_references_results_errors_and_forms_are_escaped() {
    let site = Site::new();
    let stuck = site.fail_payment(SCRIPT).await;
    for path in [
        "overview",
        "journals",
        &stuck.page(),
        "journals?route=%22%3E%3Cscript%3Ealert(1)",
        "journals?subject=%22%3E%3Cscript%3Ealert(1)",
        "journals?reference=%22%3E%3Cscript%3Ealert(1)",
    ] {
        assert_escaped(&site.get(path).await);
    }
    assert_escaped(&site.submit(&stuck.page(), &stuck.form(SCRIPT)).await);
    assert_escaped(&site.submit("lookup", &format!("id={SCRIPT}")).await);
    let (path, form) = (
        format!("workflow?id={}", stuck.id),
        format!("action=pause&reason={SCRIPT}"),
    );
    assert_escaped(&site.submit(&path, &form).await);
    assert_shows(
        &site.get(&stuck.page()).await,
        200,
        &["no answer for &#34;"],
    );

    site.submit(&stuck.page(), &stuck.form("\"ch_1\"")).await;
    assert_eq!(site.pay(SCRIPT).await.status, 200);
    assert_escaped(&site.get(&stuck.page()).await);
}

#[tokio::test(start_paused = true)]
async fn a_change_is_logged_even_if_the_operator_disconnects() {
    let (log, _guard) = Log::begin();
    let site = Site::new();
    let stuck = site.fail_payment("ada").await;
    site.store.next(
        Operation::Journal,
        Fault::DelayReply(Duration::from_millis(50)),
    );
    let decision = site.post(
        "api/request",
        stuck.json(&json!({ "step_result": "secret" })),
    );
    timeout(Duration::from_millis(10), decision)
        .await
        .unwrap_err();

    assert_eq!(site.pay("ada").await.text(), "secret");
    let line = &log.with(r#"operator="olga""#)[0];
    assert!(
        line.contains(r#"reason="ticket 17""#) && line.contains(&stuck.id),
        "{line}"
    );
    assert!(log.with("secret").is_empty());
}

#[tokio::test(start_paused = true)]
async fn all_links_work_wherever_the_router_is_mounted() {
    let site = Site::new();
    site.fail_payment("ada").await;
    let admin = || site.admin.clone().into_router();
    let service_at = |path| Router::new().nest_service(path, admin());
    for (app, path) in [
        (admin(), "/"),
        (service_at("/ops"), "/ops"),
        (service_at("/ops"), "/ops/"),
        (service_at("/ops/"), "/ops/"),
        (service_at("/{id}"), "/https:evil.example"),
        (Router::new().nest("/{id}/ops", admin()), "/7/ops"),
        (Router::new().nest("/{id}", service_at("/ops")), "/7/ops/"),
    ] {
        let get = async |url: &Url| {
            assert_eq!(url.host_str(), Some("shop.example"));
            let request = Request::get(url.as_str()).header("operator", "olga");
            send(&app, request.body(Body::empty()).unwrap()).await
        };
        let root = Url::parse(&format!("http://shop.example{path}")).unwrap();
        let redirect = get(&root).await;
        let overview = root
            .join(redirect.headers["location"].to_str().unwrap())
            .unwrap();
        let page = get(&overview).await;
        assert_shows(&page, 200, &["request?id="]);
        for rest in page.text().split("href=\"").skip(1) {
            let link = overview.join(rest.split('"').next().unwrap()).unwrap();
            assert_eq!(get(&link).await.status, 200, "{link}");
        }
    }
}

/// As `NormalizePathLayer` does, before the router sees the request.
#[tokio::test(start_paused = true)]
async fn the_root_leads_to_the_overview_if_a_layer_trims_trailing_slashes() {
    let site = Site::new();
    for root in ["/admin", "/admin/"] {
        let mut url = Url::parse(&format!("http://shop.example{root}")).unwrap();
        for _ in 0..3 {
            let request = Request::get(url.path().trim_end_matches('/')).header("operator", "olga");
            let reply = site.send(request.body(Body::empty()).unwrap()).await;
            if let Some(location) = reply.headers.get("location") {
                url = url.join(location.to_str().unwrap()).unwrap();
            }
        }
        assert_eq!(url.path(), "/admin/overview", "{root}");
    }
}
