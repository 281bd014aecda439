//! With default settings, an incident needs no operator, and one customer cannot cause one.

use std::{io, sync::Arc, time::Duration};

use futures_util::future::join_all;
use idempotent_runtime::{
    Settings,
    operator::{Decision, JournalFilter},
    testing::{Fault, Operation},
    workflow::CallSafety,
};
use idempotent_tests::{
    provider::{DAY, Plan, is_refused},
    shop::{
        CUSTOMER, Replica, Shop, ShopVersion,
        checkout::{CHARGED, CHARGED_AND_SHIPPED, SHIPPED},
        script::{Attempt, Outcome},
    },
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_mins(1);
const CALL: Duration = Duration::from_millis(500);

async fn slow_call(attempt: &mut Attempt<'_>, name: &'static str, safety: CallSafety) -> Outcome {
    let (provider, order) = (attempt.provider, attempt.order);
    let send = async |key| {
        sleep(CALL).await;
        let key = (safety != CallSafety::AtMostOnce).then_some(key);
        provider.send(name, key, order).await
    };
    let call = attempt.steps.call(name, order, safety, send);
    call.no_effect_if(is_refused).await?;
    Ok(SHIPPED)
}

async fn charge_and_ship(mut attempt: Attempt<'_>) -> Outcome {
    slow_call(&mut attempt, "charge", CallSafety::KeyValidFor(DAY)).await?;
    attempt.provider.pass("paid", attempt.order).await?;
    slow_call(&mut attempt, "ship", CallSafety::KeyValidFor(DAY)).await
}

async fn without_keys(mut attempt: Attempt<'_>) -> Outcome {
    slow_call(&mut attempt, "charge", CallSafety::AtMostOnce).await?;
    slow_call(&mut attempt, "ship", CallSafety::AtMostOnce).await
}

fn shop() -> Shop {
    let shop = Shop::leased().with_script(charge_and_ship);
    shop.with_settings(|_| Settings::default())
}

fn numbers(count: usize) -> Vec<String> {
    (0..count).map(|number| number.to_string()).collect()
}

/// Each order has a customer of its own. Returns the responses.
async fn pay_all(replica: &Replica, orders: &[String]) -> Vec<String> {
    join_all(
        orders
            .iter()
            .map(|order| tokio::spawn(replica.pay_as(order, order))),
    )
    .await
    .into_iter()
    .map(Result::unwrap)
    .collect()
}

async fn assert_shipped_within(limit: Duration, shop: &Shop, orders: &[String]) {
    let started = Instant::now();
    loop {
        let is_open = |order: &&String| shop.provider.effects(order) != CHARGED_AND_SHIPPED;
        let open = orders.iter().filter(is_open).count();
        if open == 0 {
            return;
        }
        assert!(started.elapsed() < limit, "{open} orders have not shipped");
        sleep(SECOND).await;
    }
}

/// The warehouse cannot be reached for a moment, so these orders are paid and not shipped.
async fn leave_paid(shop: &Shop, orders: &[String]) {
    shop.provider.always("ship", Plan::RefuseConnection);
    pay_all(&shop.front(), orders).await;
    shop.provider.always("ship", Plan::Succeed);
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "much-time"), ignore = "takes seconds")]
async fn stalls_of_the_store_or_kills_beside_a_hanging_provider_park_nothing() {
    for is_kill in [false, true] {
        let (shop, orders) = (shop(), numbers(200));
        shop.provider.always("charge", Plan::Hang);
        let mut replica = shop.worker();
        pay_all(&replica, &orders).await;
        for _ in 0..6 {
            // The browsers retry, so that each incident hits each payment.
            for order in &orders {
                tokio::spawn(replica.pay_as(order, order));
            }
            sleep(10 * SECOND).await;
            replica.kill();
            sleep(70 * SECOND).await;
            if is_kill {
                replica = shop.worker();
            } else {
                replica.link.heal();
                sleep(3 * SECOND).await;
            }
        }
        shop.provider.always("charge", Plan::Succeed);
        assert_shipped_within(15 * MINUTE, &shop, &orders).await;
    }
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "much-time"), ignore = "takes seconds")]
async fn ten_minutes_of_panics_park_nothing() {
    let (shop, orders) = (shop(), numbers(200));
    shop.provider.always("charge", Plan::Panic);
    let replica = shop.worker();
    pay_all(&replica, &orders).await;
    sleep(10 * MINUTE).await;
    shop.provider.always("charge", Plan::Succeed);
    assert_shipped_within(15 * MINUTE, &shop, &orders).await;
}

