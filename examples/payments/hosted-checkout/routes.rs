//! The handlers. Each one is safe to repeat, so none needs an `Idempotency-Key`.

use axum::{
    Json, Router,
    body::Bytes,
    extract::{FromRequestParts, Path, State},
    http::{HeaderMap, StatusCode, header::AUTHORIZATION, request::Parts},
    routing::post,
};
use idempotent_runtime::{BoxError, ErrorKind, IdempotencyRuntime};
use serde_json::{Value, json};

use super::{
    orders::Order,
    workflow::{Checkout, Shop},
};

/// All customers share Stripe's rate limit, so one customer must not use it up.
const MAX_NEW_SESSIONS_PER_MINUTE: i32 = 10;

#[derive(Clone)]
pub(crate) struct App {
    pub(crate) shop: Shop,
    pub(crate) runtime: IdempotencyRuntime,
}

pub(crate) fn router(app: App) -> Router {
    Router::new()
        .route("/orders/{id}/pay", post(pay))
        .route("/orders/{id}/cancel", post(cancel))
        .route("/stripe/webhook", post(webhook))
        .with_state(app)
}

/// Returns the link to Stripe's page. Every click gets the same link, until its session expires or
/// its debit fails.
async fn pay(
    State(App { shop, runtime }): State<App>,
    customer: Customer,
    Path(id): Path<i64>,
) -> Result<Json<Value>, StatusCode> {
    let mut order = unpaid_order(&shop, &customer, id).await?;
    if order.session.is_none() {
        add_session(&shop, &order).await?;
        // Another tab may have been faster. So return only the stored session.
        order = unpaid_order(&shop, &customer, id).await?;
    }
    let session = order.session.ok_or(StatusCode::SERVICE_UNAVAILABLE)?;
    if order.has_workflow {
        return Ok(Json(json!({ "url": session.url })));
    }

    // The click that stored the session may have crashed before this line. Then the next click
    // starts the workflow. So each link that a customer receives has a workflow.
    let checkout = Checkout {
        session: session.id.clone(),
        order: order.id,
        customer: order.customer,
        item: order.item,
    };
    match runtime.start(&session.id, checkout).await {
        Ok(()) => {}
        // A second `start` is `Ok`. This error means that another version of the shop has already
        // started a workflow for this session, with another `NAME` or input.
        Err(error) if error.kind() == ErrorKind::WorkflowIdTaken => {}
        Err(error) => return Err(unavailable(error)),
    }
    // The library forgets the id a week after the workflow has ended, so the row remembers it.
    let marked = shop.orders.mark_started(&session.id).await;
    marked.map_err(unavailable)?;
    Ok(Json(json!({ "url": session.url })))
}

async fn own_order(shop: &Shop, customer: &Customer, id: i64) -> Result<Order, StatusCode> {
    let order = shop.orders.find(customer.id, id).await;
    order.map_err(unavailable)?.ok_or(StatusCode::NOT_FOUND)
}

async fn unpaid_order(shop: &Shop, customer: &Customer, id: i64) -> Result<Order, StatusCode> {
    let order = own_order(shop, customer, id).await?;
    if order.state != "unpaid" {
        return Err(StatusCode::CONFLICT);
    }
    Ok(order)
}

/// A session that is not stored does no harm: nobody gets its link, and Stripe expires it.
async fn add_session(shop: &Shop, order: &Order) -> Result<(), StatusCode> {
    let used = shop.orders.use_quota(order.customer).await;
    if used.map_err(unavailable)? > MAX_NEW_SESSIONS_PER_MINUTE {
        return Err(StatusCode::TOO_MANY_REQUESTS);
    }
    let session = shop
        .stripe
        .create_session(order.id, &order.item, order.cents)
        .await
        .map_err(unavailable)?;
    let inserted = shop.orders.insert_session(order.id, &session).await;
    inserted.map_err(unavailable)
}

/// The customer gives up an unpaid order. The workflow expires its link, or refunds a payment that
/// was faster.
async fn cancel(
    State(App { shop, runtime }): State<App>,
    customer: Customer,
    Path(id): Path<i64>,
) -> Result<StatusCode, StatusCode> {
    let order = own_order(&shop, &customer, id).await?;
    // A repeat wakes nothing, because each wake-up costs requests to Stripe.
    if matches!(order.state.as_str(), "cancelled" | "refunded") {
        return Ok(StatusCode::NO_CONTENT);
    }
    let is_cancelled = shop.orders.mark_cancelled(order.id).await;
    if !is_cancelled.map_err(unavailable)? {
        return Err(StatusCode::CONFLICT);
    }
    // If this wake-up is lost, the next regular check finds the cancelled order.
    if let Some(session) = order.session {
        runtime.wake(&session.id).await.map_err(unavailable)?;
    }
    Ok(StatusCode::NO_CONTENT)
}

/// Wakes the workflow, which then asks Stripe. So an event may be early, late, repeated or
/// lost. A session of another application has no workflow, and its event gets a 200 too.
async fn webhook(
    State(App { shop, runtime }): State<App>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<(), StatusCode> {
    if !shop.stripe.has_signed(&headers, &body) {
        tracing::warn!("a webhook has no valid signature: check the secret and the clock");
        return Err(StatusCode::UNAUTHORIZED);
    }
    let event: Value = serde_json::from_slice(&body).map_err(|_| StatusCode::BAD_REQUEST)?;
    let field = |path| event.pointer(path).and_then(Value::as_str);
    let Some(session) = field("/data/object/id") else {
        return Ok(());
    };
    // After an error, Stripe sends the event again.
    runtime.wake(session).await.map_err(unavailable)?;

    // A customer gets a link only after its row is written. But a failover can lose that write.
    let is_ours = field("/data/object/metadata/shop") == Some(&shop.stripe.shop_name);
    if is_ours && field("/data/object/status") == Some("complete") {
        let has_workflow = shop.orders.has_workflow(session).await;
        if !has_workflow.map_err(unavailable)? {
            tracing::error!(
                session,
                order = field("/data/object/client_reference_id"),
                "the database has lost a completed session: check its payment and its order"
            );
        }
    }
    Ok(())
}

/// An authenticated customer. Replace this extractor with your own login.
struct Customer {
    id: i64,
}

impl FromRequestParts<App> for Customer {
    type Rejection = StatusCode;

    async fn from_request_parts(request: &mut Parts, app: &App) -> Result<Self, StatusCode> {
        let header = request.headers.get(AUTHORIZATION);
        let token = header.and_then(|value| value.as_bytes().strip_prefix(b"Bearer "));
        let token = token.ok_or(StatusCode::UNAUTHORIZED)?;
        let id = app.shop.orders.authenticate(token).await;
        let id = id.map_err(unavailable)?.ok_or(StatusCode::UNAUTHORIZED)?;
        Ok(Self { id })
    }
}

/// Logs the error, and hides its text from the client.
fn unavailable(error: impl Into<BoxError>) -> StatusCode {
    tracing::error!(error = error.into(), "a request has failed");
    StatusCode::SERVICE_UNAVAILABLE
}
