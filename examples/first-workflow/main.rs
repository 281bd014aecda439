//! A workflow that you can kill: run `cargo run -p first-workflow`, press Ctrl-C, and run it again.
//! Delete the files `first-workflow.db*` to begin anew.

#![expect(clippy::print_stdout, reason = "the example prints what happens")]

use std::{future, io, time::Duration};

use idempotent_runtime::{
    BoxError, Caller, IdempotencyRuntime, SqliteStore,
    workflow::{CallSafety, Steps, Workflow},
};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Order {
    item: String,
}

impl Workflow for Order {
    const NAME: &str = "order";
    type State = ();
    type Response = ();

    async fn run(self, _state: &(), steps: &mut Steps) -> Result<(), BoxError> {
        let safety = CallSafety::KeyValidFor(Duration::from_hours(23));
        steps
            .call("charge", &self.item, safety, |key| send("charge", key))
            .await?;
        steps
            .call("ship", &self.item, safety, |key| send("ship", key))
            .await?;
        Ok(())
    }
}

/// Stands in for a slow request to another service.
async fn send(action: &str, key: String) -> io::Result<()> {
    println!("{action}: sent with the key {key}");
    tokio::time::sleep(Duration::from_secs(5)).await;
    println!("{action}: done");
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let store = SqliteStore::connect("sqlite://first-workflow.db?mode=rwc", "shop").await?;
    let runtime = IdempotencyRuntime::builder(Caller::subject())
        .store(store)
        // This also starts the worker, which runs the workflow in the background.
        .workflow::<Order>(())
        .build()?;

    println!("Running. Press Ctrl-C to kill this process.");
    let item = "tea".to_owned();
    runtime.start("order-1", Order { item }).await?;

    // A real service would serve its requests here.
    future::pending().await
}
