//! A stored result belongs to the input of its step. An attempt with another input stops there.

use std::{
    collections::{BTreeMap, HashMap},
    convert::Infallible,
    mem,
};

use idempotent_runtime::{
    BoxError, MemoryStore,
    testing::crash_test,
    workflow::{PaymentStatus, StepError, Steps},
};
use idempotent_tests::{
    database::Backend,
    databases,
    log::Log,
    provider::{DAY, KEYS, Order, Plan, is_refused},
    shop::{
        Replica, Shop,
        checkout::Checkout,
        script::{Attempt, Outcome},
    },
};

use super::{
    crash_testing::outcome,
    database::{Database, insert_event},
};

databases! {
    also encrypted:
    lines_in_another_order_are_not_booked_twice,
    a_transaction_does_not_continue_with_a_changed_row,
    a_step_outlives_its_temporary_name_and_input,
}

/// A seller, and what the shop owes her.
type Debt = (&'static str, u32);

const DEBTS: [Debt; 2] = [("ann", 10), ("bob", 900)];
const REVERSED: [Debt; 2] = [DEBTS[1], DEBTS[0]];

/// The kinds of step that only read.
#[derive(Debug, Clone, Copy)]
enum Read {
    Value,
    Wait,
    Payment,
}

const READS: [Read; 3] = [Read::Value, Read::Wait, Read::Payment];

/// A step that returns the account of this seller. The account is her name.
async fn account(steps: &mut Steps, read: Read, seller: &str) -> Result<String, StepError> {
    let account = async || Ok::<_, Infallible>(seller.to_owned());
    match read {
        Read::Value => steps.value("account", seller, account).await,
        Read::Wait => {
            let check = async |_| account().await.map(Some);
            steps.wait("account", seller, DAY, check).await
        }
        Read::Payment => {
            let read = || async { Ok::<_, Infallible>(PaymentStatus::Paid) };
            let cancel = async |_| Ok::<_, Infallible>(());
            let payment = steps.wait_for_payment("account", seller, DAY, read, cancel);
            payment.await.map(|_| seller.to_owned())
        }
    }
}

/// Charges the customer, and then pays each seller. The account is the operation of her payout.
async fn pay_sellers(mut attempt: Attempt<'_>, read: Read, debts: Vec<Debt>) -> Outcome {
    attempt.call("charge").await?;
    for (seller, amount) in debts {
        let account = account(attempt.steps, read, seller).await?;
        let number = attempt.order.number.clone();
        let payout = Order { number, amount };
        let send = |key| attempt.provider.send(&account, Some(key), &payout);
        let call = attempt.steps.call("pay", &(&account, amount), KEYS, send);
        call.no_effect_if(is_refused).await?;
    }
    Ok(201)
}

fn marketplace(shop: &Shop, read: Read, debts: [Debt; 2]) -> Replica {
    shop.replica_with(async move |attempt| pay_sellers(attempt, read, debts.into()).await)
}

pub(crate) async fn a_result_does_not_go_to_another_item(shop: Shop) {
    let (log, _guard) = Log::begin();
    for read in READS {
        let order = format!("{read:?}");
        let first = marketplace(&shop, read, DEBTS);
        first.fail_at("ann", &order, Plan::RefuseConnection).await;

        let reversed = marketplace(&shop, read, REVERSED);
        assert_eq!(reversed.pay(&order).await, "409 steps-diverged", "{read:?}");
        assert_eq!(shop.provider.effects(&order), "charge 5");

        assert_eq!(first.pay(&order).await, "201");
        assert_eq!(shop.provider.effects(&order), "charge 5, ann 10, bob 900");
    }
    assert_eq!(log.with("Loop over a `BTreeMap`, or a `Vec`").len(), 3);
    assert_eq!(log.with("a `HashSet` in an input").len(), 3);
}

pub(crate) async fn a_read_does_not_continue_with_a_changed_row(shop: Shop) {
    for read in READS {
        let order = format!("{read:?}");
        let replica = shop.replica_with(async move |attempt| {
            let seller = format!("seller-{}", attempt.cart.lock());
            account(attempt.steps, read, &seller).await?;
            super::scripts::ship_if_reachable(attempt).await
        });
        replica
            .fail_at("ship", &order, Plan::RefuseConnection)
            .await;
        let effects = shop.provider.effects(&order);
        *shop.cart.lock() += 1;
        assert_eq!(replica.pay(&order).await, "409 steps-diverged", "{read:?}");
        assert_eq!(shop.provider.effects(&order), effects);
    }
}

pub(crate) async fn a_wait_without_a_result_does_not_check_another_item(shop: Shop) {
    let replica = shop.replica_with(async |attempt| {
        let request = *attempt.cart.lock();
        let check = async |_| Ok::<_, Infallible>((request == 6).then_some(()));
        attempt.steps.wait("approval", &request, DAY, check).await?;
        Ok(201)
    });
    replica.begin("a").await;
    *shop.cart.lock() = 6;
    assert_eq!(replica.pay("a").await, "409 steps-diverged");
    replica.webhook("a").await;
    assert_eq!(replica.pay("a").await, "409 steps-diverged");
}

pub(crate) async fn no_step_runs_with_an_input_that_is_not_json(shop: Shop) {
    let (log, _guard) = Log::begin();
    for kind in ["call", "value", "wait"] {
        let replica = shop.replica_with(async move |attempt| {
            let input = HashMap::from([((1, 2), 3)]);
            let run = || attempt.provider.charge(None);
            match kind {
                "call" => attempt.steps.call(kind, &input, KEYS, |_| run()).await?,
                "value" => attempt.steps.value(kind, &input, run).await?,
                _ => Some(attempt.steps.wait(kind, &input, DAY, |_| run()).await?),
            };
            Ok(201)
        });
        assert_eq!(replica.pay(kind).await, "500 misconfigured");
    }
    assert_eq!(log.with("its input cannot be serialized").len(), 3);
    assert_eq!(shop.provider.all_effects(), "");
}

/// Books each line in a transaction, which passes the point with the name of the line.
async fn book<DB: Backend>(attempt: &mut Attempt<'_>, lines: &[&str]) -> Outcome {
    let (provider, order) = (attempt.provider, attempt.order);
    for line in lines {
        let insert = async |tx: &mut _| -> Result<(), BoxError> {
            insert_event::<DB>(tx, line).await?;
            Ok(provider.pass(line, order).await?)
        };
        attempt.steps.transaction("book", line, insert).await?;
    }
    Ok(201)
}

async fn lines_in_another_order_are_not_booked_twice<DB: Backend>(database: Database<DB>) {
    let shop = database.shop();
    let replica = |lines: [&'static str; 2]| {
        shop.replica_with(async move |mut attempt| book::<DB>(&mut attempt, &lines).await)
    };
    let (first, reversed) = (replica(["cup", "tea"]), replica(["tea", "cup"]));
    first.fail_at("tea", "a", Plan::ServerError).await;
    assert_eq!(reversed.pay("a").await, "409 steps-diverged");
    assert_eq!(database.events().await, "cup");
    assert_eq!(first.pay("a").await, "201");
    assert_eq!(database.events().await, "cup, tea");
}

async fn a_transaction_does_not_continue_with_a_changed_row<DB: Backend>(database: Database<DB>) {
    let shop = database.shop();
    let replica = shop.replica_with(async |mut attempt| {
        let total = *attempt.cart.lock();
        let lines = [format!("debit-{total}"), format!("credit-{total}")];
        book::<DB>(&mut attempt, &[&lines[0], &lines[1]]).await
    });
    replica.fail_at("credit-5", "a", Plan::ServerError).await;
    *shop.cart.lock() = 6;
    assert_eq!(replica.pay("a").await, "409 steps-diverged");
    assert_eq!(database.events().await, "debit-5");
}

/// Runs a crash test of the payouts. Only the first attempt gets the debts in their usual order.
async fn crash_payouts(collect: fn([Debt; 2]) -> Vec<Debt>) -> Result<usize, String> {
    let set_up = async || {
        let shop = Shop::on(MemoryStore::new()).with_script(async move |attempt| {
            let is_first = mem::take(&mut *attempt.cart.lock()) > 0;
            let debts = if is_first { DEBTS } else { REVERSED };
            pay_sellers(attempt, Read::Value, collect(debts)).await
        });
        (MemoryStore::new(), shop, Checkout::of(5))
    };
    let test = crash_test(set_up, async |shop: &Shop, response| {
        let expected = response.map_or("", |_| "charge 5, ann 10, bob 900");
        assert_eq!(shop.provider.all_effects(), expected);
    });
    outcome(test).await
}

#[tokio::test]
async fn a_crash_test_reports_a_changing_order_and_passes_a_sorted_one() {
    let message = crash_payouts(Vec::from).await.unwrap_err();
    let reason = "`account` did not run, because this attempt has diverged";
    assert!(message.contains(reason), "{message}");

    let sorted = |debts| BTreeMap::from(debts).into_iter().collect();
    crash_payouts(sorted).await.unwrap();
}

async fn a_step_outlives_its_temporary_name_and_input<DB: Backend>(database: Database<DB>) {
    let replica = database.shop().replica_with(async |attempt| {
        let Attempt {
            steps,
            order,
            amount,
            ..
        } = attempt;
        let read = async || Ok::<_, Infallible>(201);
        let step = steps.value(&format!("read-{amount}"), &(&order.number, amount), read);
        let status = step.await?;
        let step = steps.transaction(
            &format!("book-{amount}"),
            &(&order.number, amount),
            async |tx| insert_event::<DB>(tx, "booked").await,
        );
        step.await?;
        Ok(status)
    });
    assert_eq!(replica.pay("a").await, "201");
    assert_eq!(database.events().await, "booked");
}
