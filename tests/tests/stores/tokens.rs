//! Every request has a token that no other request has, also in the clones of one process.

use std::{
    collections::HashSet,
    env, fs,
    path::{Path, PathBuf},
    process,
};

use axum::{Extension, Router, routing::post};
use fork::{Fork, fork, waitpid};
use idempotent_runtime::{
    Caller, IdempotencyRuntime, SqliteStore,
    client::Intent,
    idempotent,
    messages::{Event, Message},
    store::Token,
};
use idempotent_tests::{
    http::{keyed, send, until},
    process::run_alone,
    sqlite::SqliteFile,
};
use reqwest::{Method, Request};
use serde::Serialize;
use tokio::runtime::Builder;

/// Runs `work` in two clones of this process at the same time. No other test may run in it.
#[expect(clippy::exit, reason = "a clone must not return to the test harness")]
fn in_two_clones(work: impl Fn()) {
    let clones = [(); 2].map(|()| match fork().unwrap() {
        Fork::Parent(clone) => clone,
        Fork::Child => {
            work();
            process::exit(0);
        }
    });
    for clone in clones {
        assert_eq!(waitpid(clone).unwrap(), 0);
    }
}

#[test]
fn clones_of_a_process_have_no_token_message_id_or_key_in_common() {
    let printed = run_alone("tokens::print_ids_in_clones", &[]);
    let ids: HashSet<_> = printed.lines().filter(|it| it.starts_with("id ")).collect();
    assert_eq!(ids.len(), 9, "{printed}");
}

#[test]
#[ignore = "another test runs it in a process of its own, because it forks"]
#[expect(clippy::print_stdout, reason = "the other test reads the output")]
fn print_ids_in_clones() {
    #[derive(Serialize)]
    struct Paid;

    impl Event for Paid {
        const TYPE: &str = "paid";
    }

    let print_ids = || {
        let request = Request::new(Method::POST, "http://shop.example".parse().unwrap());
        let intent = Intent::new(&request).unwrap();
        let message = Message::from_event(&Paid).unwrap();
        println!("\nid {:?}", Token::unique());
        println!("\nid {}", message.id);
        println!("\nid {}", intent.key());
    };
    print_ids();
    in_two_clones(print_ids);
}

#[tokio::test]
async fn duplicates_in_two_clones_of_a_process_run_once() {
    let file = SqliteFile::new();
    SqliteStore::migrate(&file.pool()).await.unwrap();
    let printed = run_alone("tokens::pay_in_clones", &[("STORE_URL", &file.url())]);
    assert!(printed.contains("status 200"), "{printed}");
    assert!(printed.contains("status 409"), "{printed}");
}

#[test]
#[ignore = "another test runs it in a process of its own, because it forks"]
#[expect(clippy::print_stdout, reason = "the other test reads the output")]
fn pay_in_clones() {
    // Each clone creates a file here when its handler runs, or when it has its response.
    let arrivals = tempfile::tempdir().unwrap();
    // A store makes its first token when it connects, which is before the snapshot.
    let _ = Token::unique();
    in_two_clones(|| {
        let tokio = Builder::new_current_thread().enable_all().build().unwrap();
        tokio.block_on(async {
            let url = env::var("STORE_URL").unwrap();
            let store = SqliteStore::connect(&url, "shop").await.unwrap();
            let runtime = IdempotencyRuntime::builder(Caller::shared())
                .store(store)
                .build()
                .unwrap();
            let app = Router::new()
                .route("/", post(pay))
                .layer(Extension(runtime))
                .layer(Extension(arrivals.path().to_owned()));
            let reply = send(&app, keyed("/", "k", "")).await;
            arrive(arrivals.path());
            println!("status {}", reply.status);
        });
    });
}

fn arrive(arrivals: &Path) {
    fs::write(arrivals.join(process::id().to_string()), "").unwrap();
}

#[idempotent(required, wait = "0s")]
async fn pay(Extension(arrivals): Extension<PathBuf>) {
    arrive(&arrivals);
    // The other clone runs too, or is rejected.
    until(|| fs::read_dir(&arrivals).unwrap().count() == 2).await;
}
