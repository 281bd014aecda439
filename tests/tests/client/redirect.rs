//! A client that follows redirects, as `reqwest` does by default.

use async_trait::async_trait;
use axum::http::Extensions;
use idempotent_runtime::client::ResponseExt as _;
use idempotent_tests::log::Log;
use reqwest::{Client, Request, Response};
use reqwest_middleware::{ClientBuilder, Middleware, Next, Result};

use crate::{
    client, quick,
    server::{Server, html, status, with},
};

#[tokio::test]
async fn a_page_at_another_url_is_returned_unchanged_and_is_neither_final_nor_retried() {
    for (redirect, location, page) in [
        (302, "/login", 200),
        (303, "/orders?login", 200),
        (307, "/login", 200),
        (302, "/login", 403),
        (302, "/maintenance", 503),
    ] {
        let (log, _guard) = Log::begin();
        let moved = with(redirect, format!("location: {location}"));
        // The first attempt is in doubt, and must not replace the page.
        let server = Server::new([status(504), moved, html(page), status(201)]).await;
        let response = client(quick()).post(server.url()).send().await.unwrap();
        assert_eq!((response.status().as_u16(), response.attempts()), (page, 2));
        assert!(!response.is_final(), "{redirect} {location} {page}");
        assert!(response.url().as_str().ends_with(location));
        assert_eq!(response.text().await.unwrap(), "<p>Welcome</p>");
        assert_eq!(log.with("a redirect has led to an HTML page").len(), 1);
    }
}

#[tokio::test]
async fn any_other_end_of_a_redirect_is_final() {
    let json = with(200, "content-type: application/json");
    let replay = with(201, "content-type: text/html\nx-idempotent-replay: true");
    for (redirect, end) in [(303, json), (303, status(404)), (307, replay)] {
        let server = Server::new([with(redirect, "location: /orders/1"), end.clone()]).await;
        let response = client(quick()).post(server.url()).send().await.unwrap();
        assert!(response.is_final() && response.attempts() == 1, "{end:?}");
    }
}

#[tokio::test]
async fn a_page_is_final_without_a_redirect_or_without_a_key() {
    let server = Server::new([html(200)]).await;
    let post = client(quick()).post(server.url() + "?a=b#top");
    assert!(post.send().await.unwrap().is_final());

    server.follow([with(302, "location: /login"), html(200)]);
    let get = client(quick()).get(server.url());
    assert!(get.send().await.unwrap().is_final());
}

struct SignQuery;

#[async_trait]
impl Middleware for SignQuery {
    async fn handle(
        &self,
        mut request: Request,
        extensions: &mut Extensions,
        next: Next<'_>,
    ) -> Result<Response> {
        request.url_mut().set_query(Some("signature=1"));
        next.run(request, extensions).await
    }
}

#[tokio::test]
async fn the_error_page_of_a_gateway_is_retried_even_if_a_middleware_signs_the_query() {
    let server = Server::new([html(502), status(201)]).await;
    let client = ClientBuilder::new(Client::builder().no_proxy().build().unwrap());
    let client = client.with(quick()).with(SignQuery).build();
    let response = client.post(server.url()).send().await.unwrap();
    assert!(response.status() == 201 && response.is_final());
}
