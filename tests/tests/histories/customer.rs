//! A customer who pays at any moment, and the checks that find this out.

use std::{future::pending, io, time::Duration};

use idempotent_runtime::workflow::PaymentStatus as Reported;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::{ledger::PaymentStatus, process::Process, world::World};

/// The result of a wait.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Ending {
    Paid,
    Cancelled,
    Abandoned,
}

/// Takes the payment one step further, if the provider allows it. Webhooks usually follow.
pub(crate) fn act(world: &World, moment: &str) {
    use PaymentStatus::{Open, Paid, Processing};

    let status = world.providers().ledger.payment();
    let (status, event) = match status {
        Some(Open) if world.fault(35) => (Processing, "the customer begins a debit"),
        Some(Open) => (Paid, "the customer pays"),
        Some(Processing) if world.percent(50) => (Open, "the debit fails"),
        Some(Processing) => (Paid, "the debit succeeds"),
        _ => return,
    };
    world.providers().ledger.set_payment(status);
    world.log.write(format_args!("{event} {moment}"));
    if !world.fault(75) {
        return world.log.write("the webhook is lost");
    }
    world.webhooks.notify_one();
    if world.percent(25) {
        world.log.write("the webhook is doubled");
        world.webhooks.notify_one();
    }
}

/// The check of a wait. Its answer can be out of date when it arrives.
pub(crate) async fn read_payment(process: &Process, is_late: bool) -> io::Result<Option<Ending>> {
    let world = &process.world;
    world.wake_ups().begin_check();
    let status = world.providers().ledger.payment();
    let ending = match status {
        Some(PaymentStatus::Paid) => Some(Ending::Paid),
        Some(PaymentStatus::Cancelled) => Some(Ending::Cancelled),
        Some(PaymentStatus::Open) if is_late => Some(Ending::Abandoned),
        _ => None,
    };
    let actor = Process::actor();
    process.log(format_args!("{actor} checks: {ending:?}"));
    answer(process, ending.is_some()).await?;
    Ok(ending)
}

/// The read of `wait_for_payment`. Sometimes the last card of an open payment was declined.
pub(crate) async fn read_status(process: &Process) -> io::Result<Reported> {
    let world = &process.world;
    world.wake_ups().begin_check();
    let status = world.providers().ledger.payment();
    let status = match status {
        Some(PaymentStatus::Paid) => Reported::Paid,
        Some(PaymentStatus::Cancelled) => Reported::Closed,
        Some(PaymentStatus::Open) if world.fault(5) => Reported::CancelNow,
        Some(PaymentStatus::Open) => Reported::Open,
        _ => Reported::Processing,
    };
    let actor = Process::actor();
    process.log(format_args!("{actor} reads the payment: {status:?}"));
    answer(process, matches!(status, Reported::Paid | Reported::Closed)).await?;
    Ok(status)
}

/// The way of an answer from the provider to the check.
async fn answer(process: &Process, ends_wait: bool) -> io::Result<()> {
    let world = &process.world;
    if let (false, Some(input)) = (ends_wait, world.inputs().open()) {
        input.waits.say_not_yet();
    }
    if world.fault(15) {
        act(world, "during a check");
    }
    process.interruption_point("during a check").await;
    sleep(Duration::from_millis(world.choose(&[2, 2, 2, 10, 10, 40]))).await;
    if world.fault(3) {
        process.log("gets no answer to its check");
        pending::<()>().await;
    }
    if world.fault(8) {
        process.log("gets an error from its check");
        return Err(io::Error::other("500"));
    }
    Ok(())
}
