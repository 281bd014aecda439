//! The examples `generic`, `transaction`, `redis-store` and `card-payment`.

use std::process::Command;

use idempotent_tests::{example::binary, postgres::PostgresDatabase, redis::RedisServer};
use tokio::task::block_in_place;

fn printed_by(program: &str, variables: &[(&str, &str)]) -> String {
    let mut command = Command::new(binary(program));
    let output = command.envs(variables.iter().copied()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn each_route_of_the_generic_example_writes_once() {
    let writes = [
        ("orders", "tea", "201 Created"),
        ("customers", "Ada", "201 Created"),
        ("invoices", "450", "201 Created"),
        ("subscribers", "ada@example.com", "303 See Other"),
        ("notes", "no sugar", "201 Created"),
    ];
    let writes = writes.map(|(table, row, status)| {
        format!("POST /{table}\n  inserts into {table}: {row}\n  {status}\n  {status} (replay)\n")
    });
    let search = "POST /search\n  200 OK\n  200 OK\n";
    assert_eq!(printed_by("generic", &[]), writes.concat() + search);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_makes_one_order_for_each_user_even_after_a_restart() {
    let database = PostgresDatabase::new().await;
    for note in ["", " (replay)"] {
        let variables = [("DATABASE_URL", database.url())];
        let printed = block_in_place(|| printed_by("transaction", &variables));
        let expected = format!(
            "user 1: 201 Created, order 1: tea{note}\n\
             user 1: 201 Created, order 1: tea (replay)\n\
             user 2: 201 Created, order 2: tea{note}\n"
        );
        assert_eq!(printed, expected);
    }
}

#[test]
fn a_second_replica_replays_from_redis_only_for_the_same_user() {
    let server = RedisServer::start();
    assert_eq!(
        printed_by("redis-store", &[("REDIS_URL", &server.url())]),
        "201 Created, replica A has invited Ada for user 1\n\
         201 Created, replica A has invited Ada for user 1 (replay)\n\
         201 Created, replica B has invited Ada for user 2\n"
    );
}

#[test]
fn a_workflow_finishes_without_its_client_and_charges_once() {
    let printed = printed_by("card-payment", &[]);
    // The worker runs beside the client, so their lines can come in any order.
    let lines_of = |speaker| -> Vec<_> {
        let lines = printed.lines();
        lines
            .filter_map(|line| line.strip_prefix(speaker))
            .collect()
    };
    assert_eq!(
        lines_of("  client: "),
        [
            "gets 502 Bad Gateway, and leaves",
            r#"retries, and gets 201 Created {"outcome":"shipped"}"#,
            "gets 502 Bad Gateway, and leaves",
            r#"retries, and gets 410 Gone {"outcome":"refunded"}"#,
        ]
    );
    let effects = lines_of("  service: creates ").into_iter();
    let ids: Vec<_> = effects.filter_map(|line| line.split(' ').next()).collect();
    assert_eq!(
        ids,
        ["/charges/1", "/shipments/2", "/charges/3", "/refunds/4"]
    );
}
