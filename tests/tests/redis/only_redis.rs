//! A service that has only the feature `redis`. Its package is outside the workspace, because Cargo
//! would give it the features of all other members.

#[path = "../../../ui-tests/tests/support/mod.rs"]
#[expect(unreachable_pub, reason = "the file belongs to another package")]
mod support;

use std::sync::LazyLock;

use idempotent_tests::{payments::Payments, redis::RedisServer};
use tokio::task::block_in_place;

use self::support::Fixture;
use super::client::{NAMESPACE, store, stored};

const EXPECTED: &str = "\
the handler runs
duplicate: 409
first: 200
retry: 200 (replay)
journal: 503
journal, other payload: 422
";

static FIXTURE: LazyLock<Fixture> = LazyLock::new(|| Fixture::new("only_redis"));

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_without_workflows_replays_and_leaves_journals_alone() {
    let server = RedisServer::start();
    let id = Payments::on(store(&server).await)
        .leave_open("journal")
        .await;
    let read_journal = || ["GET", "PTTL"].map(|command| server.cli(&[command, &stored(&id)]));
    let journal = read_journal();
    server.cli(&["CONFIG", "RESETSTAT"]);

    let output = block_in_place(|| FIXTURE.cargo(&["run", "--", &server.url(), NAMESPACE]));
    assert_eq!(output.stdout, EXPECTED, "{}", output.stderr);

    // Only the indexes of journals need `EXISTS` and sorted sets.
    let commands = server.cli(&["INFO", "commandstats"]);
    assert!(!commands.contains("cmdstat_exists"), "{commands}");
    assert!(!commands.contains("cmdstat_z"), "{commands}");
    assert_eq!(read_journal(), journal);
    let with_workflows = Payments::with_worker(store(&server).await);
    with_workflows.wait_until_finished(id).await;
}

#[test]
fn the_option_workflow_gets_one_error_that_names_its_feature() {
    let output = FIXTURE.cargo(&["build", "--features", "mistake"]);
    let expected = "error: the option `workflow` needs a feature: add the feature `workflow` to the \
        dependency `idempotent-runtime`";
    assert!(!output.success);
    assert!(output.stderr.contains(expected), "{}", output.stderr);
    assert!(
        output.stderr.contains("due to 1 previous error"),
        "{}",
        output.stderr
    );
}
