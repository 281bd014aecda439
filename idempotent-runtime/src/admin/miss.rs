//! Explains why a search has no result, and suggests similar requests.

use axum::http::StatusCode;
use futures_util::future::join_all;
use serde::Serialize;

use super::{
    journal_view::{JournalView, RequestState},
    problem::Problem,
    reference::ReferenceMatches,
    request_view::{MISS_REASONS, NO_PROOF, RequestView},
    search_fields::{Search, SearchKind},
    similar::Candidates,
};
use crate::runtime::IdempotencyRuntime;

/// A search leaves most connections of a pool to the service.
const CONCURRENT_READS: usize = 4;

const NO_CALLER: &str =
    "No caller was given, so only the keys that all callers share were searched.";
const OTHER_ROUTE: &str = "The route is another one. Write the method and the pattern, such as \
    POST /shops/{shop}/orders, because from a path the pattern can only be guessed. If the handler \
    has a name, write the method and this name.";
const OTHER_KEY: &str = "The caller or the key is another one. Both must be exact, and the caller \
    must be a subject, not a token or an address.";
const OTHER_ID: &str = "The request has another id or key. The text must be exact.";
const REFERENCE_REASONS: [&str; 3] = [
    "The workflow has finished. Only an open workflow can be found by its reference. Look up a \
     finished one by its caller, route and key, by its workflow id, or by the field “key” of a log \
     line that has this reference.",
    "The reference is another one, or the workflow has not stored it yet.",
    "The request has failed before its first effect, or went to a service with another store or \
     namespace.",
];
const UNREAD_CANDIDATES: &str = "Not every similar search was tried, because there are too many, \
    or the store has failed. Enter the exact values, such as the method and the pattern of the \
    route.";
const UNREAD_JOURNALS: &str = "Not every open workflow was searched for this reference, because \
    there are too many, or the store has failed. The filter “Reference” in the list of journals \
    reads them all.";

#[derive(Serialize)]
pub(super) struct Miss {
    pub(super) searched: Search,
    pub(super) reasons: Vec<&'static str>,
    pub(super) suggestions: Vec<Suggestion>,
    /// True if the search has stopped at a limit, or at a failure of the store.
    cut_short: bool,
    /// True if the suggestions are exact matches, of which the operator must choose one.
    #[serde(skip)]
    pub(super) is_ambiguous: bool,
}

/// A request that a similar search finds. It can belong to somebody else, so it is never the result.
#[derive(Serialize)]
pub(super) struct Suggestion {
    pub(super) id: String,
    pub(super) state: RequestState,
    pub(super) searched: Search,
    #[serde(skip)]
    pub(super) request: RequestView,
}

impl Miss {
    /// Explains a search by anything but a reference.
    pub(super) async fn of(runtime: &IdempotencyRuntime, typed: &Search, kind: SearchKind) -> Self {
        let mut reasons = match kind {
            SearchKind::Key if typed.caller.is_empty() => vec![NO_CALLER, OTHER_ROUTE, OTHER_KEY],
            SearchKind::Key => vec![OTHER_ROUTE, OTHER_KEY],
            _ => vec![OTHER_ID],
        };
        reasons.extend(MISS_REASONS);
        let mut miss = Self::new(typed, reasons);
        match kind {
            SearchKind::Key => miss.suggest(runtime, Candidates::of_key(typed)).await,
            SearchKind::Job => miss.suggest(runtime, Candidates::of_job(&typed.once)).await,
            SearchKind::WorkflowId => {
                let id = &typed.workflow_id;
                miss.suggest(runtime, Candidates::of_workflow(id)).await;
                miss.suggest_references(runtime, id).await;
            }
            SearchKind::Id if typed.parsed_id().is_err() => {
                miss.suggest_references(runtime, &typed.id).await;
            }
            _ => {}
        }
        miss
    }