/// A replica that dies whenever it runs the order `fatal`, and starts again at once.
#[derive(Clone)]
struct CrashingReplica(Arc<Mutex<Replica>>);

impl CrashingReplica {
    /// The supervisor looks for a crash at this `interval`.
    fn start(shop: &Shop, interval: Duration) -> Self {
        shop.provider.always("paid fatal", Plan::Hang);
        let current = Self(Arc::new(Mutex::new(shop.worker())));
        let (shop, supervised) = (shop.clone(), current.clone());
        tokio::spawn(async move {
            let mut crashes = 0;
            loop {
                sleep(interval).await;
                if shop.provider.calls("paid fatal") > crashes {
                    crashes = shop.provider.calls("paid fatal");
                    let mut replica = supervised.0.lock();
                    replica.kill();
                    *replica = shop.worker();
                }
            }
        });
        current
    }

    /// A browser sends the order every three seconds, until it has shipped.
    fn browse(&self, shop: &Shop, order: &str) {
        let (replica, shop, order) = (self.clone(), shop.clone(), order.to_owned());
        tokio::spawn(async move {
            while shop.provider.effects(&order) != CHARGED_AND_SHIPPED {
                tokio::spawn(replica.0.lock().pay_as(&order, &order));
                sleep(3 * SECOND).await;
            }
        });
    }
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "much-time"), ignore = "takes seconds")]
async fn the_neighbours_of_an_input_that_kills_its_process_finish() {
    let (shop, orders) = (shop(), numbers(20 * 40));
    let replica = CrashingReplica::start(&shop, CALL / 10);
    for (position, order) in orders.iter().enumerate() {
        if position == 40 {
            replica.browse(&shop, "fatal");
        }
        replica.browse(&shop, order);
        sleep(SECOND / 20).await;
    }
    assert_shipped_within(15 * MINUTE, &shop, &orders).await;
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "much-time"), ignore = "takes seconds")]
async fn an_input_that_kills_its_process_does_so_ever_more_rarely() {
    // For a whole day, dead replicas probe the store and retries poll it. This makes both rare.
    let shop =
        shop().with_settings(|settings| settings.store_timeout(20 * SECOND).wait(Duration::ZERO));
    let replica = CrashingReplica::start(&shop, 3 * SECOND);
    replica.browse(&shop, "fatal");
    sleep(DAY).await;
    let crashes = shop.provider.calls("paid fatal");
    assert!((13..=15).contains(&crashes), "{crashes}");
    assert_eq!(shop.provider.effects("fatal"), CHARGED);
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "much-time"), ignore = "takes seconds")]
async fn a_kill_during_retries_does_not_slow_down_the_worker() {
    let (shop, orders) = (shop(), numbers(2000));
    leave_paid(&shop, &orders).await;
    shop.provider.always("paid", Plan::Hang);
    let dying = shop.front();
    for order in &orders {
        tokio::spawn(dying.pay_as(order, order));
    }
    sleep(SECOND).await;
    dying.kill();

    shop.provider.always("paid", Plan::Succeed);
    let _worker = shop.worker();
    assert_shipped_within(2 * MINUTE, &shop, &orders).await;
}

