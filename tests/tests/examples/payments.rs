//! The example `payments`: a provider declines, times out and forgets keys.

use idempotent_tests::example::run;

#[test]
fn every_charge_ends_in_a_paid_order_or_a_refund() {
    let output = run("payments", &[]);
    let printed = String::from_utf8(output.stdout).unwrap();
    let errors = String::from_utf8(output.stderr).unwrap();
    assert!(
        output.status.success() && errors.is_empty(),
        "{printed}{errors}"
    );
    for part in [
        "Ada   201 Created (replay)",
        "Ben   402 Payment Required (replay)",
        "Cleo  502 Bad Gateway (urn:idempotency:step-failed)",
        "Cleo  paid 500, and gets goods for 500",
        "Dan   409 Conflict (urn:idempotency:outcome-unknown)",
        "of Dan: the provider's answer was Paid",
        "Dan   paid 500, and gets goods for 500",
        "of Eve: the provider has no charge",
        "Eve   paid 500, and gets goods for 500",
        "of Finn: the provider's answer was Paid",
        "Finn  410 Gone (replay)",
        "Finn  paid 0, and gets goods for 0",
        "The books agree, and no journal is open.",
    ] {
        assert!(printed.contains(part), "no {part:?} in {printed}");
    }
}
