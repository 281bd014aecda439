//! Which requests are the same: bodies, paths and forms are compared, and some members can be
//! ignored.

use axum::{
    Router,
    body::{Body, Bytes},
    extract::{Multipart, Request, State},
    routing::post,
};
use idempotent_runtime::idempotent;
use idempotent_tests::http::{
    InMemory,
    Outcome::{Fresh, Replayed},
    Runs, keyed, post as post_to, send,
};

#[idempotent]
async fn create(State(runs): State<Runs>, body: Bytes) -> String {
    format!("{} {}", runs.add(), body.len())
}

#[idempotent(name = "lenient", ignore("/sentAt", "/meta/attempt"))]
async fn lenient(State(runs): State<Runs>, body: String) -> String {
    format!("{} {body}", runs.add())
}

#[idempotent]
async fn form(State(runs): State<Runs>, mut form: Multipart) -> String {
    let mut text = runs.add().to_string();
    while let Some(field) = form.next_field().await.unwrap() {
        text += &field.text().await.unwrap();
    }
    text
}

#[idempotent]
async fn close(State(runs): State<Runs>) -> String {
    runs.add().to_string()
}

fn app() -> (Router, Runs) {
    let runs = Runs::default();
    let router = Router::new()
        .route("/", post(create))
        .route("/lenient", post(lenient))
        .route("/form", post(form))
        .route("/tickets/{id}/close", post(close))
        .with_state(runs.clone());
    (InMemory::shared().on(router), runs)
}

#[tokio::test]
async fn a_body_is_the_same_in_one_piece_or_in_chunks() {
    let (app, runs) = app();
    let bodies: [Vec<u8>; 5] = [
        vec![],
        vec![7],
        vec![1; 65_536],
        vec![2; 65_537],
        vec![3; 1024 * 1024],
    ];
    let mut sent = 0;
    for (n, body) in bodies.iter().enumerate() {
        // Zero means that the body is sent whole, with its length, and not in chunks.
        for chunk in [0, 1000, 7777] {
            let request = || {
                let body = if chunk == 0 {
                    Body::from(body.clone())
                } else {
                    chunked(body, chunk)
                };
                keyed("/", &format!("k{n}-{chunk}"), body)
            };
            let first = send(&app, request()).await;
            sent += 1;
            first.assert_fresh(200);
            assert_eq!(first.text(), format!("{sent} {}", body.len()));
            assert!(
                send(&app, request()).await.is_replay(),
                "{} bytes by {chunk}",
                body.len()
            );
            assert!(
                send(&app, keyed("/", &format!("k{n}-{chunk}"), body.clone()))
                    .await
                    .is_replay()
            );
        }
    }
    assert_eq!(runs.count(), 15);
}

fn chunked(body: &[u8], size: usize) -> Body {
    let chunks: Vec<Result<Bytes, std::io::Error>> = body
        .chunks(size)
        .map(|chunk| Ok(Bytes::copy_from_slice(chunk)))
        .collect();
    Body::from_stream(futures_util::stream::iter(chunks))
}

#[tokio::test]
async fn ignored_members_may_change_between_attempts() {
    let (app, runs) = app();
    let first = send(
        &app,
        keyed(
            "/lenient",
            "k",
            r#"{"a":1,"sentAt":"09:00","meta":{"attempt":1,"b":2}}"#,
        ),
    )
    .await;
    let again = send(
        &app,
        keyed(
            "/lenient",
            "k",
            r#"{"meta":{"b":2,"attempt":2}, "sentAt":"09:01", "a":1}"#,
        ),
    )
    .await;
    assert!(again.is_replay() && again.body == first.body);
    for other in [
        r#"{"a":2,"meta":{"b":2}}"#,
        r#"{"a":1,"meta":{"b":3}}"#,
        r#"{"a":1}"#,
    ] {
        assert_eq!(
            send(&app, keyed("/lenient", "k", other)).await.status,
            422,
            "{other}"
        );
    }
    // The bytes of other bodies are compared.
    assert!(
        !send(&app, keyed("/lenient", "text", "{a"))
            .await
            .is_replay()
    );
    assert!(
        send(&app, keyed("/lenient", "text", "{a"))
            .await
            .is_replay()
    );
    for (key, other) in [("text", "{b"), ("text", "{}"), ("k", "{")] {
        assert_eq!(send(&app, keyed("/lenient", key, other)).await.status, 422);
    }
    assert_eq!(runs.count(), 2);
}

