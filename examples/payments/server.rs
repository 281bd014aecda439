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

use crate::{checkout, mailer::Mailer, replica::Replica};

pub(crate) async fn run(replica: Replica) -> Result<(), BoxError> {
    // Everybody on this computer may decide. A real service checks its login here.
    let authorize = async |_| Ok::<_, StatusCode>(Operator::decider("demo"));
    let admin = Admin::new(replica.runtime.clone(), authorize).outbox(replica.outbox.clone());
    let relay = Relay::new(&replica.outbox, Mailer);
    let app = checkout::router(replica.runtime)
        .layer(map_request(identify_customer))
        .nest_service("/admin", admin.into_router())
        .layer(map_request(require_loopback_host));

    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let url = format!("http://{}", listener.local_addr()?);
    println!(
        "
The warehouse has no idempotency keys, so the library does not ask it again. To finish the order:
  1. Open it on the admin pages. You can decide it ten seconds after the call.
  2. The warehouse confirms the shipment, so enter \"Sent\", with the quotes, as the result.
  3. The worker does the rest. Finn can fetch the response:
     curl -i {url}/checkout -H 'Customer: Finn' -H 'Idempotency-Key: first' \\
       -H 'Content-Type: application/json' -d '{{\"cart\":6,\"total\":500}}'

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
