//! The examples `transaction`, `redis-store` and `workflow`.

use std::process::Command;

use idempotent_tests::{example::binary, postgres::PostgresDatabase, redis::RedisServer};
use tokio::task::block_in_place;

fn printed_by(program: &str, variables: &[(&str, &str)]) -> String {
    let mut command = Command::new(binary(program));
    let output = command.envs(variables.iter().copied()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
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
    let printed = printed_by("workflow", &[]);
    // The worker runs beside the client, so their lines can come in any order.
    let (client, services): (Vec<_>, Vec<_>) =
        printed.lines().partition(|line| line.starts_with("client"));
    assert_eq!(
        client,
        [
            "client: gets 502 Bad Gateway",
            "client: leaves, and the worker continues",
            "client: gets 201 Created (replay)",
        ]
    );
    assert_eq!(
        services,
        [
            "provider: charges 500, but the reply is lost",
            "provider: knows the key, and confirms the first charge",
            "wallet: credits 500 to user 1",
        ]
    );
}
