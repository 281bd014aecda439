//! Compares that sample with the documents, and runs it.

use idempotent_tests::example::is_replay;
use reqwest::Client;

use crate::sample::{self, run_main};

#[test]
fn the_readme_and_the_front_page_begin_with_this_sample() {
    let (_, sample) = include_str!("mod.rs").split_once("mod tests;\n\n").unwrap();
    let sample = sample.replace(r#"std::env::var("LISTEN_ADDRESS")?"#, r#""127.0.0.1:3000""#);
    let readme = include_str!("../../../../README.md");
    let front_page = include_str!("../../../../idempotent-runtime/src/lib.rs");
    for page in [readme, &front_page.replace("//! ", "").replace("//!", "")] {
        let blocks = page.split("```").skip(1).step_by(2);
        let mut blocks = blocks.map(|block| block.split_once('\n').unwrap());
        let (_tags, code) = blocks.find(|(tags, _)| tags.contains("no_run")).unwrap();
        assert_eq!(code, sample);
    }
}

#[test]
#[ignore = "another test runs it in a process of its own"]
fn serve() {
    run_main(super::main);
}

#[tokio::test]
async fn the_second_curl_gets_a_replay_although_its_token_is_new() {
    let service = sample::start("first_service::tests::serve", &[]).await;
    let order = async |token| {
        let request = Client::new()
            .post(format!("{}/orders", service.url()))
            .bearer_auth(token)
            .header("Idempotency-Key", r#""order-1""#)
            .body("tea");
        request.send().await.unwrap()
    };
    for (token, expects_replay) in [("old", false), ("new", true)] {
        let response = order(token).await;
        assert_eq!(is_replay(&response), expects_replay);
        assert_eq!(response.text().await.unwrap(), "ordered tea");
    }
    assert_eq!(order("forged").await.status(), 401);
    service.terminate().await;
}
