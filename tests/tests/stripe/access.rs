//! Who may see and do what, and where secrets may be.

use std::time::Duration;

use serde_json::json;
use sqlx::AssertSqlSafe;

use crate::{
    shop::{PATIENT, Shop, WEBHOOKS_ONLY, reply},
    world::{Call, Delivery, Method, WEBHOOK_SECRET, signature},
};

#[tokio::test]
async fn each_route_needs_its_role_and_a_customer_sees_only_their_own_orders() {
    let shop = Shop::start(PATIENT).await;
    shop.add_account("ben", "customer").await;
    shop.buy("tea", Method::ThreeDSecure).await;
    shop.buy("tea", Method::Card).await;
    let accounts = ["ada", "ben", "sam", "otto", "nobody"];
    for (path, expected) in [
        ("/", [200, 200, 403, 403, 401]),
        ("/orders/1", [200, 404, 403, 403, 401]),
        ("/orders/1/client-secret", [200, 404, 403, 403, 401]),
        ("/orders/2/client-secret", [404, 404, 403, 403, 401]),
        ("/admin", [403, 403, 403, 200, 401]),
    ] {
        for (account, expected) in accounts.into_iter().zip(expected) {
            let (status, _) = reply(shop.get(account, path)).await;
            assert_eq!(status, expected, "{account} gets {path}");
        }
    }
    assert_eq!(reply(shop.get("ben", "/orders")).await, (200, json!([])));
    for (account, expected) in accounts.into_iter().zip([403, 403, 201, 403, 401]) {
        let request = shop.post(account, "/orders/2/refunds", "k");
        let (status, _) = reply(request.json(&json!({ "cents": 1 }))).await;
        assert_eq!(status, expected, "{account} refunds");
    }

    let mut add = shop.command();
    let output = add.args(["add-account", "cleo", "customer"]).output().await;
    let password = String::from_utf8(output.unwrap().stdout).unwrap();
    for (password, expected) in [(password.trim(), 200), ("wrong", 401)] {
        let request = shop.client.get(shop.url("/orders"));
        let (status, _) = reply(request.basic_auth("cleo", Some(password))).await;
        assert_eq!(status, expected);
    }
}

#[tokio::test]
async fn a_customer_chooses_neither_the_price_nor_other_parameters() {
    let shop = Shop::start(PATIENT).await;
    let form = shop.form("tea", Method::Card).await;
    let injected = format!("{}&amount=1", form["payment_method"].as_str().unwrap());
    for (key, field, value, expected) in [
        ("price", "cents", json!(1), 201),
        ("injection", "payment_method", json!(injected), 402),
        ("type", "payment_type", json!("voucher"), 422),
        ("nul", "item", json!("tea\0"), 422),
        ("unknown", "item", json!("gold"), 410),
    ] {
        let mut form = form.clone();
        form[field] = value;
        let (status, _) = reply(shop.post("ada", "/orders", key).json(&form)).await;
        assert_eq!(status, expected, "{key}");
    }
    shop.assert_books_balance().await;
}

#[tokio::test]
async fn a_customer_who_never_pays_cannot_hold_the_whole_stock() {
    let shop = Shop::start(PATIENT).await;
    shop.add_account("ben", "customer").await;
    let update = sqlx::query("UPDATE products SET stock = 10");
    update.execute(&shop.pool).await.unwrap();
    let form = shop.form("tea", Method::ThreeDSecure).await;
    for key in 0..10 {
        reply(shop.post("ada", "/orders", &key.to_string()).json(&form)).await;
    }
    let form = shop.form("tea", Method::Card).await;
    let (status, body) = reply(shop.post("ben", "/orders", "k").json(&form)).await;
    assert_eq!(status, 201, "{body}");
}

#[tokio::test]
async fn a_customer_causes_only_a_few_reads_at_stripe_for_an_order() {
    let shop = Shop::start(WEBHOOKS_ONLY).await;
    shop.world.webhooks.deliver(&[Delivery::Lost]);
    shop.buy("tea", Method::ThreeDSecure).await;
    let before = shop.world.faults.arrived(Call::Read);
    for request in 1..=25 {
        let (status, _) = reply(shop.get("ada", "/orders/1/client-secret")).await;
        assert_eq!(status, if request <= 20 { 200 } else { 429 });
    }
    assert_eq!(shop.world.faults.arrived(Call::Read), before + 20);
}

#[tokio::test]
async fn the_database_never_has_a_client_secret() {
    let shop = Shop::start(PATIENT).await;
    let (_, order) = shop.buy("tea", Method::ThreeDSecure).await;
    let intent = shop.intent(order).await;
    let tables_with = async |text: &str| {
        let sql = "SELECT tablename::text FROM pg_tables WHERE schemaname = 'public'";
        let select = sqlx::query_scalar::<_, String>(sql);
        let mut found = 0;
        for table in select.fetch_all(&shop.pool).await.unwrap() {
            let sql = format!(
                "SELECT EXISTS (SELECT FROM {table} row WHERE strpos(row::text, $1) > 0
                    OR strpos(row::text, encode(convert_to($1, 'UTF8'), 'hex')) > 0)"
            );
            let select = sqlx::query_scalar::<_, bool>(AssertSqlSafe(sql)).bind(text);
            found += u32::from(select.fetch_one(&shop.pool).await.unwrap());
        }
        found
    };
    assert!(tables_with(&intent).await >= 2, "the search sees journals");
    assert_eq!(tables_with("_secret_").await, 0);

    let fetch = shop.get("ada", "/orders/1/client-secret").send();
    assert_eq!(fetch.await.unwrap().headers()["cache-control"], "no-store");
    shop.authenticate(order, true).await;
    shop.assert_books_balance().await;
    assert_eq!(tables_with("_secret_").await, 0);
}

#[tokio::test]
async fn a_webhook_needs_a_fresh_signature_and_gets_a_200_for_an_unknown_payment() {
    let shop = Shop::start(PATIENT).await;
    let send = async |body: &str, signature: &str| {
        let request = shop.client.post(shop.url("/stripe/webhook"));
        let request = request.header("Stripe-Signature", signature);
        reply(request.body(body.to_owned())).await.0
    };
    let event = |metadata| json!({ "data": { "object": { "metadata": metadata } } }).to_string();
    let sign = |body: &str| signature(WEBHOOK_SECRET, body, Duration::ZERO);
    for body in [
        event(json!({})),
        event(json!({ "workflow": "of-another-application" })),
        event(json!({ "workflow": "request:no-digits" })),
    ] {
        assert_eq!(send(&body, &sign(&body)).await, 200, "{body}");
    }

    let body = event(json!({}));
    let rotated = sign(&body).replace(",v1=", ",v1=00,v1=");
    assert_eq!(send(&body, &rotated).await, 200);
    for signature in [
        String::new(),
        sign("{}"),
        signature("whsec_other", &body, Duration::ZERO),
        signature(WEBHOOK_SECRET, &body, Duration::from_mins(6)),
    ] {
        assert_eq!(send(&body, &signature).await, 401, "{signature}");
    }

    // If the store fails, Stripe must send the event again.
    let rename = sqlx::query("ALTER TABLE idempotency_records RENAME TO missing");
    rename.execute(&shop.pool).await.unwrap();
    let body = event(json!({ "workflow": "order-1" }));
    assert_eq!(send(&body, &sign(&body)).await, 503);
}
