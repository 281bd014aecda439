//! Features that an application leaves off in the runtime, or turns on in its dependencies.

mod support;

use std::fs;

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
    let own_transaction = "error: `own_transaction` needs PostgreSQL: add the feature `postgres`";
    assert!(output.stderr.contains(own_transaction), "{}", output.stderr);
}

/// The layer could not see the routes of that version, so it would mix up their keys.
#[test]
fn the_layer_does_not_compile_on_another_version_of_axum() {
    let output = Fixture::new("old_axum").cargo(&["check"]);
    let expected = "error[E0271]: type mismatch resolving `<Route as Service<";
    assert!(output.stderr.contains(expected), "{}", output.stderr);
}

/// Any crate of an application can turn on `preserve_order` and `arbitrary_precision`.
#[test]
fn features_of_serde_json_change_no_key_subject_or_compared_value() {
    let output = Fixture::new("json_features").cargo(&["run"]);
    let expected = "200 false\n200 true\n400 false\n400 false\n";
    assert_eq!(output.stdout, expected, "{}", output.stderr);
}

/// A package in the lock file restricts the versions of the application, even if it is not built.
#[test]
fn a_database_puts_no_orm_and_no_broker_into_the_lock_file() {
    let fixture = Fixture::new("databases");
    let output = fixture.cargo(&["update", "--workspace"]);
    assert!(output.success, "{}", output.stderr);
    let packages = fs::read_to_string(fixture.directory.join("Cargo.lock")).unwrap();
    let has = |name| packages.contains(&format!("name = \"{name}\""));
    assert!(has("sqlx-postgres") && has("sqlx-sqlite"), "{packages}");
    for name in ["sea-orm", "sea-query-sqlx", "async-nats", "lapin"] {
        assert!(!has(name), "{name} is in the lock file");
    }
}