/// The next version of the service may ignore other members, or none.
#[tokio::test]
async fn a_retry_is_recognized_by_a_version_that_ignores_other_members() {
    #[idempotent(name = "lenient", ignore("/sentAt"))]
    async fn other(State(runs): State<Runs>, body: String) -> String {
        format!("{} {body}", runs.add())
    }
    #[idempotent(name = "lenient")]
    async fn strict(State(runs): State<Runs>, body: String) -> String {
        format!("{} {body}", runs.add())
    }
    let runs = Runs::default();
    let in_memory = InMemory::shared();
    let versions = [post(lenient), post(other), post(strict)].map(|handler| {
        let router = Router::new().route("/", handler);
        in_memory.on(router.with_state(runs.clone()))
    });
    for (n, first) in versions.iter().enumerate() {
        let (key, body) = (n.to_string(), r#"{"a":1,"sentAt":"09:00"}"#);
        send(first, keyed("/", &key, body)).await.assert_fresh(200);
        for later in &versions {
            assert!(send(later, keyed("/", &key, body)).await.is_replay(), "{n}");
            let reply = send(later, keyed("/", &key, r#"{"a":2,"sentAt":"09:00"}"#)).await;
            assert_eq!(reply.status, 422, "{n}");
        }
        let reply = send(
            &versions[2],
            keyed("/", &key, r#"{"a":1,"sentAt":"09:01"}"#),
        )
        .await;
        assert_eq!(reply.status, 422, "{n}: this version ignores nothing");
    }
    assert_eq!(runs.count(), 3);

    // Only the first version ignores this field.
    let request = || keyed("/", "k", r#"{"meta":{"attempt":1}}"#);
    send(&versions[0], request()).await.assert_fresh(200);
    send(&versions[1], request()).await.assert_replayed(200);
}

/// The status is 422, because 503 would ask the client to try again for ever.
#[tokio::test]
async fn another_body_is_rejected_even_if_it_is_not_json() {
    for (one, other) in [
        (r#"{"a":1}"#, "a=1"),
        ("a=1", r#"{"a":1}"#),
        (r#"{"a":1}"#, ""),
        (r#"{"a":1}"#, r#"{"a":1} {"a":2}"#),
        (r#"{"a":1}"#, r#"{"a":"\ud800"}"#),
    ] {
        let (app, runs) = app();
        let first = send(&app, keyed("/lenient", "k", one)).await;
        assert_eq!(first.outcome(), Fresh(200), "{one}");
        let reply = send(&app, keyed("/lenient", "k", other)).await;
        assert_eq!(reply.status, 422, "{one} then {other}: {}", reply.text());
        assert_eq!(runs.count(), 1);
    }
}

#[tokio::test]
async fn path_and_query_are_part_of_the_request() {
    let (app, runs) = app();
    send(&app, keyed("/tickets/1/close", "k", ""))
        .await
        .assert_fresh(200);
    assert_eq!(
        send(&app, keyed("/tickets/2/close", "k", "")).await.status,
        422
    );
    assert_eq!(
        send(&app, keyed("/tickets/1/close?now", "k", ""))
            .await
            .status,
        422
    );
    assert!(
        send(&app, keyed("/tickets/1/close", "k", ""))
            .await
            .is_replay()
    );
    assert_eq!(runs.count(), 1);
}

#[tokio::test]
async fn a_form_is_the_same_with_another_boundary() {
    let (app, runs) = app();
    let form = |boundary: &str, value: &str| {
        let body = format!(
            "--{boundary}\r\ncontent-disposition: form-data; name=\"a\"\r\n\r\n{value}\r\n--{boundary}--\r\n"
        );
        post_to("/form")
            .header("idempotency-key", "k")
            .header(
                "content-type",
                format!("multipart/form-data; boundary={boundary}"),
            )
            .body(Body::from(body))
            .unwrap()
    };
    let first = send(&app, form("one", "x")).await;
    first.assert_fresh(200);
    assert_eq!(first.text().as_str(), "1x");
    assert!(send(&app, form("two", "x")).await.is_replay());
    assert_eq!(send(&app, form("three", "y")).await.status, 422);
    assert_eq!(runs.count(), 1);
    for value in ["", "ends with an empty line\r\n\r\n"] {
        let (app, _) = self::app();
        assert_eq!(send(&app, form("one", value)).await.status, 200);
        assert!(send(&app, form("two", value)).await.is_replay());
    }
}

#[tokio::test]
async fn an_ambiguous_boundary_is_part_of_the_payload() {
    let form = |boundary: &str, value: &str| {
        format!(
            "--{boundary}\r\ncontent-disposition: form-data; name=\"a\"\r\n\r\n{value}\r\n--{boundary}--\r\n"
        )
    };
    let two_forms = form("aaa", "cheap") + &form("bbb", "dear");
    let with_decoy = form("zzz", "decoy") + &two_forms;
    // Only the last delimiter begins a line, so it does not show which field comes first.
    let mid_line = |boundary: &str| {
        let field = "content-disposition: form-data; name=\"a\"\r\n\r\n";
        format!("x--aaa\r\n{field}cheap x--bbb\r\n{field}dear\r\n--{boundary}--\r\n")
    };
    let quoted_semicolon = r#"x=";boundary=zzz;"; boundary=?"#;
    for (parameters, first, second) in [
        (quoted_semicolon, &two_forms, &two_forms),
        (quoted_semicolon, &with_decoy, &with_decoy),
        (
            r#"x=";y=z"; boundary=?"#,
            &form("aaa", "same"),
            &form("bbb", "same"),
        ),
        ("boundary=zzz; boundary=?", &with_decoy, &with_decoy),
        ("boundary=?; boundary=zzz", &with_decoy, &with_decoy),
        ("boundary=?", &mid_line("aaa"), &mid_line("bbb")),
    ] {
        let (app, _) = app();
        for (boundary, body, expected) in [
            ("aaa", first, Fresh(200)),
            ("aaa", first, Replayed(200)),
            ("bbb", second, Fresh(422)),
        ] {
            let content_type = format!("multipart/form-data; {parameters}").replace('?', boundary);
            let mut request = keyed("/form", "k", body.clone());
            request
                .headers_mut()
                .insert("content-type", content_type.parse().unwrap());
            assert_eq!(
                send(&app, request).await.outcome(),
                expected,
                "{content_type}"
            );
        }
    }
}

#[tokio::test]
async fn a_value_that_looks_like_the_delimiter_is_part_of_the_payload() {
    let (app, _) = app();
    let form = |boundary: &str| {
        let body = format!(
            "--{boundary}\r\ncontent-disposition: form-data; name=\"a\"\r\n\r\n--{boundary}\r\n--{boundary}--\r\n"
        );
        let content_type = format!("multipart/form-data; boundary={boundary}");
        let mut request = keyed("/form", "k", body);
        request
            .headers_mut()
            .insert("content-type", content_type.parse().unwrap());
        request
    };
    assert_eq!(send(&app, form("cheap")).await.text(), "1--cheap");
    assert!(send(&app, form("cheap")).await.is_replay());
    assert_eq!(send(&app, form("dear")).await.status, 422);
}

/// Some parsers end a line at a single line feed, or take only a whole line as a delimiter.
#[tokio::test]
async fn a_delimiter_that_parsers_may_disagree_on_is_part_of_the_payload() {
    for value in [
        "a\n--one\r\nb",
        "a\r\n--? b",
        "a\r\n--?--b",
        "a\n--?\r\nname: b\r\n\r\nb",
        "a\r\n--? b\r\nname: b\r\n\r\nb",
        "a\r\n--?--b\r\nname: b\r\n\r\nb",
    ] {
        let (app, _) = app();
        for (boundary, expected) in [
            ("one", Fresh(200)),
            ("one", Replayed(200)),
            ("two", Fresh(422)),
        ] {
            let body = format!("--?\r\nname: a\r\n\r\n{value}\r\n--?--\r\n").replace('?', boundary);
            let content_type = format!("multipart/form-data; boundary={boundary}");
            let mut request = keyed("/", "k", body);
            request
                .headers_mut()
                .insert("content-type", content_type.parse().unwrap());
            assert_eq!(send(&app, request).await.outcome(), expected, "{value:?}");
        }
    }
}

#[idempotent]
async fn raw(State(runs): State<Runs>, request: Request) -> String {
    let encoding = request.headers()["content-encoding"]
        .to_str()
        .unwrap()
        .to_owned();
    let body = axum::body::to_bytes(request.into_body(), usize::MAX)
        .await
        .unwrap();
    format!("{} {encoding} {body:?}", runs.add())
}

#[tokio::test]
async fn encoded_bodies_are_compared_as_they_were_sent() {
    let runs = Runs::default();
    let app = InMemory::shared().on(Router::new().route("/", post(raw)).with_state(runs.clone()));
    let request = || {
        let mut request = keyed("/", "k", vec![0x1f, 0x8b, 0x08, 0x00, 0xff]);
        request
            .headers_mut()
            .insert("content-encoding", "gzip".parse().unwrap());
        request
    };
    let first = send(&app, request()).await;
    assert!(first.text().contains("gzip"));
    let again = send(&app, request()).await;
    assert!(again.is_replay() && again.body == first.body);
    assert_eq!(runs.count(), 1);
}

/// Only the depth of JSON is limited, and not the number of its values.
#[tokio::test]
async fn a_field_is_ignored_beside_a_long_list() {
    let (app, _) = app();
    let order = |sent_at: &str| {
        let body = serde_json::json!({ "items": vec![1; 500], "sentAt": sent_at });
        keyed("/lenient", "k", body.to_string())
    };
    send(&app, order("09:00")).await.assert_fresh(200);
    send(&app, order("09:01")).await.assert_replayed(200);
}

#[tokio::test]
async fn a_field_that_only_looks_like_an_ignored_pointer_is_compared() {
    #[idempotent(ignore("/a~1b"))]
    async fn escaped(_body: String) {}

    for (field, expected) in [("a/b", Replayed(200)), ("a~1b", Fresh(422))] {
        let app = InMemory::shared().on(Router::new().route("/", post(escaped)));
        let request = |value: u8| keyed("/", "k", format!(r#"{{"{field}":{value}}}"#));
        send(&app, request(1)).await.assert_fresh(200);
        assert_eq!(send(&app, request(2)).await.outcome(), expected, "{field}");
    }
}

#[tokio::test]
async fn a_form_may_have_a_preamble_and_any_line_end_but_needs_a_boundary() {
    for (preamble, end, second_boundary, status) in [
        ("preamble\r\n", "\r\n", "two", 200),
        ("", "", "two", 200),
        ("", "\n", "two", 200),
        ("", "\r\n", "", 422),
    ] {
        let routes = Router::new().route("/", post(create));
        let app = InMemory::shared().on(routes.with_state(Runs::default()));
        for (boundary, status) in [("one", 200), (second_boundary, status)] {
            let body = format!("{preamble}--{boundary}\r\na: b\r\n\r\ntea\r\n--{boundary}--{end}");
            let content_type = format!("multipart/form-data; boundary={boundary}");
            let mut request = keyed("/", "k", body.clone());
            request
                .headers_mut()
                .insert("content-type", content_type.parse().unwrap());
            assert_eq!(send(&app, request).await.status, status, "{body:?}");
        }
    }
}

/// Axum accepts such a string in a field that the handler does not read.
#[tokio::test]
async fn a_broken_string_is_compared_byte_for_byte_and_other_fields_are_still_ignored() {
    #[idempotent(ignore("/sentAt"))]
    async fn note(_body: Bytes) {}

    let pairs: [[&[u8]; 2]; 4] = [
        [br#""text":"\ud83d""#, br#""text":"\ud83e""#],
        [b"\"text\":\"caf\xE9\"", b"\"text\":\"caf\xE8\""],
        [b"\"text\":\"\\u0041\xE9\"", b"\"text\":\"\\u0041\xE8\""],
        [br#""\ud83d":1,"\\ud83d":2"#, br#""\ud83d":3,"\\ud83d":2"#],
    ];
    for [field, changed] in pairs {
        let app = InMemory::shared().on(Router::new().route("/", post(note)));
        let request = |field, time| {
            keyed(
                "/",
                "k",
                [&br#"{"sentAt":"#[..], time, b",", field, b"}"].concat(),
            )
        };
        send(&app, request(field, &b"1"[..]))
            .await
            .assert_fresh(200);
        send(&app, request(field, b"2")).await.assert_replayed(200);
        send(&app, request(changed, b"1")).await.assert_fresh(422);
    }
}