#[tokio::test(start_paused = true)]
async fn a_pass_ends_although_journals_keep_failing() {
    let shop = shop();
    let paid = ["paid".to_owned()];
    leave_paid(&shop, &paid).await;
    shop.provider.always("charge", Plan::Hang);
    pay_all(&shop.front(), &numbers(300)).await;
    sleep(SECOND).await;

    // A pass takes five minutes. Its list works, and the read of the paid order fails.
    let slow = shop.with_settings(|settings| {
        settings.workflows(|workflows| workflows.worker_concurrency(1).call_timeout(SECOND))
    });
    let worker = slow.worker();
    for fault in [Fault::Delay(Duration::ZERO), Fault::Fail, Fault::Fail] {
        worker.link.next(Operation::Read, fault);
    }
    sleep(MINUTE).await;
    assert_eq!(shop.provider.effects("paid"), CHARGED);
    assert_shipped_within(5 * MINUTE, &shop, &paid).await;
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "much-time"), ignore = "takes seconds")]
async fn a_cancellation_does_not_end_the_backoff_after_crashes() {
    let shop = shop();
    let replica = CrashingReplica::start(&shop, 3 * SECOND);
    replica.browse(&shop, "fatal");
    while shop.provider.calls("paid fatal") < 8 {
        sleep(SECOND).await;
    }
    sleep(MINUTE).await;
    let front = shop.front();
    let operator = front.runtime.operator();
    let page = operator.journals(&JournalFilter::new()).await.unwrap();
    operator.cancel(page.journals[0].id).await.unwrap();
    sleep(5 * MINUTE).await;
    assert_eq!(shop.provider.calls("paid fatal"), 8);
    sleep(12 * MINUTE).await;
    assert_eq!(shop.provider.calls("paid fatal"), 9);
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "much-time"), ignore = "takes seconds")]
async fn a_customer_whose_payments_hang_delays_another_by_three_minutes_at_most() {
    // Only a call has a timeout of its own, so a workflow hangs for longer at `paid`.
    let cases = ["charge", "paid"].map(|place| [0, 37, 65, 97].map(|time| (place, time)));
    for (place, paid_after) in cases.concat() {
        let shop = shop();
        let replica = shop.worker();
        for order in numbers(2000) {
            shop.provider
                .always(&format!("{place} {order}"), Plan::Hang);
            tokio::spawn(replica.pay_as("greedy", &order));
        }
        sleep(paid_after * SECOND).await;
        replica
            .fail_at("ship", "paid", Plan::RefuseConnection)
            .await;
        assert_shipped_within(3 * MINUTE, &shop, &["paid".to_owned()]).await;
    }
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "much-time"), ignore = "takes seconds")]
async fn old_replicas_leave_an_input_with_a_new_field_to_the_new_one() {
    let (old, orders) = (shop(), numbers(40));
    let new = old.with_version(ShopVersion::Coupons);
    leave_paid(&new, &orders).await;
    let old_replicas = [(); 9].map(|()| old.worker());
    sleep(10 * MINUTE).await;
    let writes = old_replicas.iter().map(Replica::journal_writes);
    assert_eq!(writes.sum::<usize>(), 0);

    let _worker = new.worker();
    assert_shipped_within(10 * SECOND, &old, &orders).await;
}

#[derive(Default, Serialize, Deserialize)]
struct Quote {
    price: u32,
}

#[derive(Default, Serialize, Deserialize)]
struct DiscountedQuote {
    price: u32,
    discount: Option<u32>,
}

