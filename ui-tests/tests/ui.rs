//! Each mistake with the message it gets.

use std::{fs, path::Path};

/// True if the case has a transaction or a workflow, or if its message lists the types that
/// implement a trait. That list depends on the features.
fn needs_sqlx(case: &Path) -> bool {
    let source = fs::read_to_string(case).expect("a case");
    let message = fs::read_to_string(case.with_extension("stderr")).unwrap_or_default();
    let words = ["sqlx", "transaction", "workflow"];
    words.iter().any(|word| source.contains(word)) || message.contains("other types implement")
}

#[test]
#[rustversion::attr(
    not(stable(1.95)),
    ignore = "the expected messages are those of Rust 1.95"
)]
fn messages() {
    let folder = fs::read_dir("fail").expect("the folder of the cases");
    let mut paths: Vec<_> = folder.map(|entry| entry.expect("a file").path()).collect();
    paths.retain(|path| path.extension().is_some_and(|end| end == "rs"));
    assert!(paths.len() >= 45, "only {} cases found", paths.len());
    paths.sort();

    let cases = trybuild::TestCases::new();
    for path in paths {
        if cfg!(feature = "sqlx") || !needs_sqlx(&path) {
            cases.compile_fail(path);
        }
    }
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
