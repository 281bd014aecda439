//! The example `production`: its configuration, its login, its orders and its shutdown.

use std::{process::Stdio, time::Duration};

use axum::http::StatusCode;
use idempotent_tests::{
    example::{address, binary, send_signal},
    free_port,
    postgres::PostgresDatabase,
    wait::eventually,
};
use reqwest::{Client, Method, RequestBuilder};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::{
    process::{Child, Command},
    time::sleep,
};

/// A name and a password.
type Account = (&'static str, String);

struct Shop {
    process: Child,
    url: String,
    database: PostgresDatabase,
}

fn command(database: &PostgresDatabase, args: &[&str]) -> Command {
    let mut command = Command::new(binary("production"));
    command
        .args(args)
        .env_clear()
        .env("DATABASE_URL", database.url())
        .env("LISTEN", "127.0.0.1:0")
        .env("NAMESPACE", "shop")
        // These tests need neither a payout nor a receipt.
        .env("BANK_URL", format!("http://127.0.0.1:{}/", free_port()))
        .env("BANK_TOKEN", "token")
        .env("MAIL_URL", format!("http://127.0.0.1:{}/", free_port()))
        .env("MAIL_TOKEN", "token")
        .env("WEBHOOK_SECRET", "whsec_dGVzdA==\n")
        .kill_on_drop(true);
    command
}

impl Shop {
    async fn start() -> Self {
        let database = PostgresDatabase::new().await;
        for _ in 0..2 {
            let migrated = command(&database, &["migrate"]).status().await;
            assert!(migrated.unwrap().success());
        }
        let mut process = command(&database, &["serve"])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let url = address(&mut process).await;
        Self {
            process,
            url,
            database,
        }
    }

    async fn account(&self, name: &'static str, role: &str) -> Account {
        let mut add = command(&self.database, &["add-account", name, role]);
        let output = add.output().await.unwrap();
        assert!(output.status.success(), "{output:?}");
        let password = String::from_utf8(output.stdout).unwrap();
        (name, password.trim().to_owned())
    }

    fn request(&self, method: Method, path: &str) -> RequestBuilder {
        let client = Client::builder().no_proxy().build().unwrap();
        client.request(method, format!("{}{path}", self.url))
    }

    fn get(&self, (name, password): &Account, path: &str) -> RequestBuilder {
        self.request(Method::GET, path)
            .basic_auth(name, Some(password))
    }

    fn post(&self, (name, password): &Account, path: &str, key: &str) -> RequestBuilder {
        self.request(Method::POST, path)
            .basic_auth(name, Some(password))
            .header("Idempotency-Key", key)
    }

    fn order_tea(&self, customer: &Account) -> RequestBuilder {
        self.post(customer, "/orders", "k")
            .json(&json!({ "item": "tea" }))
    }
}

async fn status(request: RequestBuilder) -> StatusCode {
    request.send().await.unwrap().status()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_service_does_not_start_without_a_setting_or_its_migrations() {
    let database = PostgresDatabase::new().await;
    for (name, value, advice) in [
        ("LISTEN", "", "LISTEN"),
        ("NAMESPACE", "", "NAMESPACE"),
        ("BANK_URL", "bank.example", "BANK_URL"),
        ("WEBHOOK_SECRET", "whsec_", "WEBHOOK_SECRET"),
        ("LISTEN", "127.0.0.1:0", "migrat"),
    ] {
        let mut serve = command(&database, &["serve"]);
        let output = serve.env(name, value).output().await.unwrap();
        let errors = String::from_utf8(output.stderr).unwrap();
        assert!(
            !output.status.success() && errors.contains(advice),
            "{errors}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_admin_pages_need_the_password_of_an_operator() {
    let shop = Shop::start().await;
    let customer = shop.account("ada", "customer").await;
    let reader = shop.account("rita", "reader").await;
    let decider = shop.account("dora", "decider").await;

    assert_eq!(status(shop.request(Method::GET, "/ready")).await, 200);
    assert_eq!(status(shop.request(Method::GET, "/admin")).await, 401);
    for (account, expected) in [
        (&("dora", String::new()), 401),
        (&("dora", reader.1.clone()), 401),
        (&("nobody", decider.1.clone()), 401),
        (&customer, 403),
        (&reader, 200),
        (&decider, 200),
    ] {
        assert_eq!(
            status(shop.get(account, "/admin")).await,
            expected,
            "{account:?}"
        );
    }

    // The decider gets as far as the journal, which does not exist.
    let pause = json!({ "id": "0".repeat(64), "action": "pause", "reason": "a test" });
    for (account, expected) in [(&reader, 403), (&decider, 409)] {
        let request = shop.post(account, "/admin/api/workflow", "k").json(&pause);
        assert_eq!(status(request).await, expected, "{account:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_order_is_created_once_and_shown_only_to_its_customer() {
    let shop = Shop::start().await;
    let ada = shop.account("ada", "customer").await;
    let ben = shop.account("ben", "customer").await;
    let order_id = async |customer| {
        let response = shop.order_tea(customer).send().await.unwrap();
        assert_eq!(response.status(), 201);
        response.json::<Value>().await.unwrap()["id"].take()
    };
    let order = order_id(&ada).await;
    assert_eq!(order_id(&ada).await, order);
    assert_ne!(order_id(&ben).await, order);

    let path = format!("/orders/{order}");
    assert_eq!(status(shop.get(&ada, &path)).await, 200);
    assert_eq!(status(shop.get(&ben, &path)).await, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn sigterm_waits_for_handlers_with_and_without_their_client() {
    let mut shop = Shop::start().await;
    let pool = shop.database.pool(3);
    // The insert of an order waits for a lock on the row of its customer.
    let begin_order = async |name| {
        let customer = shop.account(name, "customer").await;
        let mut lock = pool.begin().await.unwrap();
        let select = sqlx::query("SELECT FROM accounts WHERE name = $1 FOR UPDATE").bind(name);
        select.execute(&mut *lock).await.unwrap();
        (tokio::spawn(status(shop.order_tea(&customer))), lock)
    };
    let count = async |sql: &'static str| -> i64 {
        sqlx::query_scalar(sql).fetch_one(&pool).await.unwrap()
    };
    let (leaving_client, abandoned_lock) = begin_order("ada").await;
    let (waiting_client, awaited_lock) = begin_order("ben").await;
    let blocked = "SELECT count(*) FROM pg_stat_activity
                   WHERE datname = current_database() AND wait_event_type = 'Lock'";
    eventually("both inserts wait", async || count(blocked).await == 2).await;
    leaving_client.abort();

    send_signal(&shop.process, Signal::TERM);
    let is_closed = async || reqwest::get(&shop.url).await.is_err();
    eventually("the server accepts no connection", is_closed).await;

    awaited_lock.rollback().await.unwrap();
    assert_eq!(waiting_client.await.unwrap(), 201);
    // Without `serve_router`, the process would end during this time.
    sleep(Duration::from_millis(300)).await;
    abandoned_lock.rollback().await.unwrap();
    assert!(shop.process.wait().await.unwrap().success());
    assert_eq!(count("SELECT count(*) FROM orders").await, 2);
}
