//! Replicas of the example, their database, and a client that reads their events.

use std::{any::Any, fs, net::Ipv4Addr, process::Stdio, time::Duration};

use idempotent_tests::{
    example::{address, binary, send_signal},
    postgres::{PostgresDatabase, PostgresServer},
    proxy::Proxy,
    wait::eventually,
};
use reqwest::{Client, RequestBuilder, Response};
use rustix::process::Signal;
use serde_json::{Value, json};
use sqlx::{PgPool, Postgres, Transaction};
use tempfile::NamedTempFile;
use tokio::process::{Child, Command};

pub(super) struct Service {
    pool: PgPool,
    url: String,
    /// All replicas append to this file.
    log: NamedTempFile,
    _database: Box<dyn Any>,
}

impl Service {
    pub(super) async fn new() -> Self {
        let database = PostgresDatabase::new().await;
        Self::on(database.pool(2), database.url().to_owned(), database)
    }

    /// A service with a server of its own, which the replicas reach through the proxy.
    pub(super) fn on_own_server() -> (Self, Proxy) {
        let server = PostgresServer::with(&["fsync = off"]);
        let proxy = Proxy::to((Ipv4Addr::LOCALHOST, server.port()).into());
        let url = format!("postgres://postgres@{}/postgres", proxy.address());
        (Self::on(server.pool(2), url, server), proxy)
    }

    fn on(pool: PgPool, url: String, database: impl Any) -> Self {
        Self {
            pool,
            url,
            log: NamedTempFile::new().unwrap(),
            _database: Box::new(database),
        }
    }

    /// `args` are separated by spaces.
    pub(super) async fn replica(&self, args: &str) -> Replica {
        let log = fs::File::options().append(true).open(self.log.path());
        let mut process = Command::new(binary("streaming"))
            .args(["--listen", "127.0.0.1:0"])
            .args(args.split(' '))
            .env("DATABASE_URL", &self.url)
            .stdout(Stdio::piped())
            .stderr(log.unwrap())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let url = address(&mut process).await;
        Replica { process, url }
    }

    fn log(&self) -> String {
        fs::read_to_string(self.log.path()).unwrap()
    }

    pub(super) fn model_calls(&self) -> usize {
        self.log().matches("the model is called").count()
    }

    pub(super) async fn until_logged(&self, text: &str) {
        eventually(text, async || self.log().contains(text)).await;
    }

    /// The credits of each debit.
    pub(super) async fn debits(&self) -> Vec<i64> {
        let select = sqlx::query_scalar("SELECT credits FROM debits ORDER BY credits");
        select.fetch_all(&self.pool).await.unwrap()
    }

    pub(super) async fn execute(&self, sql: &'static str) {
        sqlx::raw_sql(sql).execute(&self.pool).await.unwrap();
    }

    /// No debit commits before this transaction has ended.
    pub(super) async fn block_debits(&self) -> Transaction<'static, Postgres> {
        self.lock("LOCK TABLE debits IN SHARE MODE").await
    }

    /// No balance can be read before this transaction has ended.
    pub(super) async fn block_balances(&self) -> Transaction<'static, Postgres> {
        self.lock("LOCK TABLE customers").await
    }

    async fn lock(&self, sql: &'static str) -> Transaction<'static, Postgres> {
        let mut lock = self.pool.begin().await.unwrap();
        sqlx::query(sql).execute(&mut *lock).await.unwrap();
        lock
    }

    pub(super) async fn until_a_debit_is_blocked(&self) {
        let blocked = "SELECT count(*) > 0 FROM pg_stat_activity
                       WHERE datname = current_database() AND wait_event_type = 'Lock'";
        let is_blocked = async || {
            let select = sqlx::query_scalar(blocked);
            select.fetch_one(&self.pool).await.unwrap()
        };
        eventually("a debit waits for the lock", is_blocked).await;
    }
}

pub(super) struct Replica {
    process: Child,
    url: String,
}

impl Replica {
    pub(super) fn post(&self, customer: &str, key: Option<&str>) -> RequestBuilder {
        let request = client().post(format!("{}/v1/chat/completions", self.url));
        let request = request.bearer_auth(format!("sk-{customer}"));
        match key {
            Some(key) => request.header("Idempotency-Key", key),
            None => request,
        }
    }

    /// Ada asks for a stream.
    pub(super) async fn stream(&self, key: Option<&str>, prompt: &str) -> Events {
        let request = self.post("ada", key).json(&chat(prompt, true));
        Events::of(request.send().await.unwrap())
    }

    pub(super) async fn balance(&self) -> Value {
        let request = client().get(format!("{}/v1/balance", self.url));
        let response = request.bearer_auth("sk-ada").send().await.unwrap();
        response.json::<Value>().await.unwrap()["credits"].take()
    }

    pub(super) fn signal(&self, signal: Signal) {
        send_signal(&self.process, signal);
    }

    pub(super) async fn wait_for_exit(mut self) {
        self.process.wait().await.unwrap();
    }
}

fn client() -> Client {
    let builder = Client::builder().no_proxy().timeout(Duration::from_mins(1));
    builder.build().unwrap()
}

pub(super) fn chat(prompt: &str, stream: bool) -> Value {
    json!({ "stream": stream, "messages": [{ "role": "user", "content": prompt }] })
}

/// A stream of server-sent events. Dropping it cuts the connection.
pub(super) struct Events {
    pub(super) response: Response,
    unread: String,
}

/// What a client has read until the end of a stream.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Answer {
    pub(super) id: Value,
    pub(super) text: String,
    pub(super) finish_reason: Value,
    /// `[DONE]`, `error`, or nothing if the stream has broken off.
    pub(super) end: &'static str,
}

impl Events {
    fn of(response: Response) -> Self {
        assert_eq!(response.status(), 200);
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        let unread = String::new();
        Self { response, unread }
    }

    /// The data of the next event.
    pub(super) async fn next(&mut self) -> Option<String> {
        while !self.unread.contains("\n\n") {
            let bytes = self.response.chunk().await.ok()??;
            self.unread.push_str(str::from_utf8(&bytes).unwrap());
        }
        let end = self.unread.find("\n\n")? + 2;
        let event: String = self.unread.drain(..end).collect();
        Some(event.strip_prefix("data: ").unwrap().trim_end().to_owned())
    }

    pub(super) async fn answer(mut self) -> Answer {
        let mut answer = Answer::default();
        while let Some(data) = self.next().await {
            assert_eq!(answer.end, "", "an event follows the end: {data}");
            if data == "[DONE]" {
                answer.end = "[DONE]";
                continue;
            }
            let chunk: Value = serde_json::from_str(&data).unwrap();
            if chunk["error"]["message"].is_string() {
                answer.end = "error";
                continue;
            }
            let choice = &chunk["choices"][0];
            let token = choice["delta"]["content"].as_str().unwrap_or_default();
            answer.text.push_str(token);
            answer.id = chunk["id"].clone();
            answer.finish_reason = choice["finish_reason"].clone();
        }
        answer
    }
}
