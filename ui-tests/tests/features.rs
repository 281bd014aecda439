//! The error for an option that needs a disabled feature of the runtime.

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
