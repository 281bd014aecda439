//! One generic handler for several resources, with one `#[idempotent]` for all of them.

use std::sync::Arc;

use axum::{
    Json, Router,
    extract::State,
    http::{HeaderName, StatusCode, header},
    routing::post,
};
use idempotent_runtime::idempotent;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    bounded::Bounded,
    table::{Row, Table},
};

/// A resource that a client creates with a POST of its fields.
pub(crate) trait Resource:
    Clone + DeserializeOwned + Serialize + Send + Sync + 'static
{
    const PATH: &'static str;
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Refund {
    order_id: u64,
    /// In cents.
    amount: Bounded<1, 100_000_000>,
}

impl Resource for Refund {
    const PATH: &'static str = "/refunds";
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Customer {
    name: String,
}

impl Resource for Customer {
    const PATH: &'static str = "/customers";
}

/// Returns the routes of one resource. Its rows are kept in memory.
pub(crate) fn routes<R: Resource>() -> Router {
    Router::new()
        .route(R::PATH, post(create::<R>).get(list::<R>))
        .with_state(Arc::new(Table::<R>::default()))
}

#[idempotent]
async fn create<R: Resource>(
    State(table): State<Arc<Table<R>>>,
    Json(fields): Json<R>,
) -> (StatusCode, [(HeaderName, String); 1], Json<Row<R>>) {
    let row = table.insert(fields);
    let location = format!("{}/{}", R::PATH, row.id);
    (
        StatusCode::CREATED,
        [(header::LOCATION, location)],
        Json(row),
    )
}

async fn list<R: Resource>(State(table): State<Arc<Table<R>>>) -> Json<Vec<Row<R>>> {
    Json(table.all())
}
