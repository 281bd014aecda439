//! The example `hello`.

use idempotent_tests::example::run;

const EXPECTED: &str = "\
POST /orders, Idempotency-Key: key-1
  the handler runs
  201 Created, order 1: tea
POST /orders, Idempotency-Key: key-1
  201 Created, order 1: tea
  X-Idempotent-Replay: true
POST /orders, Idempotency-Key: key-2
  the handler runs
  201 Created, order 2: tea
";

#[test]
fn the_first_example_prints_a_replay() {
    let output = run("hello", &[]);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(String::from_utf8(output.stdout).unwrap(), EXPECTED);
}
