//! The example `shop`: each order has one invoice, though responses and confirmations are lost.

use idempotent_tests::{example::run, postgres::PostgresDatabase, rabbitmq::RabbitServer};
use tokio::task::block_in_place;

/// Places 200 orders, and checks the invoices.
fn place_200_orders(args: &[&str]) {
    let output = run("shop", &[&["--orders", "200"], args].concat());
    let printed = String::from_utf8(output.stdout).unwrap();
    let errors = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.success(), "{printed}{errors}");
    assert!(
        !format!("{printed}{errors}").contains("ERROR"),
        "{printed}{errors}"
    );
    for part in [
        "orders created         200",
        "events written         200",
        "invoices booked        200  for 200 orders",
        "Nothing was lost, and nothing happened twice",
    ] {
        assert!(printed.contains(part), "no {part:?} in {printed}");
    }
}

#[test]
fn every_order_has_one_invoice_without_a_broker() {
    place_200_orders(&[]);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn every_order_has_one_invoice_with_postgresql_and_rabbitmq() {
    let database = PostgresDatabase::new().await;
    let server = block_in_place(RabbitServer::shared);
    let arguments = ["--database", database.url(), "--broker", &server.url()];
    block_in_place(|| place_200_orders(&arguments));
}

#[test]
fn a_mistake_on_the_command_line_is_explained() {
    let output = run("shop", &["--database", "mysql://shop"]);
    let errors = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{errors}");
    assert!(errors.contains("`mysql://shop` is no database"), "{errors}");
}
