//! Each mistake with the message it gets.

use std::{fs, path::Path};

/// The number of cases in `directory`, so that the test notices lost cases.
fn assert_cases(directory: &str, least: usize) {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join(directory);
    let entries =
        fs::read_dir(&directory).unwrap_or_else(|error| panic!("{}: {error}", directory.display()));
    let cases = entries
        .filter_map(Result::ok)
        .filter(|entry| entry.path().extension().is_some_and(|end| end == "rs"));
    let cases = cases.count();
    assert!(
        cases >= least,
        "{} holds {cases} cases, expected {least}",
        directory.display()
    );
}

#[test]
#[rustversion::attr(
    not(stable(1.95)),
    ignore = "the expected messages are those of Rust 1.95"
)]
fn messages() {
    assert_cases("fail", 45);
    trybuild::TestCases::new().compile_fail("fail/*.rs");
}
