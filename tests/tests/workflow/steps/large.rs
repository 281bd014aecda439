//! Large inputs and results, and long attempts.

use std::{
    convert::Infallible,
    future::poll_fn,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use idempotent_runtime::{MemoryStore, workflow::StepErrorKind};
use idempotent_tests::shop::{
    Shop,
    script::{Attempt, Outcome},
};
use tokio::runtime::{Builder, Runtime};

const MIB: usize = 1 << 20;

async fn read_with_large_input(attempt: &mut Attempt<'_>) -> Outcome {
    let input = "x".repeat(32 * MIB);
    let read = async || Ok::<_, Infallible>(201);
    Ok(attempt.steps.value("scan", &input, read).await?)
}

pub(crate) async fn an_oversized_input_is_rejected_only_before_the_first_effect(shop: Shop) {
    let replica = shop.replica_with(async |mut attempt| {
        read_with_large_input(&mut attempt).await?;
        attempt.call("charge").await?;
        Ok(201)
    });
    assert_eq!(replica.pay("a").await, "500 misconfigured");
    assert_eq!(shop.provider.all_effects(), "");

    let replica = shop.replica_with(async |mut attempt| {
        attempt.call("charge").await?;
        read_with_large_input(&mut attempt).await
    });
    assert_eq!(replica.pay("a").await, "201");
}

fn tokio() -> Runtime {
    Builder::new_current_thread().enable_time().build().unwrap()
}

/// A shop whose workflow has this many steps after its charge, and counts them in `done`.
fn shop_with_steps(steps: usize, done: &Arc<AtomicUsize>) -> Shop {
    let done = Arc::clone(done);
    let shop = Shop::on(MemoryStore::new()).with_settings(|settings| {
        settings.workflows(|workflows| workflows.max_journal_steps(1000))
    });
    shop.with_script(async move |mut attempt| {
        attempt.call("charge").await?;
        for number in 0..steps {
            let read = async || Ok::<_, Infallible>(number);
            attempt.steps.value("item", &number, read).await?;
            done.fetch_add(1, Relaxed);
        }
        Ok(201)
    })
}

#[test]
fn the_allocations_of_a_step_do_not_grow_with_the_journal() {
    let tokio = tokio();
    let [short, long] = [50, 400].map(|steps| {
        let replica = tokio.block_on(async { shop_with_steps(steps, &Arc::default()).front() });
        let pay = || assert_eq!(tokio.block_on(replica.pay("a")), "201");
        allocation_counter::measure(pay).count_total / steps as u64
    });
    assert!(long < 2 * short, "{long} instead of {short}");
}

#[tokio::test]
async fn a_long_attempt_yields_between_its_steps() {
    let done = Arc::default();
    let mut pay = shop_with_steps(200, &done).front().pay("a");
    let mut most_in_one_poll = 0;
    let response = poll_fn(|cx| {
        let poll = pay.as_mut().poll(cx);
        most_in_one_poll = done.swap(0, Relaxed).max(most_in_one_poll);
        poll
    });
    assert_eq!(response.await, "201");
    assert!((1..=20).contains(&most_in_one_poll), "{most_in_one_poll}");
}

#[test]
fn a_result_that_is_too_large_is_not_serialized_to_its_end() {
    let tokio = tokio();
    let shop = Shop::on(MemoryStore::new()).with_script(async |attempt| {
        let read = async || Ok::<_, Infallible>(vec![(); 10 * MIB]);
        let error = attempt.steps.value("scan", &(), read).await.unwrap_err();
        assert_eq!(error.kind(), StepErrorKind::InvalidResult);
        Err(error.into())
    });
    let replica = tokio.block_on(async { shop.front() });
    let pay = || assert_eq!(tokio.block_on(replica.pay("a")), "500 misconfigured");
    let used = allocation_counter::measure(pay);
    assert!(used.bytes_max < 8 << 20, "{used:?}");
}
