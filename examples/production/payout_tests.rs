//! Payouts on a real PostgreSQL server, with a bank that refuses, delays and fails.

use std::{num::NonZeroU32, time::Duration};

use axum::Router;
use idempotent_runtime::{
    Caller, IdempotencyRuntime, PostgresStore, Settings,
    operator::{Decision, JournalFilter, OpenJournal},
    testing::{assert_idempotent, crash_test},
};
use idempotent_tests::{
    http::{Reply, send},
    wait::eventually,
};
use serde_json::Value;

use crate::{
    balance::{Amount, credit},
    bank::Bank,
    fake::Answer::{self, Accept, LoseReply, Reject, Store},
    login::add_account,
    payout::Payout,
    tests::{Shop, get, log_in},
};

const FIVE_EUROS: Amount = Amount {
    customer: 1,
    cents: NonZeroU32::new(500).unwrap(),
};

/// Where the customer's five euros are.
#[derive(Debug, PartialEq)]
enum Money {
    InBalance,
    Reserved,
    PaidOut,
}

impl Shop {
    /// Returns the store and the input of a workflow that pays out a whole balance of five euros.
    async fn prepare_payout(&self) -> (PostgresStore, Bank, Payout) {
        self.execute("TRUNCATE balances, payouts, idempotency_records")
            .await;
        self.bank.clear();
        let mut connection = self.pool.acquire().await.unwrap();
        credit(&mut connection, FIVE_EUROS).await.unwrap();
        let store = PostgresStore::new(self.pool.clone(), self.namespace).await;
        let payout = Payout {
            key: "first".to_owned(),
            amount: FIVE_EUROS,
        };
        (store.unwrap(), Bank(self.bank.client()), payout)
    }

    /// Panics unless the balance, the payouts and the bank's transfers add up to five euros.
    async fn money(&self) -> Money {
        let reserved = self.number("SELECT cents FROM payouts WHERE state = 'pending'");
        let paid = self.number("SELECT cents FROM payouts WHERE state = 'paid'");
        let ours = (self.balance().await, reserved.await, paid.await);
        match (ours, self.bank.paid_cents()) {
            ((500, 0, 0), 0) => Money::InBalance,
            // The bank can have paid before the workflow knows.
            ((0, 500, 0), 0 | 500) => Money::Reserved,
            ((0, 0, 500), 500) => Money::PaidOut,
            books => panic!("the money does not add up: {books:?}"),
        }
    }
}

/// A replica without a worker, so that only a retry of the client continues a payout.
struct Replica<'a> {
    shop: &'a Shop,
    runtime: IdempotencyRuntime,
    app: Router,
}

impl<'a> Replica<'a> {
    /// Begins with a balance of five euros, and a bank that gives this answer.
    async fn new(shop: &'a Shop, answer: Answer) -> Self {
        let (store, bank, _) = shop.prepare_payout().await;
        shop.bank.answer(answer);
        let settings = Settings::default()
            .store_timeout(Duration::from_secs(20))
            .workflows(|workflows| {
                workflows
                    .worker_concurrency(0)
                    // An operator can decide a call only after these times.
                    .call_timeout(Duration::from_secs(10))
                    .call_grace_period(Duration::from_millis(1))
            });
        let runtime = IdempotencyRuntime::builder(Caller::subject())
            .settings(settings)
            .store(store)
            .workflow::<Payout>(bank)
            .build()
            .unwrap();
        let app = shop.app(&runtime);
        Self { shop, runtime, app }
    }

