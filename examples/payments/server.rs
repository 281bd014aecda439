//! Serves the shop and its admin pages on loopback.

use std::{future::pending, net::Ipv4Addr};

use axum::{
    BoxError,
    extract::Request,
    http::{StatusCode, header::HOST},
    middleware::map_request,
};
use idempotent_runtime::{
    Subject,
    admin::{Admin, Operator},
    messages::Relay,
};
use tokio::{net::TcpListener, select, signal::ctrl_c};

use crate::{
    mailer::Mailer,
    shop::{self, Shop},
};

pub(crate) async fn run(shop: Shop, provider_url: &str) -> Result<(), BoxError> {
    // Everybody on this computer may decide. A real service checks its login here.
    let authorize = async |_| Ok::<_, StatusCode>(Operator::decider("demo"));
    let admin = Admin::new(shop.runtime.clone(), authorize).outbox(shop.outbox.clone());
    let relay = Relay::new(&shop.outbox, Mailer);
    let app = shop::router(shop)
        .layer(map_request(identify_customer))
        .nest_service("/admin", admin.into_router())
        .layer(map_request(require_loopback_host));

    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let url = format!("http://{}", listener.local_addr()?);
    println!(
        "
The payments of Dan, Eve and Finn are stuck. To finish that of Dan:
  1. Open it on the admin pages, and copy the provider key.
  2. Ask the provider: curl {provider_url}/references/KEY
  3. Store the answer as the result of the step. For the answer `null`, choose \"no effect\".
  4. Retry: curl {url}/payments -H 'Customer: Dan' -H 'Idempotency-Key: purchase-4' --json 4

Ctrl-C stops the shop. Admin pages: {url}/admin"
    );
    // The database is temporary, so this program needs no graceful shutdown.
    select! {
        served = axum::serve(listener, app) => served?,
        () = relay.run(pending::<()>()) => {}
        signal = ctrl_c() => signal?,
    }
    Ok(())
}

/// A website can point its own name at 127.0.0.1 (DNS rebinding), and then has the same origin as
/// this server. Only the header `Host` shows the difference.
async fn require_loopback_host(request: Request) -> Result<Request, StatusCode> {
    let host = request.headers().get(HOST);
    match host.and_then(|host| host.to_str().ok()?.split(':').next()) {
        Some("127.0.0.1" | "localhost") => Ok(request),
        _ => Err(StatusCode::MISDIRECTED_REQUEST),
    }
}

/// A stand-in for authentication: it trusts the header `Customer`.
async fn identify_customer(mut request: Request) -> Result<Request, StatusCode> {
    let name = request
        .headers()
        .get("customer")
        .and_then(|name| name.to_str().ok());
    let subject = Subject::new(name.ok_or(StatusCode::UNAUTHORIZED)?);
    request.extensions_mut().insert(subject);
    Ok(request)
}
