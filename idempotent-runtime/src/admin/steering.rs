//! Pauses, resumes or cancels a workflow, from a form or from JSON.

use axum::{
    Extension, Json,
    extract::{State, rejection::JsonRejection},
    http::StatusCode,
};
use serde::Deserialize;

use super::{Admin, journal_view::WorkflowAction, operator::Operator, problem::Problem};
use crate::{key::StorageKey, runtime::IdempotencyRuntime};

/// An action as the operator has typed it. It has no version, so no retry can make it fail.
#[derive(Clone, PartialEq, Eq, Deserialize)]
pub(super) struct SteeringForm {
    pub(super) action: WorkflowAction,
    pub(super) reason: String,
    #[serde(default)]
    confirmed: bool,
}

impl SteeringForm {
    pub(super) fn blank(action: WorkflowAction) -> Self {
        Self {
            action,
            reason: String::new(),
            confirmed: false,
        }
    }

    pub(super) async fn submit(
        &self,
        runtime: &IdempotencyRuntime,
        operator: &Operator,
        id: StorageKey,
    ) -> Result<(), Problem> {
        if !self.confirmed {
            return Err(Problem::unconfirmed());
        }
        steer(runtime, operator, id, self.action, &self.reason).await
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SteeringBody {
    id: String,
    action: WorkflowAction,
    reason: String,
}

pub(super) async fn json(
    State(admin): State<Admin>,
    Extension(operator): Extension<Operator>,
    body: Result<Json<SteeringBody>, JsonRejection>,
) -> Result<StatusCode, Problem> {
    let Json(body) = body?;
    let id = body.id.parse()?;
    steer(&admin.runtime, &operator, id, body.action, &body.reason).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn steer(
    runtime: &IdempotencyRuntime,
    operator: &Operator,
    id: StorageKey,
    action: WorkflowAction,
    reason: &str,
) -> Result<(), Problem> {
    let change = async {
        match action {
            WorkflowAction::Pause => runtime.operator().pause(id).await,
            WorkflowAction::Resume => runtime.operator().resume(id).await,
            WorkflowAction::Cancel => runtime.operator().cancel(id).await,
        }
    };
    let action = format!("{} {id}", action.as_str());
    operator
        .change_journal(runtime, id, &action, reason, change)
        .await
        .map_err(|problem| match problem.status {
            StatusCode::CONFLICT => Problem::not_open(),
            _ => problem,
        })
}
