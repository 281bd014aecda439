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

/// The test `messages` compares `readme.stderr` with what the compiler says.
#[test]
fn the_readme_shows_a_real_error() {
    let blocks = include_str!("../../README.md").split("```");
    let mut blocks = blocks.skip_while(|block| !block.starts_with("rust,compile_fail"));
    let mut next_block = |tag| blocks.find_map(|block| block.strip_prefix(tag)).expect(tag);

    let sample = next_block("rust,compile_fail\n");
    assert!(include_str!("../fail/readme.rs").starts_with(sample));

    let mut real_lines = include_str!("../fail/readme.stderr").lines();
    for shown in next_block("text\n").lines() {
        assert!(real_lines.any(|line| line == shown), "{shown}");
    }
}
