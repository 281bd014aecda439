//! The example `production`: its configuration, its login, its payments and its shutdown.

use std::{process::Stdio, sync::Arc, time::Duration};

use axum::{Json, Router, http::StatusCode, routing::post};
use idempotent_tests::{
    example::{binary, is_replay},
    postgres::PostgresDatabase,
    wait::eventually,
};
use parking_lot::Mutex;
use reqwest::{Client, Method, RequestBuilder};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader, Lines},
    net::TcpListener,
    process::{Child, ChildStdout, Command},
    sync::oneshot,
    time::sleep,
};

/// The charges that have reached the provider. Each waits until the test sends its status.
type Charges = Arc<Mutex<Vec<(Value, oneshot::Sender<StatusCode>)>>>;

/// A name and a password.
type Account = (&'static str, String);

struct Shop {
    process: Child,
    stdout: Lines<BufReader<ChildStdout>>,
    url: String,
    charges: Charges,
    database: PostgresDatabase,
}

fn command(database: &PostgresDatabase, args: &[&str]) -> Command {
    let mut command = Command::new(binary("production"));
    command
        .args(args)
        .env_clear()
        .env("DATABASE_URL", database.url())
        .env("LISTEN", "127.0.0.1:0")
        .env("PROVIDER_URL", "http://127.0.0.1:1")
        .env("PROVIDER_TOKEN", "secret")
        .kill_on_drop(true);
    command
}

impl Shop {
    async fn start() -> Self {
        let charges = Charges::default();
        let waiting = Arc::clone(&charges);
        let charge = async move |Json(charge): Json<Value>| {
            let (sender, status) = oneshot::channel();
            waiting.lock().push((charge, sender));
            (status.await.unwrap(), "ch_1")
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let provider_url = format!("http://{}", listener.local_addr().unwrap());
        let provider = Router::new().route("/charges", post(charge));
        tokio::spawn(axum::serve(listener, provider).into_future());

        let database = PostgresDatabase::new().await;
        for _ in 0..2 {
            let migrated = command(&database, &["migrate"]).status().await;
            assert!(migrated.unwrap().success());
        }
        let mut process = command(&database, &["serve"])
            .env("PROVIDER_URL", provider_url)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut stdout = BufReader::new(process.stdout.take().unwrap()).lines();
        let line = stdout.next_line().await.unwrap().unwrap();
        let url = line.strip_prefix("Listening on ").unwrap().to_owned();
        Self {
            process,
            stdout,
            url,
            charges,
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

    /// Returns the id of the order.
    async fn order_tea(&self, customer: &Account, key: &str) -> Value {
        let request = self.post(customer, "/orders", key);
        let response = request
            .json(&json!({ "item": "tea" }))
            .send()
            .await
            .unwrap();
        assert_eq!(response.status(), 201);
        response.json::<Value>().await.unwrap()["id"].take()
    }

    async fn next_charge(&self) -> oneshot::Sender<StatusCode> {
        eventually("a charge", async || !self.charges.lock().is_empty()).await;
        let (charge, status) = self.charges.lock().remove(0);
        assert_eq!(charge["cents"], 500);
        status
    }

    async fn order_states(&self) -> Vec<String> {
        let states = sqlx::query_scalar("SELECT state FROM orders ORDER BY id");
        states.fetch_all(&self.database.pool(1)).await.unwrap()
    }
}

async fn status(request: RequestBuilder) -> StatusCode {
    request.send().await.unwrap().status()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_service_does_not_start_without_a_setting_or_its_migrations() {
    let database = PostgresDatabase::new().await;
    for (token, advice) in [("", "PROVIDER_TOKEN"), ("secret", "migrat")] {
        let mut serve = command(&database, &["serve"]);
        let output = serve.env("PROVIDER_TOKEN", token).output().await.unwrap();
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

    let order = shop.order_tea(&customer, "k").await;
    let paying = tokio::spawn(status(shop.post(
        &customer,
        &format!("/orders/{order}/payment"),
        "k",
    )));
    let _charge = shop.next_charge().await;
    let list = shop
        .get(&reader, "/admin/api/journals")
        .send()
        .await
        .unwrap();
    let list: Value = list.json().await.unwrap();
    let pause = json!({ "id": list["journals"][0]["id"], "action": "pause", "reason": "a test" });
    for (account, expected) in [(&reader, 403), (&decider, 204)] {
        let request = shop.post(account, "/admin/api/workflow", "k").json(&pause);
        assert_eq!(status(request).await, expected, "{account:?}");
    }
    paying.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_order_is_paid_once_and_only_by_its_customer() {
    let shop = Shop::start().await;
    let ada = shop.account("ada", "customer").await;
    let ben = shop.account("ben", "customer").await;
    let order = shop.order_tea(&ada, "k").await;
    assert_eq!(shop.order_tea(&ada, "k").await, order);
    assert_ne!(shop.order_tea(&ben, "k").await, order);

    let payment = format!("/orders/{order}/payment");
    assert_eq!(
        status(shop.get(&ben, &format!("/orders/{order}"))).await,
        404
    );
    assert_eq!(status(shop.post(&ben, &payment, "accepted")).await, 410);

    for (key, answer, state) in [
        ("declined", StatusCode::PAYMENT_REQUIRED, "open"),
        ("accepted", StatusCode::CREATED, "paid"),
    ] {
        let paying = tokio::spawn(status(shop.post(&ada, &payment, key)));
        let charge = shop.next_charge().await;
        let second_key = format!("during-{key}");
        assert_eq!(status(shop.post(&ada, &payment, &second_key)).await, 410);
        charge.send(answer).unwrap();
        assert_eq!(paying.await.unwrap(), answer);
        assert_eq!(shop.order_states().await, [state, "open"]);
    }

    let retry = shop.post(&ada, &payment, "accepted").send().await.unwrap();
    assert!(retry.status() == 201 && is_replay(&retry));
    assert_eq!(status(shop.post(&ada, &payment, "later")).await, 410);
    assert!(shop.charges.lock().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_400_releases_the_order_only_if_no_earlier_try_can_have_charged() {
    let shop = Shop::start().await;
    let ada = shop.account("ada", "customer").await;
    for (key, answers, outcome, state) in [
        ("invalid", &[400][..], 402, "open"),
        ("refused-then-invalid", &[429, 401, 400], 402, "open"),
        ("booked-then-invalid", &[504, 400, 201], 201, "paid"),
    ] {
        let path = format!("/orders/{}/payment", shop.order_tea(&ada, key).await);
        let provider = async {
            for &answer in answers {
                let answer = StatusCode::from_u16(answer).unwrap();
                shop.next_charge().await.send(answer).unwrap();
            }
        };
        let client = eventually(key, async || {
            status(shop.post(&ada, &path, key)).await == outcome
        });
        tokio::join!(provider, client);
        assert_eq!(shop.order_states().await.last().unwrap(), state, "{key}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sigterm_waits_for_payments_with_and_without_their_client() {
    let mut shop = Shop::start().await;
    let ada = shop.account("ada", "customer").await;
    let pay = async |key| {
        let path = format!("/orders/{}/payment", shop.order_tea(&ada, key).await);
        let client = tokio::spawn(status(shop.post(&ada, &path, key)));
        (client, shop.next_charge().await)
    };
    let (leaving_client, abandoned_charge) = pay("leaves").await;
    let (waiting_client, awaited_charge) = pay("waits").await;
    leaving_client.abort();

    let pid = shop.process.id().unwrap().try_into().unwrap();
    kill_process(Pid::from_raw(pid).unwrap(), Signal::TERM).unwrap();
    let line = shop.stdout.next_line().await.unwrap().unwrap();
    assert!(line.starts_with("Stopping"), "{line}");

    awaited_charge.send(StatusCode::CREATED).unwrap();
    assert_eq!(waiting_client.await.unwrap(), 201);
    // Without `drain`, the process would end during this time.
    sleep(Duration::from_millis(300)).await;
    abandoned_charge.send(StatusCode::CREATED).unwrap();
    assert!(shop.process.wait().await.unwrap().success());
    assert_eq!(shop.order_states().await, ["paid", "paid"]);
}
