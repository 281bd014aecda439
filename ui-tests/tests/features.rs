//! Features that an application leaves off in the runtime, or turns on in its dependencies.

mod support;

use support::Fixture;

#[test]
fn a_transaction_needs_a_database() {
    let output = Fixture::new("no_database").cargo(&["check"]);
    assert!(!output.success, "{}", output.stdout);
    let mut lines = output
        .stderr
        .lines()
        .skip_while(|line| !line.starts_with("error"));
    let error = lines.next();
    let place = lines.next();
    assert_eq!(
        error,
        Some(
            "error: `transaction` needs a database: add the feature `postgres` or `sqlite` to the dependency `idempotent-runtime`"
        ),
        "{}",
        output.stderr
    );
    assert_eq!(place, Some(" --> src/lib.rs:6:14"), "{}", output.stderr);
}

/// Any crate of an application can turn on `preserve_order` and `arbitrary_precision`.
#[test]
fn features_of_serde_json_change_no_key_subject_or_compared_value() {
    let output = Fixture::new("json_features").cargo(&["run"]);
    let expected = "200 false\n200 true\n400 false\n400 false\n";
    assert_eq!(output.stdout, expected, "{}", output.stderr);
}
