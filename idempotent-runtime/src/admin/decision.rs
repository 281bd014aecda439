//! Reads a decision from a form or from JSON, and stores it.

use axum::{
    Extension, Json,
    extract::{State, rejection::JsonRejection},
    http::StatusCode,
};
use serde::Deserialize;
use serde_json::value::RawValue;

use super::{Admin, journal_view::DecisionKind, operator::Operator, problem::Problem};
use crate::{
    key::StorageKey,
    operator::{Decision, JournalVersion, control_version::ControlChange},
    runtime::IdempotencyRuntime,
};

/// A decision as the operator has typed it.
#[derive(Clone, PartialEq, Eq, Deserialize)]
pub(super) struct DecisionForm {
    pub(super) kind: DecisionKind,
    pub(super) version: String,
    /// The name of the last step in that version. It is only shown, if the form is rejected.
    #[serde(default)]
    pub(super) step: String,
    #[serde(default)]
    pub(super) status: String,
    #[serde(default)]
    pub(super) json: String,
    pub(super) reason: String,
    #[serde(default)]
    confirmed: bool,
}

impl DecisionForm {
    pub(super) fn blank(kind: DecisionKind, version: &str, step: &str) -> Self {
        Self {
            kind,
            version: version.to_owned(),
            step: step.to_owned(),
            status: String::new(),
            json: String::new(),
            reason: String::new(),
            confirmed: false,
        }
    }

    pub(super) async fn submit(
        &self,
        runtime: &IdempotencyRuntime,
        operator: &Operator,
        id: StorageKey,
    ) -> Result<Option<ControlChange>, Problem> {
        if !self.confirmed {
            return Err(Problem::unconfirmed());
        }
        let decision = match self.kind {
            DecisionKind::StepResult => Decision::step_result_json(&self.json),
            DecisionKind::NoEffect => Decision::NoEffect,
            DecisionKind::Close => {
                Decision::close_json(final_status(self.status.parse().ok())?, &self.json)
            }
        };
        decide(
            runtime,
            operator,
            id,
            self.version.parse()?,
            decision,
            &self.reason,
        )
        .await
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DecisionBody {
    id: String,
    version: String,
    decision: JsonDecision,
    reason: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum JsonDecision {
    StepResult(Box<RawValue>),
    NoEffect,
    Close { status: u16, body: Box<RawValue> },
}

pub(super) async fn json(
    State(admin): State<Admin>,
    Extension(operator): Extension<Operator>,
    body: Result<Json<DecisionBody>, JsonRejection>,
) -> Result<StatusCode, Problem> {
    let Json(body) = body?;
    let decision = match body.decision {
        JsonDecision::StepResult(result) => Decision::step_result_json(result.get()),
        JsonDecision::NoEffect => Decision::NoEffect,
        JsonDecision::Close { status, body } => {
            Decision::close_json(final_status(Some(status))?, body.get())
        }
    };
    let id = body.id.parse()?;
    let version = body.version.parse()?;
    decide(
        &admin.runtime,
        &operator,
        id,
        version,
        decision,
        &body.reason,
    )
    .await?;
    Ok(StatusCode::NO_CONTENT)
}

fn final_status(code: Option<u16>) -> Result<StatusCode, Problem> {
    code.filter(|code| (200..600).contains(code))
        .and_then(|code| StatusCode::from_u16(code).ok())
        .ok_or_else(|| Problem::invalid("the status must be a number from 200 to 599"))
}

async fn decide(
    runtime: &IdempotencyRuntime,
    operator: &Operator,
    id: StorageKey,
    version: JournalVersion,
    decision: Decision,
    reason: &str,
) -> Result<Option<ControlChange>, Problem> {
    // Results and bodies can contain personal data, so they are not logged.
    let action = match &decision {
        Decision::StepResult { .. } => format!("set the last result of {id}"),
        Decision::NoEffect => format!("record no effect for {id}"),
        Decision::Close { status, .. } => format!("close {id} with {status}"),
    };
    let change = runtime.operator().apply_decision(id, version, decision);
    operator
        .change_journal(runtime, id, &action, reason, change)
        .await
        .map_err(|problem| match problem.status {
            StatusCode::CONFLICT => Problem::stale(),
            _ => problem,
        })
}
