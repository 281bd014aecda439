//! An operator who reads a journal, asks the provider, and decides later by what was true then.
//! The operator also pauses, resumes and cancels, without a look at the journal.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use axum::http::StatusCode;
use idempotent_runtime::{
    Caller, Error, ErrorKind, IdempotencyRuntime,
    operator::{Decision, JournalFilter, JournalVersion, KeyState, OpenJournal, ParkReason},
    store::StorageKey,
};
use serde_json::Value;
use tokio::time::Instant;

use crate::{
    connection::{Connection, Fault},
    ledger::{Action, PaymentStatus},
    process::Process,
    provider::{DAY, Keys},
    webhook::wake,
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
        let runtime = world
            .form
            .builder(Caller::shared())
            .store(Connection::new(&process, FAULTS));
        Self {
            process,
            runtime: runtime.build().unwrap(),
            finding: None,
        }
    }

    pub(crate) async fn listed_journal(&self) -> Option<OpenJournal> {
        let page = self
            .runtime
            .operator()
            .journals(&JournalFilter::new())
            .await;
        page.unwrap().journals.pop()
    }

    /// Investigates the journal, or decides by the last investigation.
    pub(crate) async fn work(&mut self) {
        match self.finding.take() {
            None => self.finding = self.investigate().await,
            Some(finding) => self.decide(finding).await,
        }
    }

    /// Does only what a workflow cannot do by itself.
    pub(crate) async fn unblock(&self, journal: &OpenJournal) {
        let status = journal.workflow.as_ref().unwrap();
        if let Some(reason) = status.parked {
            self.process
                .log(format_args!("finds the journal parked: {reason:?}"));
        }
        if status.parked == Some(ParkReason::NeedsDecision) {
            if let Some(finding) = self.investigate().await {
                self.decide(finding).await;
            }
        } else if status.is_paused || status.parked.is_some() {
            self.resume().await;
        }
    }

    /// A call may need a decision only if it cannot be sent again.
    pub(crate) fn check_parking(&self, journal: &OpenJournal) -> Result<(), &'static str> {
        let status = journal.workflow.as_ref().unwrap();
        if status.lost_attempts >= 3 {
            self.process.log("finds that the journal keeps crashing");
        }
        if status.parked != Some(ParkReason::NeedsDecision) {
            return Ok(());
        }
        let step = journal.step_in_doubt();
        let step = step.ok_or("a journal needs a decision, but no call is in doubt")?;
        let action = Action::named(&step.name);
        let key_age = (journal.opened_at + journal.age).duration_since(step.first_try);
        let may_be_sent = self.process.world.providers().keys(action) != Keys::Ignored
            && key_age.unwrap() + Duration::from_mins(2) < DAY
            && !(status.is_cancelled && action.may_be_skipped());
        if may_be_sent || action.is_safe_to_repeat() {
            return Err("a call needs a decision, although it can be sent again");
        }
        Ok(())
    }

    async fn investigate(&self) -> Option<Finding> {
        let journal = self.listed_journal().await?;
        let version = journal.version?;
        let world = &self.process.world;
        let mut providers = world.providers();
        // Sometimes the operator overlooks a call in doubt. The library must reject that decision.
        let step = journal.step_in_doubt().filter(|_| !world.fault(10));
        let decision = match step.map(|step| &step.provider_key) {
            Some(Some(key)) if providers.had_effect(key) => Decision::step_result(true),
            Some(_) => Decision::NoEffect,
            None if world.fault(50) => Decision::close(StatusCode::GONE, Value::Null),
            None => return None,
        };
        // Nobody watches the payment of a closed journal, so the operator cancels it first.
        if matches!(decision, Decision::Close { .. }) {
            match providers.ledger.payment() {
                Some(PaymentStatus::Open) => {
                    self.process.log("cancels the payment");
                    providers.ledger.set_payment(PaymentStatus::Cancelled);
                }
                Some(PaymentStatus::Processing) => return None,
                _ => {}
            }
        }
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
        let result = self
            .runtime
            .operator()
            .decide(id, version, decision.clone())
            .await;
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
                self.runtime.operator().find(id).await.unwrap(),
                Some(KeyState::Finished {
                    status: StatusCode::GONE,
                    ..
                })
            ),
            Err(_) => false,
        };
        let ledger = &mut self.process.world.providers().ledger;
        if is_closed && balance > 0 {
            self.process.log(format_args!("refunds {balance}"));
            ledger.book(purchase, Action::Refund, balance, Instant::now());
        }
        if is_closed && ledger.has_reserved_stock(purchase) {
            ledger.book(purchase, Action::Release, 0, Instant::now());
        }
    }

    pub(crate) async fn pause(&self) {
        let world = &self.process.world;
        let Some(id) = world.id.get() else { return };
        if self.log_result("pauses", self.runtime.operator().pause(*id).await) {
            let mut inputs = world.inputs();
            inputs
                .open()
                .unwrap()
                .paused_at
                .get_or_insert_with(Instant::now);
        }
    }

    pub(crate) async fn resume(&self) {
        let world = &self.process.world;
        let Some(id) = world.id.get() else { return };
        if let Some(input) = world.inputs().open() {
            input.paused_at = None;
        }
        self.log_result("resumes", self.runtime.operator().resume(*id).await);
    }

    pub(crate) async fn cancel(&self) {
        let world = &self.process.world;
        let Some(id) = world.id.get() else { return };
        if let Some(input) = world.inputs().open() {
            input.may_be_cancelled = true;
        }
        if self.log_result("cancels", self.runtime.operator().cancel(*id).await)
            && let Some(input) = world.inputs().open()
        {
            input.cancelled_at.get_or_insert_with(Instant::now);
        }
    }

    /// This process has no worker, so no takeover follows at once.
    pub(crate) async fn resend_webhook(&self) {
        wake(&self.process, &self.runtime).await;
    }

    /// Returns true for `Ok`.
    fn log_result(&self, verb: &str, result: Result<(), Error>) -> bool {
        let result = result.map_err(|error| error.kind());
        self.process.log(format_args!("{verb}: {result:?}"));
        result.is_ok()
    }

    /// Does not look first whether the request has finished.
    pub(crate) async fn forget(&self) {
        let world = &self.process.world;
        let Some(id) = world.id.get() else { return };
        self.process.log("tries to forget the key");
        world.is_forgetting.store(true, Relaxed);
        drop(self.runtime.operator().forget(*id).await);
        world.is_forgetting.store(false, Relaxed);
    }
}
