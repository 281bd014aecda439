//! How often a provider is tried during its outage, and how soon a workflow ends afterwards.

use std::time::Duration;

use idempotent_tests::{
    provider::{Plan, is_refused},
    shop::{
        Replica, Shop,
        waiting::{HOUR, SECOND},
    },
};
use tokio::time::{Instant, sleep, timeout};

/// The first error leaves the call in doubt. The second removes the step.
const ERRORS: [Plan; 2] = [Plan::ServerError, Plan::RefuseConnection];

/// Charges and ships. A refused connection has no effect.
fn shop() -> Shop {
    Shop::paused().with_script(async |mut attempt| {
        attempt.call("charge").no_effect_if(is_refused).await?;
        attempt.call("ship").no_effect_if(is_refused).await?;
        Ok(201)
    })
}

/// Asks every three seconds, like the page in the guide, until the order has its response.
async fn poll(replica: &Replica) {
    while !replica.pay("a").await.starts_with("201") {
        sleep(3 * SECOND).await;
    }
}

/// Lets a client poll during an outage of 30 s. Returns how long it waits after the outage.
async fn wait_after_outage(shop: &Shop, replica: &Replica, step: &str, error: Plan) -> Duration {
    shop.provider.always(step, error);
    timeout(30 * SECOND, poll(replica)).await.unwrap_err();
    shop.provider.always(step, Plan::Succeed);
    let recovered = Instant::now();
    poll(replica).await;
    recovered.elapsed()
}

#[tokio::test(start_paused = true)]
async fn a_client_that_polls_has_its_result_within_a_minute_after_an_outage() {
    for step in ["charge", "ship"] {
        for error in ERRORS {
            let shop = shop();
            let waited = wait_after_outage(&shop, &shop.worker(), step, error).await;
            assert!(waited <= 60 * SECOND, "{step}, {error:?}: {waited:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_earlier_outage_of_another_step_does_not_lengthen_the_backoff() {
    let shop = shop();
    shop.provider.always("charge", Plan::ServerError);
    assert_eq!(shop.front().pay("a").await, "502 workflow-failed");
    sleep(HOUR).await;
    shop.provider.always("charge", Plan::Succeed);
    let waited = wait_after_outage(&shop, &shop.front(), "ship", Plan::RefuseConnection).await;
    assert!(waited <= 60 * SECOND, "{waited:?}");
}

/// How a workflow begins, and whether its client retries.
#[derive(Debug, Clone, Copy)]
enum Client {
    AsksOnce,
    Polls,
    /// The workflow is started without a request.
    None,
}

async fn tries_in_an_hour(shop: Shop, operation: &str, error: Plan, client: Client) -> usize {
    shop.provider.always(operation, error);
    let replica = shop.worker();
    let begin = async {
        match client {
            Client::AsksOnce => drop(replica.pay("a").await),
            Client::Polls => poll(&replica).await,
            Client::None => replica.start("a").await,
        }
        sleep(2 * HOUR).await;
    };
    timeout(HOUR, begin).await.unwrap_err();
    shop.provider.calls(operation)
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "much-time"), ignore = "takes seconds")]
async fn an_outage_of_an_hour_gets_at_most_50_tries() {
    for client in [Client::AsksOnce, Client::Polls, Client::None] {
        for (shop, operation, error) in [
            (shop(), "charge", Plan::ServerError),
            (shop(), "charge", Plan::RefuseConnection),
            (shop(), "ship", Plan::RefuseConnection),
            (Shop::paused(), "check", Plan::ServerError),
        ] {
            let tries = tries_in_an_hour(shop, operation, error, client).await;
            let case = format!("{client:?}, {operation}, {error:?}");
            assert!((12..=50).contains(&tries), "{case}: {tries}");
        }
    }
}
