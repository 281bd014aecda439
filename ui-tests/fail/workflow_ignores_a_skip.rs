#![deny(unused_must_use)]
#![allow(dead_code)]

use idempotent_runtime::{
    BoxError,
    workflow::{CallSafety, Steps},
};

async fn charge(_key: String) -> std::io::Result<()> {
    Ok(())
}

async fn pay(steps: &mut Steps) -> Result<(), BoxError> {
    let call = steps.call("charge", &5, CallSafety::AtMostOnce, charge);
    call.skip_if_cancelled().await?;
    Ok(())
}

fn main() {}