    /// Explains a search by a reference that no open workflow has, or more than one.
    pub(super) async fn of_reference(
        runtime: &IdempotencyRuntime,
        typed: &Search,
        mut matches: ReferenceMatches,
    ) -> Self {
        let mut miss = Self::new(typed, Vec::new());
        if matches.exact.is_empty() {
            miss.reasons.extend(REFERENCE_REASONS);
            let workflows = Candidates::of_workflow(&typed.reference);
            miss.suggest(runtime, workflows).await;
        } else {
            miss.is_ambiguous = true;
            matches.similar.clear();
        }
        miss.add_matches(matches);
        miss
    }

    fn new(typed: &Search, reasons: Vec<&'static str>) -> Self {
        Self {
            searched: typed.corrected(),
            reasons,
            suggestions: Vec::new(),
            cut_short: false,
            is_ambiguous: false,
        }
    }

    /// The summary for the banner of the page, or for the problem details.
    pub(super) fn problem(&self) -> Problem {
        if self.is_ambiguous {
            let detail = match self.suggestions[..] {
                [_] => {
                    "other open workflows may have this reference too: check that this is the right one"
                }
                _ if self.cut_short => {
                    "several open workflows have this reference. The search was cut short, so the \
                     right one may not be among these"
                }
                _ => "several open workflows have this reference: choose one of them",
            };
            return Problem::new(StatusCode::CONFLICT, detail);
        }
        let summary = if self.cut_short && self.suggestions.is_empty() {
            "the search was cut short, and has found nothing so far. The request may still be \
             stored"
        } else if self.cut_short {
            "a similar search has found a request, so check whether it is the right one. The search \
             was cut short, so there may be others"
        } else if !self.suggestions.is_empty() {
            "a similar search has found a request, so check whether it is the right one. Nothing \
             matches exactly"
        } else if self.searched.reference.is_empty() {
            "nothing is stored for this search"
        } else {
            "no open workflow was found with this reference. It may have finished: look it up by \
             its caller, route and key, or by its workflow id"
        };
        Problem::new(StatusCode::NOT_FOUND, format!("{summary}. {NO_PROOF}"))
    }

    async fn suggest(&mut self, runtime: &IdempotencyRuntime, candidates: Candidates) {
        let mut is_complete = !candidates.is_truncated;
        for batch in candidates.list.chunks(CONCURRENT_READS) {
            let reads = batch.iter().map(|it| RequestView::read(runtime, it.id));
            let requests = join_all(reads).await;
            let has_failed = requests.iter().any(Result::is_err);
            for (candidate, request) in batch.iter().zip(requests) {
                if let Ok(request) = request {
                    self.add(candidate.search.clone(), request);
                }
            }
            // Each further read would wait for the store too.
            if has_failed {
                is_complete = false;
                break;
            }
        }
        if !is_complete {
            self.mark_cut_short(UNREAD_CANDIDATES);
        }
    }

    /// A client calls its reference an id, so an operator types it into the fields for ids.
    async fn suggest_references(&mut self, runtime: &IdempotencyRuntime, text: &str) {
        match ReferenceMatches::find(runtime, text).await {
            Ok(matches) => self.add_matches(matches),
            Err(_) => self.mark_cut_short(UNREAD_JOURNALS),
        }
    }

    fn add_matches(&mut self, matches: ReferenceMatches) {
        if matches.is_truncated {
            self.mark_cut_short(UNREAD_JOURNALS);
        }
        for journal in matches.exact.into_iter().chain(matches.similar) {
            let journal = JournalView::for_list(journal);
            let searched = Search {
                reference: journal.label.reference.clone().unwrap_or_default(),
                ..Search::default()
            };
            self.add(searched, journal.into());
        }
    }

    fn mark_cut_short(&mut self, reason: &'static str) {
        self.cut_short = true;
        self.reasons.insert(0, reason);
    }

    fn add(&mut self, searched: Search, request: RequestView) {
        let is_new = self.suggestions.iter().all(|seen| seen.id != request.id);
        if is_new && request.state != RequestState::Free {
            self.suggestions.push(Suggestion {
                id: request.id.clone(),
                state: request.state,
                searched,
                request,
            });
        }
    }
}
