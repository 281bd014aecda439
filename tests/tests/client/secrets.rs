//! What the library shows of the errors of an HTTP client.

use std::{error::Error as _, io};

use idempotent_runtime::messages::Failure;
use idempotent_tests::{cause, log::Log, shop::Shop};
use reqwest::{Client, Response};
use reqwest_middleware::Error;
use serde::{
    Deserialize, Deserializer,
    de::{self, DeserializeOwned},
};

use crate::{
    consumer::deliver,
    server::{Act, Server, status},
};

const SECRET: &str = "s3cr3t";

async fn get(act: Act) -> Response {
    let server = Server::new([act]).await;
    let url = format!("{}/{SECRET}?token={SECRET}", server.url());
    let http = Client::builder().no_proxy().build().unwrap();
    http.get(url).send().await.unwrap()
}

async fn status_error() -> reqwest::Error {
    get(status(503)).await.error_for_status().unwrap_err()
}

async fn json_error<T: DeserializeOwned>(json: &str) -> reqwest::Error {
    let response = get(Act::Answer(200, String::new(), json.to_owned())).await;
    response.json::<T>().await.map(drop).unwrap_err()
}

#[track_caller]
fn assert_shows_only(text: &str, parts: &[&str]) {
    assert!(!text.contains(SECRET), "{text}");
    assert!(parts.iter().all(|part| text.contains(part)), "{text}");
}

#[tokio::test]
async fn the_log_and_the_journal_of_a_workflow_have_the_host_and_the_cause() {
    let shop = Shop::leased().with_script(async |mut attempt| {
        attempt.call("reserve").await?;
        let error = status_error().await;
        match &*attempt.order.number {
            "step" => {
                let fail = async || Err::<(), _>(error);
                let error = attempt.steps.value("read", &(), fail).await.unwrap_err();
                assert_shows_only(&format!("{error:?}"), &["503"]);
                let source = error.source().unwrap().to_string();
                assert!(source.contains(SECRET), "the source is complete");
                Err(error.into())
            }
            // This wrapper hides the type of the error.
            "middleware" => Err(Error::Reqwest(error).into()),
            "text" => Err(format!("no charge: {error}").into()),
            "panic" => panic!("{error:?}"),
            _ => Err(error.into()),
        }
    });
    for order in ["step", "middleware", "text", "panic", "workflow"] {
        let (log, _guard) = Log::begin();
        let front = shop.front();
        assert_eq!(front.pay(order).await, "502 workflow-failed");
        let [line] = log.with("a workflow has failed").try_into().unwrap();
        for text in [line, front.failed_with(order, "503").await] {
            assert_shows_only(&text, &["http://127.0.0.1:", "503"]);
        }
    }
}

#[tokio::test]
async fn the_failure_of_a_message_has_the_host_and_the_cause_and_keeps_its_source() {
    let outcome = deliver(async { Err(status_error().await.into()) }).await;
    let failure = outcome.unwrap_err();
    let Failure::Temporary { reason, .. } = &failure else {
        panic!("{failure}");
    };
    for text in [reason.clone(), failure.to_string(), format!("{failure:?}")] {
        assert_shows_only(&text, &["http://127.0.0.1:", "503"]);
    }
    let source: &reqwest::Error = cause::find(failure.source().unwrap());
    assert!(source.url().unwrap().as_str().contains(SECRET));
}

#[test]
fn a_url_is_shortened_to_its_scheme_host_and_port() {
    for (text, shown) in [
        (
            "for url (https://a.example/s3cr3t): late",
            "for url (https://a.example): late",
        ),
        ("https://a.example?s3cr3t", "https://a.example"),
        ("https://a.example#s3cr3t", "https://a.example"),
        ("(https://a.example/(x)'/s3cr3t)", "(https://a.example)"),
        ("https://a.example/?to=https://s3cr3t", "https://a.example"),
        ("https://a.example/x@s3cr3t", "https://a.example"),
        (
            "http://[::1]/s3cr3t, http://[::1]:80/s3cr3t.",
            "http://[::1], http://[::1]:80.",
        ),
        (
            r#"{"url":"wss://a.example/s3cr3t"}"#,
            r#"{"url":"wss://a.example"}"#,
        ),
        (
            "`postgres://ada:p@s3cr3t@db:5432/shop`",
            "`postgres://db:5432`",
        ),
        ("amqp://ada:s3cr3t/x@mq", "amqp://ada"),
        ("é://é/s3cr3t é ://", "é://é é ://"),
        (
            "like `redis://USER:PASSWORD@HOST:6379`",
            "like `redis://USER:PASSWORD@HOST:6379`",
        ),
    ] {
        assert_eq!(Failure::permanent(text).to_string(), shown);
        // This text is shortened twice.
        assert_eq!(Failure::from(text).to_string(), shown);
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Status {
    Paid,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Strict {}

struct Card;

impl<'de> Deserialize<'de> for Card {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let number = String::deserialize(deserializer)?;
        Err(de::Error::custom(format!("{number} is no card")))
    }
}

#[tokio::test]
async fn a_value_of_an_answer_is_left_out_but_an_unknown_status_is_named() {
    let string = "invalid type: string, expected u64";
    for (error, shown) in [
        (json_error::<u64>(r#""s3cr3t""#).await, string),
        (json_error::<u64>(r#""\", expected s3cr3t""#).await, string),
        (
            json_error::<u8>("4242424242").await,
            "invalid value: integer, expected u8",
        ),
        (
            json_error::<Status>(r#""s3cr3t""#).await,
            "variant `...`, expected `paid`",
        ),
        (
            json_error::<Strict>(r#"{"s3cr3t":1}"#).await,
            "field `...`, there are no",
        ),
        (
            json_error::<Status>(r#""in_review""#).await,
            "variant `in_review`, expected `paid`",
        ),
    ] {
        let as_text = format!("{error}: {}", error.source().unwrap());
        for failure in [Failure::from(error), io::Error::other(as_text).into()] {
            assert_shows_only(&failure.to_string(), &[shown, "at line 1"]);
        }
    }
    let failure = Failure::from(json_error::<Card>(r#""s3cr3t""#).await);
    assert_shows_only(&failure.to_string(), &["unexpected type or value"]);
}
