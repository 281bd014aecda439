//! The fields of a lookup.

use serde::{Deserialize, Serialize};

use super::{page::filled, problem::Problem};
use crate::{
    key::StorageKey,
    operator::{
        OperatorHandle,
        route::{Route, trim},
    },
};

/// The fields as the operator has typed them.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Search {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) id: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) caller: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) route: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) key: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) once: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) workflow_id: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) reference: String,
}

/// The field that names the request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SearchKind {
    Id,
    Key,
    Job,
    WorkflowId,
    Reference,
}

impl Search {
    pub(super) fn kind(&self) -> Result<SearchKind, Problem> {
        let fields = [
            (SearchKind::Id, &self.id),
            (SearchKind::Key, &self.key),
            (SearchKind::Job, &self.once),
            (SearchKind::WorkflowId, &self.workflow_id),
            (SearchKind::Reference, &self.reference),
        ];
        let mut given = fields.into_iter().filter(|(_, text)| !text.is_empty());
        match (given.next(), given.next()) {
            (Some((SearchKind::Key, _)), None) => Ok(SearchKind::Key),
            (Some((kind, _)), None) if self.caller.is_empty() && self.route.is_empty() => Ok(kind),
            // The result could belong to another caller than the one that was asked for.
            (Some(_), None) => Err(Problem::invalid(
                "only a lookup by `key` uses `caller` and `route`: leave them out, and compare \
                 them with the result",
            )),
            _ => Err(Problem::invalid(
                "a lookup needs exactly one of `id`, `key`, `once`, `workflow_id` and `reference`",
            )),
        }
    }

    pub(super) fn parsed_id(&self) -> Result<StorageKey, Problem> {
        Ok(trim(&self.id).parse()?)
    }

    pub(super) fn parsed_workflow_id(&self) -> Result<StorageKey, Problem> {
        OperatorHandle::id_of_workflow(&self.workflow_id).ok_or_else(|| {
            Problem::invalid("no workflow can have this id: copy it from `start` or `steps.id()`")
        })
    }

    pub(super) fn corrected(&self) -> Self {
        let route = filled(&self.route).map(|text| match Route::corrected(text) {
            route if route.has_standard_method() => route.to_string(),
            _ => text.to_owned(),
        });
        Self {
            route: route.unwrap_or_default(),
            ..self.clone()
        }
    }

    /// The labels and the values of the fields that were searched.
    pub(super) fn fields(&self) -> Vec<(&'static str, &str)> {
        let mut fields = vec![
            ("Caller", self.caller.as_str()),
            ("Route", &self.route),
            ("Key", &self.key),
            ("Idempotency id", &self.id),
            ("Workflow id", &self.workflow_id),
            ("Job key", &self.once),
            ("Reference", &self.reference),
        ];
        fields.retain(|(_, value)| !value.is_empty());
        fields
    }
}