    async fn pay_out(&self) -> Reply {
        let request = self.shop.post("/payouts", "first", r#"{"cents":500}"#);
        send(&self.app, request).await
    }

    /// Makes the wait read the transfer now, and retries.
    async fn check(&self) -> Reply {
        let id = format!("request:{}", self.journal().await.id);
        self.runtime.wake(&id).await.unwrap();
        self.pay_out().await
    }

    /// What the client sees when it asks with its key.
    async fn state(&self) -> String {
        let reply = send(&self.app, self.shop.get("/payouts/first")).await;
        let body: Value = serde_json::from_slice(&reply.body).unwrap();
        body.get("state").unwrap().as_str().unwrap().to_owned()
    }

    /// Waits until the end of the last attempt is stored.
    async fn journal(&self) -> OpenJournal {
        let (operator, all) = (self.runtime.operator(), JournalFilter::new());
        let read = async || operator.journals(&all).await.unwrap().journals.remove(0);
        eventually("the attempt has ended", async || !read().await.is_running).await;
        read().await
    }

    async fn cancel(&self) {
        let id = self.journal().await.id;
        self.runtime.operator().cancel(id).await.unwrap();
    }

    /// Makes the payout older, because no test can set the clock of the database.
    async fn let_eleven_minutes_pass(&self) {
        self.journal().await;
        let update = "UPDATE idempotency_records SET opened_at = opened_at - 11 * 60 * 1000";
        self.shop.execute(update).await;
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn payouts_spend_a_balance_once() {
    let shop = Shop::new().await;
    let Replica { app, .. } = Replica::new(&shop, Accept("paid")).await;

    let negative = shop.post("/payouts", "negative", r#"{"cents":-500}"#);
    send(&app, negative).await.assert_fresh(422);
    let payout = |key| shop.post("/payouts", key, r#"{"cents":500}"#);
    let first = assert_idempotent(app.clone(), payout("first")).await;
    assert_eq!(first.status(), 201);
    send(&app, payout("second")).await.assert_fresh(402);
    assert_eq!(shop.money().await, Money::PaidOut);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_refused_payout_returns_to_the_balance() {
    let shop = Shop::new().await;
    let rejections = [400, 404, 422].map(Reject);
    for answer in [Accept("refused"), Store(402)]
        .into_iter()
        .chain(rejections)
    {
        let replica = Replica::new(&shop, answer).await;
        assert_eq!(replica.pay_out().await.status, 422, "{answer:?}");
        replica.pay_out().await.assert_replayed(422);
        assert_eq!(replica.state().await, "failed");
        assert_eq!(shop.money().await, Money::InBalance);
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_pending_payout_ends_as_its_transfer_does_even_after_a_cancel() {
    let shop = Shop::new().await;
    for (first, last, status, money) in [
        ("received", "paid", 201, Money::PaidOut),
        ("pending", "failed", 422, Money::InBalance),
    ] {
        let replica = Replica::new(&shop, Accept(first)).await;
        assert_eq!(replica.pay_out().await.status, 202);
        replica.cancel().await;
        assert_eq!(replica.check().await.status, 202);
        assert_eq!(replica.state().await, "pending");
        assert_eq!(shop.money().await, Money::Reserved);

        shop.bank.settle(last);
        replica.check().await.assert_fresh(status);
        replica.pay_out().await.assert_replayed(status);
        assert_eq!(replica.state().await, last);
        assert_eq!(shop.money().await, money);
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn an_unknown_status_keeps_the_money_reserved_and_is_named_in_the_error() {
    let shop = Shop::new().await;
    let replica = Replica::new(&shop, Accept("in_review")).await;
    assert_eq!(replica.pay_out().await.status, 202);
    let workflow = replica.journal().await.workflow.unwrap();
    assert!(workflow.last_error.unwrap().contains("in_review"));
    assert_eq!(shop.money().await, Money::Reserved);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_client_that_gave_up_sees_its_payout_and_the_bank_pays_once() {
    let shop = Shop::new().await;
    let rejections = [401, 403, 409, 429, 500, 503].map(Reject);
    for answer in rejections.into_iter().chain([LoseReply]) {
        let replica = Replica::new(&shop, answer).await;
        assert_eq!(replica.pay_out().await.status, 502, "{answer:?}");
        assert_eq!(replica.state().await, "pending");
        assert_eq!(shop.money().await, Money::Reserved);

        shop.bank.answer(Accept("paid"));
        replica.pay_out().await.assert_fresh(201);
        assert_eq!(replica.state().await, "paid");
        assert_eq!(shop.money().await, Money::PaidOut);
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn only_its_customer_sees_a_payout() {
    let shop = Shop::new().await;
    let replica = Replica::new(&shop, Accept("paid")).await;
    replica.pay_out().await.assert_fresh(201);

    let password = add_account(&shop.pool, "ben", "customer").await.unwrap();
    let from_ben = log_in(get("/payouts/first"), "ben", &password);
    for request in [
        from_ben,
        shop.get("/payouts/other"),
        shop.get("/payouts/%00"),
    ] {
        assert_eq!(send(&replica.app, request).await.status, 404);
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn the_row_keeps_the_key_and_the_transfer_after_the_journal_has_expired() {
    let shop = Shop::new().await;
    let replica = Replica::new(&shop, Accept("paid")).await;
    replica.pay_out().await.assert_fresh(201);

    shop.execute("TRUNCATE idempotency_records").await;
    shop.execute("UPDATE balances SET cents = 500").await;
    replica.pay_out().await.assert_fresh(409);
    assert_eq!((shop.balance().await, shop.bank.paid_cents()), (500, 500));
    assert_eq!(replica.state().await, "paid");
    let linked = "SELECT count(*) FROM payouts WHERE transfer = 'tr_1'";
    assert_eq!(shop.number(linked).await, 1);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_payout_that_is_cancelled_before_its_transfer_is_not_paid() {
    let shop = Shop::new().await;
    let replica = Replica::new(&shop, Reject(429)).await;
    replica.pay_out().await.assert_fresh(502);
    replica.cancel().await;

    shop.bank.answer(Accept("paid"));
    replica.pay_out().await.assert_fresh(422);
    assert_eq!(shop.money().await, Money::InBalance);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_long_outage_ends_a_payout_unless_the_bank_may_have_paid() {
    let shop = Shop::new().await;
    for (answer, status, money) in [
        (Reject(429), 422, Money::InBalance),
        (Reject(500), 201, Money::PaidOut),
    ] {
        let replica = Replica::new(&shop, answer).await;
        replica.pay_out().await.assert_fresh(502);
        replica.let_eleven_minutes_pass().await;

        shop.bank.answer(Accept("paid"));
        replica.pay_out().await.assert_fresh(status);
        assert_eq!(shop.money().await, money);
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn after_a_try_in_doubt_neither_a_400_nor_a_cancel_returns_the_money() {
    let shop = Shop::new().await;
    let replica = Replica::new(&shop, LoseReply).await;
    replica.pay_out().await.assert_fresh(502);
    shop.bank.answer(Reject(400));
    replica.pay_out().await.assert_fresh(502);
    replica.cancel().await;
    replica.pay_out().await.assert_fresh(409);
    assert_eq!(shop.money().await, Money::Reserved);

    // The operator finds the transfer at the bank, and enters its id.
    let can_decide = async || replica.journal().await.version.is_some();
    eventually("no try can still arrive", can_decide).await;
    let journal = replica.journal().await;
    let (operator, version) = (replica.runtime.operator(), journal.version.unwrap());
    let decided = operator.decide(journal.id, version, Decision::step_result("tr_1"));
    decided.await.unwrap();
    replica.pay_out().await.assert_fresh(201);
    assert_eq!(shop.money().await, Money::PaidOut);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn two_installations_with_one_bank_account_both_pay_the_same_client_key() {
    let (first, mut second) = (Shop::new().await, Shop::new().await);
    second.namespace = "shop-eu";
    second.bank = first.bank.clone();
    first.bank.answer(Accept("paid"));
    for shop in [&first, &second] {
        shop.execute("INSERT INTO balances VALUES (1, 500)").await;
        let app = shop.app(&shop.runtime().await);
        let payout = shop.post("/payouts", "payout-2027-01", r#"{"cents":500}"#);
        send(&app, payout).await.assert_fresh(201);
    }
    assert_eq!(first.bank.paid_cents(), 1000);
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_crash_neither_repeats_nor_loses_a_payout() {
    let shop = Shop::new().await;

    let set_up = async || shop.prepare_payout().await;
    crash_test(set_up, async |_, response| match response {
        Some(_) => assert_eq!(shop.money().await, Money::PaidOut),
        // The crash came before the first step.
        None => assert_eq!(shop.money().await, Money::InBalance),
    })
    .while_waiting(async |_, _| {
        shop.bank.settle("paid");
        Duration::from_mins(5)
    })
    .await;
}

#[tokio::test]
#[cfg_attr(not(feature = "servers"), ignore = "needs a server")]
async fn a_refused_or_failed_payout_returns_once_even_in_a_crash() {
    let shop = Shop::new().await;
    for answer in [Store(402), Accept("refused"), Accept("pending")] {
        shop.bank.answer(answer);
        let set_up = async || shop.prepare_payout().await;
        let check = async |_: &Bank, _| assert_eq!(shop.money().await, Money::InBalance);
        crash_test(set_up, check)
            .while_waiting(async |_, _| {
                assert_eq!(shop.money().await, Money::Reserved);
                shop.bank.settle("failed");
                Duration::from_mins(5)
            })
            .await;
    }
}
