//! An operator who reads a journal, asks the provider, and decides later by what was true then.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use axum::http::StatusCode;
use idempotent_runtime::{
    Caller, ErrorKind, IdempotencyRuntime,
    operator::{Decision, JournalFilter, JournalVersion, KeyState, OpenJournal},
    store::StorageKey,
};
use serde_json::Value;
use tokio::time::Instant;

use crate::{
    connection::{Connection, Fault},
    ledger::Action,
    process::Process,
    world::World,
};

/// No command is late, because the operator must find out whether to refund.
const FAULTS: &[Fault] = &[Fault::LostCommand, Fault::LostReply];

struct Finding {
    id: StorageKey,
    version: JournalVersion,
    decision: Decision,
    key_in_doubt: Option<String>,
    purchase: usize,
    balance: i64,
}

pub(crate) struct Operator {
    process: Arc<Process>,
    runtime: IdempotencyRuntime,
    finding: Option<Finding>,
}

impl Operator {
    pub(crate) fn new(world: &Arc<World>) -> Self {
        let process = Process::new(world, "operator".to_owned(), 0);
        let runtime =
            IdempotencyRuntime::builder(Caller::shared()).store(Connection::new(&process, FAULTS));
        Self {
            process,
            runtime: runtime.build().unwrap(),
            finding: None,
        }
    }

    pub(crate) async fn listed_journal(&self) -> Option<OpenJournal> {
        let page = self.runtime.journals(&JournalFilter::new()).await;
        page.unwrap().journals.pop()
    }

    /// Investigates the journal, or decides by the last investigation.
    pub(crate) async fn work(&mut self) {
        match self.finding.take() {
            None => self.finding = self.investigate().await,
            Some(finding) => self.decide(finding).await,
        }
    }

    async fn investigate(&self) -> Option<Finding> {
        let journal = self.listed_journal().await?;
        let version = journal.version?;
        let world = &self.process.world;
        let providers = world.providers();
        // Sometimes the operator overlooks a call in doubt. The library must reject that decision.
        let step = journal.step_in_doubt().filter(|_| world.percent(90));
        let decision = match step.map(|step| &step.provider_key) {
            Some(Some(key)) if providers.had_effect(key) => Decision::step_result(true.into()),
            Some(_) => Decision::NoEffect,
            None => Decision::close(StatusCode::GONE, Value::Null),
        };
        self.process
            .log(format_args!("reads the journal and plans {decision:?}"));
        Some(Finding {
            id: journal.id,
            version,
            decision,
            key_in_doubt: journal
                .step_in_doubt()
                .and_then(|step| step.provider_key.clone()),
            purchase: providers.ledger.current_purchase(),
            balance: providers.ledger.balance(),
        })
    }

    async fn decide(&self, finding: Finding) {
        let Finding {
            id,
            version,
            decision,
            key_in_doubt,
            purchase,
            balance,
        } = finding;
        let closes = matches!(decision, Decision::Close { .. });
        let summary = match decision {
            Decision::StepResult { .. } => "the result",
            Decision::NoEffect => "no effect",
            _ => "to close",
        };
        let result = self.runtime.decide(id, version, decision.clone()).await;
        let result = result.map_err(|error| error.kind());
        self.process
            .log(format_args!("decides {summary}: {result:?}"));
        if let (Ok(()), Some(key)) = (result, key_in_doubt) {
            assert!(!closes, "a journal is closed while a call is in doubt");
            if decision == Decision::NoEffect {
                self.process.world.providers().retired_keys.push(key);
            }
        }
        let is_closed = match result {
            Ok(()) => closes,
            Err(ErrorKind::Store) => matches!(
                self.runtime.find_by_id(id).await.unwrap(),
                Some(KeyState::Finished {
                    status: StatusCode::GONE,
                    ..
                })
            ),
            Err(_) => false,
        };
        if is_closed && balance > 0 {
            self.process.log(format_args!("refunds {balance}"));
            let ledger = &mut self.process.world.providers().ledger;
            ledger.book(purchase, Action::Refund, balance, Instant::now());
        }
    }

    /// Does not look first whether the request has finished.
    pub(crate) async fn forget(&self) {
        let world = &self.process.world;
        let Some(id) = world.id.get() else { return };
        self.process.log("tries to forget the key");
        world.is_forgetting.store(true, Relaxed);
        drop(self.runtime.forget_by_id(*id).await);
        world.is_forgetting.store(false, Relaxed);
    }
}
