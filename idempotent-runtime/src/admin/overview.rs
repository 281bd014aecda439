//! The state of the store, the journals and the outbox on one page.

use askama::Template;
use axum::{Json, extract::State, response::Response};
use serde::Serialize;

use super::{
    Admin,
    journal_view::{JournalView, RequestState, UNLISTED},
    page::{Layout, Seconds},
    problem::Problem,
};
use crate::{
    error::Error,
    operator::{JournalFilter, ParkReason},
};

const OLDEST_JOURNALS: usize = 5;

/// A part that cannot be read is `None`, so that an outage does not hide the other parts.
#[derive(Serialize)]
pub(super) struct Overview {
    store: StoreSummary,
    journals: Option<JournalSummary>,
    outbox: Option<OutboxSummary>,
    problems: Vec<Problem>,
}

#[derive(Serialize)]
struct StoreSummary {
    up: bool,
    in_flight: usize,
    pending_writes: usize,
    /// False with a separate store for transactions, about which `up` says nothing.
    #[serde(skip)]
    is_only_store: bool,
}

#[derive(Serialize)]
struct JournalSummary {
    open: usize,
    waiting: usize,
    parked: usize,
    paused: usize,
    in_doubt: usize,
    overdue: usize,
    oldest_age_seconds: Seconds,
    stuck_age_seconds: Seconds,
    oldest: Vec<JournalView>,
    note: &'static str,
}

#[derive(Serialize)]
struct OutboxSummary {
    backlog: u64,
    lag_seconds: Seconds,
    stuck: u64,
    dead: u64,
}

#[derive(Template)]
#[template(path = "admin/overview.html")]
struct OverviewPage<'a> {
    layout: &'a Layout,
    overview: Overview,
}

pub(super) async fn page(State(admin): State<Admin>, layout: Layout) -> Response {
    let overview = read(&admin).await;
    layout.render(&OverviewPage {
        layout: &layout,
        overview,
    })
}

pub(super) async fn json(State(admin): State<Admin>) -> Json<Overview> {
    Json(read(&admin).await)
}

async fn read(admin: &Admin) -> Overview {
    let (health, journals, outbox) = tokio::join!(
        admin.runtime.health(),
        read_journals(admin),
        read_outbox(admin)
    );
    let mut problems = Vec::new();
    let mut report = |error| problems.push(Problem::from(error));
    Overview {
        store: StoreSummary {
            up: health.is_guarded(),
            in_flight: health.in_flight,
            pending_writes: health.pending_writes,
            is_only_store: admin.runtime.inner.engine.stores.len() == 1,
        },
        journals: journals.map_err(&mut report).ok(),
        outbox: outbox.map_err(report).unwrap_or_default(),
        problems,
    }
}

async fn read_journals(admin: &Admin) -> Result<JournalSummary, Error> {
    let stats = admin.runtime.operator().journal_stats().await?;
    let filter = JournalFilter::new().page_size(OLDEST_JOURNALS);
    let oldest = admin.runtime.operator().journals(&filter).await?.journals;
    Ok(JournalSummary {
        open: stats.open,
        waiting: stats.waiting,
        parked: stats.parked,
        paused: stats.paused,
        in_doubt: stats.in_doubt,
        overdue: stats.overdue,
        oldest_age_seconds: stats.oldest_age.into(),
        stuck_age_seconds: stats.stuck_age.into(),
        oldest: oldest.into_iter().map(JournalView::for_list).collect(),
        note: UNLISTED,
    })
}

#[cfg(feature = "messages")]
async fn read_outbox(admin: &Admin) -> Result<Option<OutboxSummary>, Error> {
    let Some(outbox) = &admin.outbox else {
        return Ok(None);
    };
    let stats = outbox.stats().await?;
    Ok(Some(OutboxSummary {
        backlog: stats.backlog,
        lag_seconds: stats.lag.into(),
        stuck: stats.stuck,
        dead: stats.dead,
    }))
}

#[cfg(not(feature = "messages"))]
async fn read_outbox(_: &Admin) -> Result<Option<OutboxSummary>, Error> {
    Ok(None)
}
