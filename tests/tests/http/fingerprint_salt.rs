//! A reader of the store can neither see that two requests have the same body, nor check a guess.

use std::collections::HashSet;

use axum::{Json, Router, http::HeaderMap, routing::post};
use idempotent_runtime::{
    Caller, Settings, Subject, idempotent,
    store::{StorageKey, Store as _},
};
use idempotent_tests::http::{InMemory, keyed, send};
use serde_json::{Value, json};

const BODY: &str = r#"{"amount":5,"pin":"1234"}"#;

#[idempotent]
async fn plain(_body: String) {}

#[idempotent(ignore("/pin"))]
async fn lenient(_body: String) {}

#[idempotent(key = headers.get("idempotency-key"), compare = body)]
async fn compared(headers: HeaderMap, body: String) {
    drop((headers, body));
}

/// Sends a request, and returns its storage key and the hexadecimal digest of its fingerprint.
async fn stored(path: &str, caller: &str, key: &str) -> (StorageKey, String) {
    let in_memory = InMemory::with(Caller::subject(), Settings::default());
    let router = Router::new()
        .route("/plain", post(plain))
        .route("/lenient", post(lenient))
        .route("/compared", post(compared));
    let subject = Subject::new(caller);
    let mut request = keyed(path, key, BODY);
    request.extensions_mut().insert(subject.clone());
    send(&in_memory.on(router), request).await.assert_fresh(200);

    let route = format!("POST {path}");
    let operator = in_memory.runtime.operator();
    let id = operator.id_of(Some(&subject), &route, key).await;
    let id = id.unwrap().unwrap();
    let entry = in_memory.store.get(&id).await.unwrap().unwrap();
    let text = String::from_utf8(entry.to_bytes().into()).unwrap();
    let digest = text.split([':', '\n']).nth(1).unwrap();
    (id, digest.to_owned())
}

#[tokio::test]
async fn both_halves_of_a_fingerprint_differ_between_keys_and_between_callers() {
    for path in ["/plain", "/lenient", "/compared"] {
        let mut halves = HashSet::new();
        for (caller, key) in [("alice", "one"), ("alice", "two"), ("bob", "one")] {
            let (_, digest) = stored(path, caller, key).await;
            let (first, second) = digest.split_at(32);
            halves.extend([first, second].map(str::to_owned));
        }
        assert_eq!(halves.len(), 6, "{path}");
    }
}

// The storage key alone would pass the test above, but a reader of the store knows it.
#[cfg(feature = "servers")]
#[tokio::test]
async fn a_guess_of_the_body_can_be_checked_only_with_the_key_of_the_client() {
    use sha2::{Digest as _, Sha256};

    let with_length = format!("{}:{BODY}", BODY.len());
    for (path, hashed, position) in [
        ("/plain", BODY, 0),
        ("/lenient", BODY, 0),
        ("/lenient", r#"{"amount":5,}"#, 32),
        ("/compared", with_length.as_str(), 0),
    ] {
        let (id, digest) = stored(path, "alice", "secret").await;
        let mut hasher = Sha256::new();
        for part in [b"secret".as_slice(), id.as_bytes(), path.as_bytes()] {
            hasher.update((part.len() as u64).to_be_bytes());
            hasher.update(part);
        }
        let guess: [u8; 32] = hasher.chain_update(hashed).finalize().into();
        let half = u128::from_be_bytes(*guess.first_chunk().unwrap());
        let half = format!("{half:032x}");
        assert_eq!(digest.find(&half), Some(position), "{path} {hashed}");
    }
}

#[idempotent(compare = transfer["amount"])]
async fn only_amount(Json(transfer): Json<Value>) {}

#[idempotent(compare = ())]
async fn no_field(_body: String) {}

#[tokio::test]
async fn compare_keeps_a_pin_out_of_the_fingerprint() {
    let in_memory = InMemory::with(Caller::shared(), Settings::default());
    let router = Router::new()
        .route("/amount", post(only_amount))
        .route("/none", post(no_field));
    let app = in_memory.on(router);
    let transfer = async |path, key, amount: u32, pin: &str| {
        let body = json!({ "amount": amount, "pin": pin });
        let mut request = keyed(path, key, body.to_string());
        request
            .headers_mut()
            .insert("content-type", "application/json".parse().unwrap());
        send(&app, request).await
    };

    for path in ["/amount", "/none"] {
        transfer(path, "k", 5, "1234").await.assert_fresh(200);
        // The header is read as on any route, so quotes make no new key.
        assert!(transfer(path, r#""k""#, 5, "9999").await.is_replay());
    }
    assert_eq!(transfer("/amount", "k", 6, "1234").await.status, 422);
}
