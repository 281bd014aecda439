//! Every request has a token that no other request has.

use std::{collections::HashSet, thread};

use idempotent_runtime::store::Token;
use idempotent_tests::process::run_alone;

#[test]
fn threads_have_no_token_in_common() {
    let threads: Vec<_> = (0..8)
        .map(|_| {
            // Each thread reserves tokens in blocks, and needs several blocks here.
            thread::spawn(|| (0..100_000).map(|_| Token::unique()).collect::<Vec<_>>())
        })
        .collect();
    let tokens: HashSet<_> = threads
        .into_iter()
        .flat_map(|thread| thread.join().unwrap())
        .collect();
    assert_eq!(tokens.len(), 800_000);
}

#[test]
fn processes_have_no_token_in_common() {
    let mut tokens = HashSet::new();
    for _ in 0..10 {
        let printed = run_alone("tokens::print_tokens", &[]);
        let lines = printed.lines().filter(|line| line.starts_with("Token("));
        tokens.extend(lines.map(str::to_owned));
    }
    assert_eq!(tokens.len(), 30, "{tokens:?}");
}

#[test]
#[ignore = "another test runs it in processes of their own"]
#[expect(clippy::print_stdout, reason = "the other test reads the output")]
fn print_tokens() {
    for _ in 0..3 {
        println!("\n{:?}", Token::unique());
    }
}
