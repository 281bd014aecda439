//! Says what happened to an idempotency key, and removes its response, for support staff.
//!
//! `cargo run --example admin --features redis -- --redis redis://127.0.0.1 --namespace orders-api
//! --caller 'user 42' find 'POST /payments' order-1`
#![expect(clippy::print_stdout, reason = "it is a program for the command line")]

use std::{error::Error, time::SystemTime};

use clap::{Parser, ValueEnum};
use idempotent_runtime::{Caller, IdempotencyRuntime, KeyState, RedisStore, Subject};

#[derive(Clone, ValueEnum)]
enum Command {
    /// Says what happened to the key.
    Find,
    /// Removes the response, so that the next request with this key runs.
    Forget,
}

#[derive(Parser)]
struct Args {
    /// The address of the Redis server with the records.
    #[arg(long, default_value = "redis://127.0.0.1:6379")]
    redis: String,
    /// The namespace of the service.
    #[arg(long)]
    namespace: String,
    /// The `Subject` of the caller. Leave it out if the service uses `Caller::shared()`.
    #[arg(long)]
    caller: Option<String>,
    command: Command,
    /// The method and the route, such as `POST /orders/{id}`.
    route: String,
    /// The key as the client has sent it.
    key: String,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args = Args::parse();
    let store = RedisStore::connect(&args.redis, &args.namespace).await?;
    let runtime = IdempotencyRuntime::builder()
        .caller(Caller::shared())
        .store(store)
        .build()?;
    let caller = args.caller.map(Subject::new);
    let (caller, route, key) = (caller.as_ref(), &*args.route, &*args.key);
    let state = match args.command {
        Command::Find => runtime.find(caller, route, key).await?,
        Command::Forget => runtime.forget(caller, route, key).await?,
    };
    println!(
        "{}",
        match (state, args.command) {
            (None, _) => "no request has used this key, or its response has expired".to_owned(),
            (Some(KeyState::Running), _) => "a request is running".to_owned(),
            (Some(KeyState::OutcomeUnknown(ended)), _) => {
                format!(
                    "a request{} may have taken effect: find it out, and resolve the key",
                    at(ended)
                )
            }
            (Some(KeyState::Succeeded(status, ended)), Command::Find) =>
                format!("a request{} has succeeded: {status}", at(ended)),
            (Some(KeyState::Succeeded(status, ended)), Command::Forget) => format!(
                "the response of a request{} was removed: {status}",
                at(ended)
            ),
            (Some(KeyState::Unfinished(begun)), _) => format!(
                "a request{} has begun its steps, and there is no response: a retry goes on",
                at(begun)
            ),
            (Some(state), _) => format!("{state:?}"),
        }
    );
    Ok(())
}

fn at(ended: Option<SystemTime>) -> String {
    ended
        .map(|time| format!(" of {}", humantime::format_rfc3339_seconds(time)))
        .unwrap_or_default()
}
