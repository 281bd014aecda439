//! The operator API on the command line, for a service whose store is Redis.
//!
//! ```sh
//! alias admin='cargo run --example admin --features redis -- --namespace orders-api'
//! admin id --caller 'user 42' 'POST /payments' order-1
//! admin find ID
//! admin list
//! admin decide ID VERSION result '{"Paid":"ch_1"}'
//! ```
#![expect(clippy::print_stdout, reason = "it is a program for the command line")]

use std::error::Error;

use axum::http::StatusCode;
use clap::{Parser, Subcommand};
use humantime::format_rfc3339_seconds as format_time;
use idempotent_runtime::{
    Caller, IdempotencyRuntime, RedisStore, StorageKey, Subject,
    operator::{Decision, JournalFilter, KeyState, OpenJournal, Version},
};

#[derive(Parser)]
struct Args {
    /// The address of the Redis server with the records.
    #[arg(long, default_value = "redis://127.0.0.1:6379")]
    redis: String,
    /// The namespace of the service.
    #[arg(long)]
    namespace: String,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Prints the id of a request. Log lines have this id in the field `key`.
    Id {
        /// The `Subject` of the caller. Leave it out if the service uses `Caller::shared()`.
        #[arg(long)]
        caller: Option<String>,
        /// The method and the route, such as `POST /orders/{id}`.
        route: String,
        /// The key as the client has sent it.
        key: String,
    },
    /// Says what happened to a request, and shows its journal.
    Find { id: StorageKey },
    /// Removes a final response, so that a retry runs again, with all its effects.
    Forget { id: StorageKey },
    /// Lists the open journals, oldest first.
    List,
    /// Decides a journal. Read its version first, and then ask the provider.
    Decide {
        id: StorageKey,
        version: Version,
        #[command(subcommand)]
        finding: Finding,
    },
}

#[derive(Subcommand)]
enum Finding {
    /// The last step had this result.
    Result { json: String },
    /// The step in doubt had no effect.
    NoEffect,
    /// Ends the request with this response. Refund only after this command has succeeded.
    Close { status: StatusCode, json: String },
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // The library logs each decision.
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .init();
    let args = Args::parse();
    let store = RedisStore::connect(&args.redis, &args.namespace).await?;
    let runtime = IdempotencyRuntime::builder()
        .caller(Caller::shared())
        .store(store)
        .build()?;
    match args.command {
        Command::Id { caller, route, key } => {
            let caller = caller.map(Subject::new);
            let id = runtime.id_of(caller.as_ref(), &route, &key).await?;
            println!("{}", id.ok_or_else(|| describe(None))?);
        }
        Command::Find { id } => {
            println!("{}", describe(runtime.find_by_id(id).await?));
            if let Some(journal) = runtime.journal(id).await? {
                print_journal(&journal);
            }
        }
        Command::Forget { id } => match runtime.forget_by_id(id).await? {
            Some(KeyState::Finished { status, .. }) => println!("removed a {status}"),
            state => println!("nothing was removed: {}", describe(state)),
        },
        Command::List => {
            let mut filter = JournalFilter::new();
            loop {
                let page = runtime.journals(&filter).await?;
                page.journals.iter().for_each(print_journal);
                let Some(next) = page.next else { break };
                filter = filter.after(next);
            }
        }
        Command::Decide {
            id,
            version,
            finding,
        } => {
            let decision = match finding {
                Finding::Result { json } => Decision::StepResult(json.parse()?),
                Finding::NoEffect => Decision::NoEffect,
                Finding::Close { status, json } => Decision::Close {
                    status,
                    json: json.parse()?,
                },
            };
            runtime.decide(id, version, decision).await?;
        }
    }
    Ok(())
}

fn describe(state: Option<KeyState>) -> String {
    match state {
        None => "the key is free: it is unused, its request failed, or its record expired".into(),
        Some(KeyState::Running) => "the request is running".into(),
        Some(KeyState::Finished { status, at }) => {
            format!("the request finished at {} with {status}", format_time(at))
        }
        Some(KeyState::Unfinished) => "the request is unfinished, and a retry continues it".into(),
        Some(KeyState::OutcomeUnknown) => "the outcome is unknown, and needs a decision".into(),
        Some(state) => format!("{state:?}"),
    }
}

fn print_journal(journal: &OpenJournal) {
    println!("{} {:?}", journal.id, journal.label);
    match journal.version {
        Some(version) => println!("  version {version}"),
        None => println!("  no version yet: the request or its last call may still be running"),
    }
    for step in &journal.steps {
        let time = format_time(step.last_try);
        match &step.result {
            Some(result) => println!("  {time} {}: {result}", step.name),
            None => println!("  {time} {} is in doubt", step.name),
        }
        if let Some(key) = &step.provider_key {
            println!("    provider key {key}");
        }
    }
}
