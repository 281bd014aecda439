//! The libraries that are compared, and their settings.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use sqlx::PgPool;
use tokio_util::sync::CancellationToken;

use super::{floor, graphile, ours, provider::Provider, river};

/// The jobs that one worker runs at once. This is the default of this library.
const SLOTS: usize = 64;

#[derive(Clone, Copy)]
pub(crate) enum Variant {
    Ours,
    River,
    RiverShortPause,
    RiverTuned,
    Graphile,
    GraphileTuned,
    Floor,
}

impl Variant {
    pub(crate) const ALL: [Self; 7] = [
        Self::Ours,
        Self::River,
        Self::RiverShortPause,
        Self::RiverTuned,
        Self::Graphile,
        Self::GraphileTuned,
        Self::Floor,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Ours => "ours",
            Self::River => "river",
            Self::RiverShortPause => "river_short_pause",
            Self::RiverTuned => "river_tuned",
            Self::Graphile => "graphile",
            Self::GraphileTuned => "graphile_tuned",
            Self::Floor => "floor",
        }
    }

    pub(crate) async fn migrate(self, pool: &PgPool) {
        match self {
            Self::Ours => ours::migrate(pool).await,
            Self::River | Self::RiverShortPause | Self::RiverTuned => river::migrate(pool).await,
            Self::Graphile | Self::GraphileTuned => graphile::migrate(pool).await,
            Self::Floor => floor::migrate(pool).await,
        }
    }

    /// Enqueues a receipt for each order from 1 to `jobs`.
    pub(crate) async fn enqueue(self, pool: &PgPool, jobs: i64) {
        match self {
            Self::Ours => ours::enqueue(pool, jobs).await,
            Self::River | Self::RiverShortPause | Self::RiverTuned => {
                river::enqueue(pool, jobs).await
            }
            Self::Graphile | Self::GraphileTuned => graphile::enqueue(pool, jobs).await,
            Self::Floor => floor::enqueue(pool, jobs).await,
        }
    }

    /// Sets a worker up. It starts when the returned future is polled, and runs until `stop`.
    pub(crate) async fn worker(
        self,
        pool: PgPool,
        provider: Arc<Provider>,
        stop: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        match self {
            Self::Ours => ours::worker(pool, provider, stop).await,
            Self::River => river::worker(river::defaults(SLOTS), pool, provider, stop),
            Self::RiverShortPause => river::worker(river::short_pause(SLOTS), pool, provider, stop),
            Self::RiverTuned => river::worker(river::tuned(SLOTS), pool, provider, stop),
            Self::Graphile => {
                graphile::worker(graphile::defaults(SLOTS), pool, provider, stop).await
            }
            Self::GraphileTuned => {
                graphile::worker(graphile::tuned(SLOTS), pool, provider, stop).await
            }
            Self::Floor => floor::worker(SLOTS, pool, provider, stop),
        }
    }

    /// Returns a query that counts the jobs that are not recorded as finished.
    pub(crate) fn count_unfinished(self) -> &'static str {
        match self {
            Self::Ours => ours::COUNT_UNFINISHED,
            Self::River | Self::RiverShortPause | Self::RiverTuned => river::COUNT_UNFINISHED,
            Self::Graphile | Self::GraphileTuned => graphile::COUNT_UNFINISHED,
            Self::Floor => floor::COUNT_UNFINISHED,
        }
    }
}
