//! The handler of the provider's webhook.

use idempotent_runtime::IdempotencyRuntime;

use crate::process::{Actor, Process};

pub(crate) async fn wake(process: &Process, runtime: &IdempotencyRuntime) {
    let world = &process.world;
    let Some(id) = world.workflow_id.get() else {
        return;
    };
    let moment = match (world.is_waiting(), world.inputs().open()) {
        (true, _) => "during a wait",
        (false, Some(_)) => "outside a wait",
        (false, None) => "without a journal",
    };
    process.log(format_args!("gets a webhook {moment}"));
    let checks = world.wake_ups().checks;
    let result = process.serve(Actor::Webhook, runtime.wake(id)).await;
    let result = result.map_err(|error| error.kind());
    process.log(format_args!("has woken: {result:?}"));
    if result.is_ok() {
        world.wake_ups().confirm(checks);
        world.watch_entry().await;
    }
}
