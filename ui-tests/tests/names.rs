//! The runtime under another name, and through another crate.

mod support;

use support::Fixture;

#[test]
fn the_crate_can_be_renamed() {
    let output = Fixture::new("renamed").cargo(&["check"]);
    assert!(output.success, "{}{}", output.stdout, output.stderr);
}

#[test]
fn the_crate_can_be_reexported() {
    let output = Fixture::new("reexported").cargo(&["check"]);
    assert!(output.success, "{}{}", output.stdout, output.stderr);
}
