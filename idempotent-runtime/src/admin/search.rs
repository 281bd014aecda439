//! Searches for the request that an operator has named, and explains a miss.

use axum::http::StatusCode;
use serde::{Deserialize, Serialize};

use super::{
    journal_view::RequestState,
    page::filled,
    problem::Problem,
    request_view::{MISS_REASONS, NO_PROOF, RequestView},
};
use crate::{
    key::Subject,
    operator::{
        OperatorHandle,
        route::{Route, trim},
    },
    runtime::IdempotencyRuntime,
};

const QUOTES: [char; 8] = ['"', '\'', '`', '“', '”', '„', '‘', '’'];

const NO_CALLER: &str =
    "No caller was given, so only the keys that all callers share were searched.";
const OTHER_ROUTE: &str = "The route is another one. Write its pattern, such as \
    POST /shops/{shop}/orders, and not a path such as POST /shops/7/orders, unless the protocol \
    has keys per path. If the handler has a name, write the method and this name.";
const OTHER_KEY: &str = "The caller or the key is another one. Both must be exact, and the caller \
    must be a subject, not a token or an address.";
const OTHER_ID: &str = "The request has another id or key. The text must be exact.";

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
}

#[derive(Serialize)]
pub(super) struct Miss {
    pub(super) searched: Search,
    pub(super) reasons: Vec<&'static str>,
    pub(super) suggestions: Vec<Suggestion>,
}

/// A request that a similar search finds. It can belong to somebody else, so it is never the result.
#[derive(Serialize)]
pub(super) struct Suggestion {
    pub(super) id: String,
    pub(super) state: RequestState,
    pub(super) searched: Search,
}

impl Search {
    pub(super) async fn find(&self, runtime: &IdempotencyRuntime) -> Result<RequestView, Problem> {
        let fields = [&self.id, &self.key, &self.once, &self.workflow_id];
        let id = match fields.map(|field| filled(field)) {
            [Some(id), None, None, None] => trim(id).parse()?,
            [None, Some(key), None, None] => {
                let caller = filled(&self.caller).map(Subject::new);
                let id = runtime.operator().id_of(caller.as_ref(), &self.route, key);
                id.await?.ok_or_else(not_found)?
            }
            [None, None, Some(key), None] => OperatorHandle::id_of_once(key),
            [None, None, None, Some(id)] => {
                OperatorHandle::id_of_workflow(id).ok_or_else(|| {
                    Problem::invalid(
                        "no workflow can have this id: copy it from `start` or `steps.id()`",
                    )
                })?
            }
            _ => {
                let detail = "a lookup needs exactly one of `id`, `key`, `once` and `workflow_id`";
                return Err(Problem::invalid(detail));
            }
        };
        RequestView::read(runtime, id).await
    }

    /// Returns `None` for a hit, and for an error that says nothing about the request.
    pub(super) async fn explain_miss(
        &self,
        runtime: &IdempotencyRuntime,
        found: &Result<RequestView, Problem>,
    ) -> Option<Miss> {
        let is_miss = match found.as_ref().map_err(|problem| problem.status) {
            Ok(request) => request.state == RequestState::Free,
            // A pasted tab or line break makes an id invalid.
            Err(StatusCode::UNPROCESSABLE_ENTITY) => trim(&self.workflow_id) != self.workflow_id,
            Err(status) => status == StatusCode::NOT_FOUND,
        };
        if !is_miss {
            return None;
        }
        let mut reasons = match (filled(&self.key), filled(&self.caller)) {
            (None, _) => vec![OTHER_ID],
            (Some(_), None) => vec![NO_CALLER, OTHER_ROUTE, OTHER_KEY],
            (Some(_), Some(_)) => vec![OTHER_ROUTE, OTHER_KEY],
        };
        reasons.extend(MISS_REASONS);
        let searched = self.corrected();
        Some(Miss {
            suggestions: searched.suggestions(runtime).await,
            searched,
            reasons,
        })
    }

    pub(super) fn corrected(&self) -> Self {
        let route = filled(&self.route).map(|route| Route::corrected(route).to_string());
        Self {
            route: route.unwrap_or_default(),
            ..self.clone()
        }
    }

    /// The names and the values of the fields that were searched.
    pub(super) fn fields(&self) -> Vec<(&'static str, &str)> {
        let mut fields = vec![
            ("Caller", self.caller.as_str()),
            ("Route", &self.route),
            ("Key", &self.key),
            ("Idempotency id", &self.id),
            ("Workflow id", &self.workflow_id),
            ("Job key", &self.once),
        ];
        fields.retain(|(_, value)| !value.is_empty());
        fields
    }

    async fn suggestions(&self, runtime: &IdempotencyRuntime) -> Vec<Suggestion> {
        let mut suggestions: Vec<Suggestion> = Vec::new();
        for searched in self.similar().into_iter().filter(|other| other != self) {
            match searched.find(runtime).await {
                Ok(RequestView { id, state, .. }) => {
                    if state != RequestState::Free && suggestions.iter().all(|seen| seen.id != id) {
                        suggestions.push(Suggestion {
                            id,
                            state,
                            searched,
                        });
                    }
                }
                // Each further search would wait for the store too.
                Err(problem) if problem.status == StatusCode::SERVICE_UNAVAILABLE => break,
                Err(_) => {}
            }
        }
        suggestions
    }

    /// The searches that the operator may have meant.
    fn similar(&self) -> Vec<Self> {
        if self.key.is_empty() {
            let jobs = spellings(&self.once).into_iter().map(|once| Self {
                once,
                ..self.clone()
            });
            let workflows = spellings(&self.workflow_id).into_iter();
            let workflows = workflows.map(|workflow_id| Self {
                workflow_id,
                ..self.clone()
            });
            return jobs.chain(workflows).collect();
        }
        let mut callers = spellings(&self.caller);
        // The handler may have the option `shared_scope`.
        callers.push(String::new());
        callers.dedup();
        let mut routes = vec![self.route.clone()];
        let Route { method, place } = Route::corrected(&self.route);
        if !place.starts_with('/') {
            routes.push(format!("{method} /{place}"));
        }
        let mut keys = spellings(&self.key);
        // The option `key` keeps the quotes of a JSON string.
        keys.push(format!("\"{}\"", unquote(&self.key)));

        let mut searches = Vec::new();
        for caller in &callers {
            for route in &routes {
                searches.extend(keys.iter().map(|key| Self {
                    caller: caller.clone(),
                    route: route.clone(),
                    key: key.clone(),
                    ..Self::default()
                }));
            }
        }
        searches
    }
}

pub(super) fn not_found() -> Problem {
    let detail = format!("nothing is stored for this search. {NO_PROOF}");
    Problem::new(StatusCode::NOT_FOUND, detail)
}

/// The text as it is, without the spaces around it, and also without its quotes.
fn spellings(text: &str) -> Vec<String> {
    let mut spellings = Vec::from([text, trim(text), unquote(text)].map(str::to_owned));
    spellings.dedup();
    spellings
}

fn unquote(text: &str) -> &str {
    trim(trim(text).trim_matches(QUOTES))
}