async fn with_quote<Q>(attempt: Attempt<'_>) -> Outcome
where
    Q: Default + Serialize + DeserializeOwned + Send + 'static,
{
    let quote = async |_| io::Result::Ok(Q::default());
    let safety = CallSafety::KeyValidFor(DAY);
    attempt.steps.call("quote", &(), safety, quote).await?;
    charge_and_ship(attempt).await
}

#[tokio::test(start_paused = true)]
async fn an_old_replica_stops_at_a_result_with_a_new_field_and_the_new_one_goes_on_after_the_backoff()
 {
    let old = shop().with_script(with_quote::<Quote>);
    let new = old.with_script(with_quote::<DiscountedQuote>);
    let front = new.front();
    front.fail_at("charge", "a", Plan::RefuseConnection).await;

    let replica = old.worker();
    assert_eq!(replica.pay("a").await, "500 misconfigured");
    sleep(30 * MINUTE).await;
    assert_eq!(old.provider.effects("a"), "");
    let error = front.status("a").await.last_error.unwrap();
    assert!(
        error.contains("`quote`") && error.contains("field"),
        "{error}"
    );

    drop(replica);
    let _worker = new.worker();
    assert_shipped_within(5 * MINUTE + 10 * SECOND, &old, &["a".to_owned()]).await;
}

#[derive(Serialize, Deserialize)]
struct QuoteWithNull {
    #[serde(skip_serializing_if = "Option::is_none")]
    metadata: Option<Value>,
}

impl Default for QuoteWithNull {
    fn default() -> Self {
        let metadata = Some(Value::Null);
        Self { metadata }
    }
}

#[tokio::test(start_paused = true)]
async fn a_field_that_is_lost_in_reading_is_not_taken_for_a_new_one() {
    let shop = shop().with_script(with_quote::<QuoteWithNull>);
    let orders = numbers(1);
    leave_paid(&shop, &orders).await;
    let _worker = shop.worker();
    assert_shipped_within(10 * SECOND, &shop, &orders).await;
}

/// Starts the payments, and cuts the replica off from the store during their first call.
async fn lose_store_during_charge(replica: &Replica, orders: &[String]) {
    for order in orders {
        tokio::spawn(replica.pay_as(CUSTOMER, order));
    }
    sleep(CALL / 2).await;
    replica.link.down(Fault::Fail);
}

#[tokio::test(start_paused = true)]
async fn the_results_of_calls_are_stored_when_the_store_is_back() {
    for outage in [2 * SECOND, 10 * MINUTE] {
        let (shop, orders) = (shop().with_script(without_keys), numbers(50));
        // That this call had no effect must not be forgotten either.
        shop.provider.next("charge 7", Plan::RefuseConnection);
        let replica = shop.front();
        lose_store_during_charge(&replica, &orders).await;
        sleep(outage).await;
        assert_eq!(shop.provider.calls("ship"), 0);
        replica.link.heal();
        sleep(3 * SECOND).await;

        let _worker = shop.worker();
        assert_shipped_within(MINUTE, &shop, &orders).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_that_was_stored_but_never_sent_is_not_in_doubt() {
    let shop = shop().with_script(without_keys);
    let replica = shop.worker();
    replica.link.always(Operation::Journal, Fault::LoseReply);
    assert_eq!(replica.pay("a").await, "503 store-unavailable");
    assert_eq!(shop.provider.calls("charge"), 0);
    replica.link.heal();
    assert_shipped_within(MINUTE, &shop, &["a".to_owned()]).await;
}

#[tokio::test(start_paused = true)]
async fn a_result_that_comes_late_is_stored_after_a_cancellation_or_a_parking() {
    let shop = shop().with_script(without_keys);
    let (replica, front) = (shop.front(), shop.front());
    let orders = ["cancelled", "parked"].map(String::from);
    lose_store_during_charge(&replica, &orders).await;
    sleep(2 * MINUTE).await;
    let id = front.id("cancelled").await;
    front.runtime.operator().cancel(id).await.unwrap();
    assert_eq!(front.pay("parked").await, "409 outcome-unknown");

    replica.link.heal();
    let _worker = shop.worker();
    assert_shipped_within(MINUTE, &shop, &orders).await;
}

#[tokio::test(start_paused = true)]
async fn a_pause_a_decision_or_a_takeover_wins_over_a_result_that_comes_late() {
    let shop = shop();
    let (replica, front) = (shop.front(), shop.front());
    let orders = ["paused", "decided", "taken"].map(String::from);
    lose_store_during_charge(&replica, &orders).await;
    let operator = front.runtime.operator();
    operator.pause(front.id("paused").await).await.unwrap();
    sleep(2 * MINUTE).await;
    front
        .decide("decided", Decision::step_result(json!(7)))
        .await;
    front
        .fail_at("charge", "taken", Plan::RefuseConnection)
        .await;

    let journals = async || join_all(orders.iter().map(|order| front.journal(order))).await;
    let before = journals().await;
    replica.link.heal();
    replica.runtime.drain(MINUTE).await.unwrap();
    for (before, after) in before.iter().zip(journals().await) {
        assert_eq!(
            (before.version, &before.steps),
            (after.version, &after.steps)
        );
    }
}

/// A claim for a key that has a journal would wait behind the claims of new requests.
#[tokio::test(start_paused = true)]
async fn the_renewal_of_a_journal_is_one_write() {
    let shop = shop();
    shop.provider.always("charge", Plan::Hang);
    let replica = shop.front();
    tokio::spawn(replica.pay("a"));
    sleep(SECOND).await;
    let writes = || replica.journal_writes() + replica.link.seen(Operation::Claim);
    let before = writes();
    sleep(24 * SECOND).await;
    assert_eq!(writes() - before, 2);
}
