//! The attribute neither adds nor hides a lint.
//!
//! `fixtures/lints` holds handlers that trigger lints of the compiler and of Clippy. It is compiled
//! without and with the attribute, and the warnings and their locations must be the same. The few
//! known differences are in a file of their own.

mod support;

use std::collections::BTreeSet;

use serde_json::Value;
use support::Fixture;

/// Lints that the attribute hides.
const LOST: [(&str, &str); 4] = [
    (
        "clippy::implicit_hasher",
        "it looks at the types of public functions as they are written",
    ),
    (
        "clippy::missing_errors_doc",
        "a documented function returns a `HandlerFuture`, not a `Result`",
    ),
    (
        "clippy::missing_panics_doc",
        "it does not look into a nested function",
    ),
    (
        "clippy::unused_async",
        "a handler counts as used, in whichever crate the router is",
    ),
];

#[test]
fn the_attribute_changes_no_lint() {
    let fixture = Fixture::new("lints");
    let without = reported(&fixture, &[]);
    let with = reported(&fixture, &["--features", "annotated"]);
    assert!(
        without.len() >= 100,
        "the fixture triggers {} lints only",
        without.len()
    );
    let (known_lost, lost) = split(without.difference(&with));
    let new: Vec<_> = with.difference(&without).collect();
    assert!(
        lost.is_empty() && new.is_empty(),
        "no longer reported with the attribute: {lost:#?}\nreported only with it: {new:#?}"
    );
    assert_eq!(lints(&known_lost), LOST.map(|(lint, _)| lint).into());
}

/// Returns the warnings in the file of known differences, and all others.
fn split<'a>(reported: impl Iterator<Item = &'a String>) -> (Vec<&'a str>, Vec<&'a str>) {
    reported
        .map(String::as_str)
        .partition(|reported| reported.starts_with("src/differences.rs:"))
}

fn lints<'a>(reported: &[&'a str]) -> BTreeSet<&'a str> {
    reported
        .iter()
        .filter_map(|reported| lint(reported))
        .collect()
}

fn lint(reported: &str) -> Option<&str> {
    reported
        .split(' ')
        .nth(1)
        .map(|lint| lint.trim_end_matches(':'))
}

fn reported(fixture: &Fixture, arguments: &[&str]) -> BTreeSet<String> {
    let output = fixture.cargo(&[&["clippy", "--message-format=json"], arguments].concat());
    let lines = output
        .stdout
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let messages: Vec<_> = lines
        .filter(|line| line["reason"] == "compiler-message")
        .map(|line| line["message"].clone())
        .collect();
    let errors = messages
        .iter()
        .filter(|message| message["level"] == "error");
    let errors: Vec<_> = errors
        .map(|message| message["rendered"].to_string())
        .collect();
    assert!(
        output.success,
        "the fixture does not compile: {errors:#?} {}",
        output.stderr
    );
    // Cargo shows equal texts once. The first warning of a lint has an extra note about the lint
    // level, so it may appear twice.
    let mut texts = BTreeSet::new();
    let mut reported = BTreeSet::new();
    let mut twice = BTreeSet::new();
    for message in messages {
        let Some(line) = summary(&message) else {
            continue;
        };
        if texts.insert(message["rendered"].to_string()) && !reported.insert(line.clone()) {
            let lint = lint(&line).unwrap_or_default().to_owned();
            assert!(twice.insert(lint), "reported twice: {line}");
        }
    }
    reported
}

/// `src/items.rs:6:1 missing_docs: missing documentation for a function`
fn summary(message: &Value) -> Option<String> {
    let span = message["spans"]
        .as_array()?
        .iter()
        .find(|span| span["is_primary"] == true)?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let file = text(&span["file_name"]);
    let lint = text(&message["code"]["code"]);
    let message = text(&message["message"]);
    Some(format!(
        "{file}:{}:{} {lint}: {message}",
        span["line_start"], span["column_start"]
    ))
}
