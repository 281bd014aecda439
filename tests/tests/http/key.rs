//! The header with the key: requests without it, and keys that are malformed or written in another
//! way.

use axum::{
    Router,
    body::Body,
    extract::{Request, State},
    http::HeaderValue,
    routing::post,
};
use idempotent_runtime::{IdempotencyKey, Subject, idempotent};
use idempotent_tests::http::{InMemory, Outcome, Runs, keyed, post as post_to, send};

#[idempotent]
async fn create(State(runs): State<Runs>) -> String {
    runs.add().to_string()
}

#[idempotent(required)]
async fn strict(State(runs): State<Runs>) -> String {
    runs.add().to_string()
}

fn app(in_memory: &InMemory) -> (Router, Runs) {
    let runs = Runs::default();
    let router = Router::new()
        .route("/", post(create).get(create))
        .route("/strict", post(strict).get(strict))
        .with_state(runs.clone());
    (in_memory.on(router), runs)
}

#[tokio::test]
async fn requests_without_a_key_always_run() {
    let in_memory = InMemory::shared();
    let (app, runs) = app(&in_memory);
    for n in 1..=3 {
        let reply = send(&app, post_to("/").body(Body::empty()).unwrap()).await;
        reply.assert_fresh(200);
        assert_eq!(reply.text(), n.to_string());
    }
    assert_eq!((runs.count(), in_memory.store.len()), (3, 0));
}

#[tokio::test]
async fn a_missing_key_is_rejected_where_the_handler_requires_one() {
    let in_memory = InMemory::shared();
    let (app, runs) = app(&in_memory);
    let reply = send(&app, post_to("/strict").body(Body::empty()).unwrap()).await;
    assert_eq!(
        (reply.status.as_u16(), &*reply.problem()),
        (400, "urn:idempotency:key-missing")
    );
    assert!(reply.text().contains("idempotency-key"), "{}", reply.text());
    assert_eq!((runs.count(), in_memory.store.len()), (0, 0));
}

#[tokio::test]
async fn safe_methods_ignore_the_key() {
    let in_memory = InMemory::shared();
    let (app, runs) = app(&in_memory);
    for path in ["/", "/strict"] {
        for _ in 0..2 {
            let request = Request::get(path).header("idempotency-key", "k");
            assert!(
                !send(&app, request.body(Body::empty()).unwrap())
                    .await
                    .is_replay()
            );
        }
    }
    assert_eq!((runs.count(), in_memory.store.len()), (4, 0));
}

#[tokio::test]
async fn malformed_keys_are_rejected() {
    let in_memory = InMemory::shared();
    let (app, runs) = app(&in_memory);
    let long = "k".repeat(256);
    let malformed: [&[u8]; 18] = [
        b"",
        b"   ",
        b"\t",
        b"\"\"",
        b"\"  \"",
        b"a, b",
        b"a,b",
        b"\"abc",
        b"\"a\" \"b\"",
        b"\"a\\n\"",
        b"k\xc3\xa9y",
        b"\"k\xff\"",
        b"a b",
        long.as_bytes(),
        // A list, or bytes that are not ASCII, after a parameter.
        b"\"a\";p=1, \"b\"",
        b"a;p, b",
        b"a;p=\xc3\xa9",
        b"\"a\";p=\xff",
    ];
    for key in malformed {
        let request = post_to("/").header("idempotency-key", HeaderValue::from_bytes(key).unwrap());
        let reply = send(&app, request.body(Body::empty()).unwrap()).await;
        assert_eq!(reply.status, 400, "{key:?}");
        assert_eq!(reply.problem(), "urn:idempotency:key-malformed", "{key:?}");
        assert!(
            reply.text().contains("`idempotency-key` header"),
            "{}",
            reply.text()
        );
    }
    let twice = post_to("/")
        .header("idempotency-key", "a")
        .header("idempotency-key", "a");
    let reply = send(&app, twice.body(Body::empty()).unwrap()).await;
    assert_eq!(reply.problem(), "urn:idempotency:key-malformed");
    assert_eq!((runs.count(), in_memory.store.len()), (0, 0));
}

#[tokio::test]
async fn a_string_and_a_token_are_the_same_key() {
    let (app, runs) = app(&InMemory::shared());
    assert!(!send(&app, keyed("/", "abc", "")).await.is_replay());
    for same in ["\"abc\"", " abc ", "\"abc\";v=1"] {
        assert!(send(&app, keyed("/", same, "")).await.is_replay(), "{same}");
    }
    assert!(
        !send(&app, keyed("/", "ABC", "")).await.is_replay(),
        "keys are case-sensitive"
    );
    assert!(
        !send(&app, keyed("/", &"k".repeat(255), ""))
            .await
            .is_replay()
    );
    assert!(!send(&app, keyed("/", r#""a\"b\\c""#, "")).await.is_replay());
    assert_eq!(runs.count(), 4);
}

/// A client that sends its key without quotes does not mean a parameter.
#[tokio::test]
async fn keys_that_differ_after_a_semicolon_are_two_keys() {
    let (app, runs) = app(&InMemory::shared());
    for order in ["customer-7;order-1", "customer-7;order-2"] {
        for replay in [false, true] {
            let reply = send(&app, keyed("/", order, "")).await;
            assert_eq!(reply.outcome(), Outcome::new(200, replay), "{order}");
        }
    }
    assert_eq!(runs.count(), 2);
}

#[test]
fn debug_output_shows_neither_a_key_nor_a_subject() {
    let key: IdempotencyKey = "secret".parse().unwrap();
    assert_eq!(key.as_ref(), "secret");
    assert_eq!(format!("{key:?}"), "IdempotencyKey(..)");
    assert_eq!(format!("{:?}", Subject::new("alice")), "Subject(..)");
}

pub(crate) const PLACEHOLDERS: [&str; 6] = [
    "undefined:undefined",
    "undefined",
    "null",
    "None",
    "NaN",
    "00000000-0000-0000-0000-000000000000",
];

#[tokio::test]
async fn only_the_server_rejects_a_key_that_stands_for_a_missing_value() {
    let (app, runs) = app(&InMemory::shared());
    for placeholder in PLACEHOLDERS {
        for key in [placeholder, &format!("\"{placeholder}\"")] {
            let reply = send(&app, keyed("/", key, "")).await;
            assert_eq!(reply.problem(), "urn:idempotency:key-malformed", "{key}");
            assert!(reply.text().contains("the client has a bug"));
        }
        placeholder.parse::<IdempotencyKey>().unwrap();
    }
    assert_eq!(runs.count(), 0);
    for key in ["NULL", "none", "nil", "0", "order-undefined"] {
        send(&app, keyed("/", key, "")).await.assert_fresh(200);
    }
}
