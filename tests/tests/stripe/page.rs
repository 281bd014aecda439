//! A customer clicks through the page, in a browser with a substitute for Stripe.js.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering},
};

use axum::{
    Router,
    extract::State,
    http::{self, HeaderMap, StatusCode, Uri, header},
    middleware::map_response,
    response::{IntoResponse as _, Response},
    routing::{get, post},
};
use idempotent_tests::webdriver::{Browser, ENTER};
use tokio::net::TcpListener;

use crate::{
    shop::{PASSWORD, PATIENT, Shop},
    world::Method,
};

#[tokio::test]
async fn a_customer_pays_with_3d_secure_and_by_debit() {
    let shop = Arc::new(Shop::start(PATIENT).await);
    let insert = sqlx::query("INSERT INTO products VALUES ('<b>bold</b>', 50, 1000)");
    insert.execute(&shop.pool).await.unwrap();
    let browser = Browser::start().await;
    browser.open(&serve_gateway(&shop).await).await;
    let field = |id| format!("//fieldset[not(@disabled)]//*[@id='{id}']");
    let pay = async |id, method| {
        let payment_method = shop.world.emulator.payment_method(method).await;
        let keys = format!("{payment_method}{ENTER}");
        browser.press(&format!("{}/input", field(id)), &keys).await;
    };
    let order = |text| format!("//li[starts-with(., 'Order {text}')]");

    let first_item = browser.text("//select[@id='item']/option[1]").await;
    assert_eq!(first_item, "<b>bold</b>, €0.50");
    browser.press(&field("item"), "tea").await;
    browser.press(&field("name"), "Ada").await;
    browser.press(&field("email"), "ada@example.com").await;
    pay("card", Method::ThreeDSecure).await;
    // The first answer was lost, and the page has tried again with the same key.
    browser.find("//p[.='Your order has the number 1.']").await;
    browser.press("//li/button", ENTER).await;
    browser.find(&order("1: tea, €5.00, shipped")).await;

    browser.press(&field("type"), "SEPA").await;
    pay("iban", Method::Debit).await;
    browser.find("//p[.='Your order has the number 2.']").await;
    browser.find(&order("2: tea, €5.00, waiting")).await;
    shop.world.settle(&shop.intent(2).await).await;
    browser.find(&order("2: tea, €5.00, shipped")).await;

    let console = browser.console().await;
    assert!(!console.contains("Content Security Policy"), "{console}");
    let states = shop.assert_books_balance().await;
    assert_eq!(states, [("shipped".to_owned(), 2)].into());
}

struct Gateway {
    shop: Arc<Shop>,
    checkouts: AtomicU32,
}

/// Logs in as Ada, and replaces Stripe.js. It loses the answer to the first checkout, and its rate
/// limit rejects the retry. The second checkout gets a 408 after it has reached the shop.
async fn serve_gateway(shop: &Arc<Shop>) -> String {
    let script = || async {
        let script = include_str!("stripe.js");
        ([(header::CONTENT_TYPE, "text/javascript")], script)
    };
    let authenticate = async |State(gateway): State<Arc<Gateway>>, secret: String| {
        gateway.shop.world.authenticate(&secret, true).await;
    };
    let app = Router::new()
        .route("/stripe.js", get(script))
        .route("/authenticate", post(authenticate))
        .fallback(forward)
        // On a connection that it has used before, the browser itself would retry after a 408.
        .layer(map_response(async |response: Response| {
            ([(header::CONNECTION, "close")], response)
        }))
        .with_state(Arc::new(Gateway {
            shop: Arc::clone(shop),
            checkouts: AtomicU32::new(0),
        }));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, app).into_future());
    url
}

async fn forward(
    State(gateway): State<Arc<Gateway>>,
    method: http::Method,
    uri: Uri,
    headers: HeaderMap,
    body: String,
) -> Response {
    let is_checkout = method == http::Method::POST;
    let checkout = is_checkout.then(|| gateway.checkouts.fetch_add(1, Ordering::Relaxed));
    if checkout == Some(1) {
        return StatusCode::TOO_MANY_REQUESTS.into_response();
    }
    let shop = &gateway.shop;
    let request = shop.client.request(method, shop.url(uri.path()));
    let request = request.headers(headers).basic_auth("ada", Some(PASSWORD));
    let response = request.body(body).send().await.unwrap();
    match checkout {
        Some(0) => return StatusCode::GATEWAY_TIMEOUT.into_response(),
        Some(3) => return StatusCode::REQUEST_TIMEOUT.into_response(),
        _ => {}
    }
    let (status, mut headers) = (response.status(), response.headers().clone());
    headers.remove(header::CONTENT_LENGTH);
    let text = response.text().await.unwrap();
    let text = text.replace("https://js.stripe.com/v3/", "/stripe.js");
    (status, headers, text).into_response()
}
