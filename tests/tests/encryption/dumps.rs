//! A dump of a store shows no secret and no fingerprint. Each test also runs without a key, to
//! prove that its search finds them.

use std::{fmt::Write as _, fs, path::Path, process::Command, sync::Arc};

use axum::http::StatusCode;
use idempotent_runtime::{
    MemoryStore,
    operator::{Decision, OperatorHandle},
    store::{Encryption, Entry, StorageKey},
};
use idempotent_tests::{postgres::PostgresDatabase, redis::RedisServer, sqlite::SqliteFile};

use super::{
    handlers::SUBJECT,
    replica::{Replica, builder, large, old_key},
    stores::{self, AnyStore, content, read},
};

/// Writes secrets to a store, and checks that retries are answered from the store.
struct Writer {
    replica: Replica,
    operator: Replica,
    store: AnyStore,
    secrets: Vec<String>,
    entries: Vec<Entry>,
}

impl Writer {
    fn new(store: AnyStore, encryption: Option<Encryption>) -> Self {
        Self {
            replica: Replica::new(&store, encryption.clone()),
            operator: Replica::for_decisions(&store, encryption),
            store,
            secrets: Vec::new(),
            entries: Vec::new(),
        }
    }

    async fn remember(&mut self, id: StorageKey, input: &str, parts: &[&str]) {
        self.entries.push(read(&self.store, id).await);
        let secrets = parts.iter().map(|part| format!("{}-{part}", input.trim()));
        self.secrets.extend(secrets);
    }

    async fn request(&mut self, path: &str, input: &str) {
        let first = self.replica.send(path, input).await;
        first.assert_fresh(201);
        let retry = self.replica.send(path, input).await;
        retry.assert_replayed(201);
        assert_eq!(retry.body, first.body);
        assert_eq!(retry.headers["x-api-key"], first.headers["x-api-key"]);
        let other = self.replica.send_with_key(path, input.trim(), "other");
        other.await.assert_fresh(422);
        let id = self.replica.id(path, input).await;
        self.remember(id, input, &["result", "header"]).await;
    }

    async fn unknown_outcome(&mut self, path: &str, input: &str) {
        self.replica.send(path, input).await.assert_fresh(502);
        self.replica.send(path, input).await.assert_fresh(409);
        let id = self.replica.id(path, input).await;
        self.remember(id, input, &[]).await;
    }

    async fn close(&mut self, path: &str, input: &str) {
        let id = self.replica.id(path, input).await;
        self.remember(id, input, &[]).await;
        let decision = Decision::close(StatusCode::GONE, format!("{input}-decision"));
        self.operator.decide(id, decision).await.unwrap();
        self.replica.send(path, input).await.assert_replayed(410);
        self.remember(id, input, &["decision"]).await;
    }

    async fn workflow(&mut self, input: &str) {
        let id = self.replica.leave_open(input).await;
        let has_summary = content(&read(&self.store, id).await).contains(&b'\n');
        assert_eq!(has_summary, input.len() > 4096);
        assert_eq!(self.replica.listed().await, [id]);
        self.remember(id, input, &["input", "error"]).await;
        self.secrets.push(SUBJECT.to_owned());
        self.request("/order", input).await;
    }

    async fn transactions(&mut self, path: &str) {
        self.request(path, "secret-transaction").await;
        self.unknown_outcome(path, "secret-unknown-committed").await;
        self.unknown_outcome(path, "secret-unknown-ROLLBACK").await;
        self.close(path, "secret-unknown-committed").await;
    }

    async fn paths_of_all_stores(&mut self) {
        self.request("/plain", "secret-plain").await;
        self.unknown_outcome("/plain", "secret-unknown").await;
        self.workflow("secret-small").await;
        self.workflow(&large("secret-large")).await;
        self.replica.leave_open("secret-closed").await;
        self.close("/order", "secret-closed").await;

        let result = self.replica.once("secret-once").await.unwrap();
        assert_eq!(self.replica.once("secret-once").await, Ok(result));
        self.replica.drain().await;
        let id = OperatorHandle::id_of_once("secret-once");
        self.remember(id, "secret-once", &["result"]).await;

        let id = self.replica.start("secret-start").await.unwrap();
        self.replica.start("secret-start").await.unwrap();
        self.remember(id, "secret-start", &["input"]).await;
    }

    fn into_dump(self, bytes: &[u8]) -> Dump {
        Dump {
            text: format!("{}\n{}", String::from_utf8_lossy(bytes), hex(bytes)),
            fingerprints: self.entries.iter().map(fingerprint).collect(),
            secrets: self.secrets,
        }
    }
}

struct Dump {
    /// The bytes as text, and again in hexadecimal.
    text: String,
    secrets: Vec<String>,
    fingerprints: Vec<String>,
}

impl Dump {
    /// `pg_dump` writes bytes in hexadecimal.
    fn contains(&self, secret: &str) -> bool {
        self.text.contains(secret) || self.text.contains(&hex(secret.as_bytes()))
    }
}

fn hex(bytes: &[u8]) -> String {
    let mut text = String::new();
    for byte in bytes {
        write!(text, "{byte:02x}").unwrap();
    }
    text
}

/// The digest in hexadecimal, from the first line of the entry.
fn fingerprint(entry: &Entry) -> String {
    let bytes = entry.to_bytes();
    let text = String::from_utf8_lossy(&bytes);
    let mut words = text.lines().next().unwrap().rsplit([' ', ':']);
    words.find(|word| word.len() == 64).unwrap().to_owned()
}

async fn assert_hidden(write_and_dump: impl AsyncFn(Option<Encryption>) -> Dump) {
    let control = write_and_dump(None).await;
    let encrypted = write_and_dump(Some(Encryption::new(old_key()))).await;
    for secret in control.secrets.iter().chain(&control.fingerprints) {
        assert!(control.contains(secret), "the control lacks {secret}");
        assert!(!encrypted.contains(secret), "the dump has {secret}");
    }
    assert!(!encrypted.contains("secret-"));
}

fn read_files(path: &Path) -> Vec<u8> {
    if path.is_file() {
        return fs::read(path).unwrap();
    }
    let files = fs::read_dir(path).unwrap();
    files
        .flat_map(|file| read_files(&file.unwrap().path()))
        .collect()
}

/// Keeps each version of each row, so that a dump also shows what a later write has replaced.
async fn keep_history(database: &PostgresDatabase) {
    let sql = "CREATE TABLE history (version text);
        CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            INSERT INTO history VALUES (NEW::text);
            RETURN NULL;
        END $$;
        CREATE TRIGGER keep AFTER INSERT OR UPDATE ON idempotency_records
            FOR EACH ROW EXECUTE FUNCTION keep();";
    sqlx::raw_sql(sql).execute(&database.pool(1)).await.unwrap();
}

fn pg_dump(database: &PostgresDatabase) -> Vec<u8> {
    let output = Command::new("pg_dump")
        .arg(database.url())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    output.stdout
}

#[tokio::test]
async fn the_entries_of_a_memory_store_have_no_secret() {
    assert_hidden(async |encryption| {
        let store: AnyStore = Arc::new(MemoryStore::new());
        let mut writer = Writer::new(store, encryption);
        writer.paths_of_all_stores().await;
        let bytes: Vec<_> = writer.entries.iter().flat_map(Entry::to_bytes).collect();
        writer.into_dump(&bytes)
    })
    .await;
}

#[tokio::test]
async fn the_append_only_file_of_redis_has_no_secret() {
    assert_hidden(async |encryption| {
        let server = RedisServer::with(&["appendonly yes", "appendfsync no"]);
        let store = stores::redis(&server.url()).await;
        let mut writer = Writer::new(store, encryption);
        writer.paths_of_all_stores().await;
        let config = server.cli(&["CONFIG", "GET", "dir"]);
        let directory = Path::new(config.lines().last().unwrap());
        writer.into_dump(&read_files(directory))
    })
    .await;
}

#[tokio::test]
async fn the_files_of_sqlite_have_no_secret() {
    assert_hidden(async |encryption| {
        let file = SqliteFile::new();
        let store: AnyStore = Arc::new(stores::sqlite(file.pool()).await);
        let mut writer = Writer::new(store, encryption);
        writer.transactions("/sqlite").await;
        writer.workflow("secret-sqlite-step").await;
        writer.paths_of_all_stores().await;
        // The write-ahead log still has the earlier versions of each row.
        writer.into_dump(&read_files(file.options().get_filename().parent().unwrap()))
    })
    .await;
}

#[tokio::test]
async fn a_dump_of_postgres_has_no_secret() {
    assert_hidden(async |encryption| {
        let database = PostgresDatabase::new().await;
        let store: AnyStore = Arc::new(stores::postgres(database.pool(4)).await);
        keep_history(&database).await;
        let mut writer = Writer::new(store, encryption);
        writer.replica = writer.replica.with_pool(database.pool(1));
        writer.transactions("/postgres").await;
        writer.request("/own", "secret-own").await;
        writer.workflow("secret-postgres-step").await;
        writer.paths_of_all_stores().await;
        writer.into_dump(&pg_dump(&database))
    })
    .await;
}

#[tokio::test]
async fn a_store_for_transactions_has_no_secret() {
    assert_hidden(async |encryption| {
        let database = PostgresDatabase::new().await;
        let store = stores::postgres(database.pool(4)).await;
        keep_history(&database).await;
        let main: AnyStore = Arc::new(MemoryStore::new());
        let builder = builder(&main, encryption.clone()).transactions(store.clone());
        let mut writer = Writer::new(Arc::new(store), encryption.clone());
        writer.replica = Replica::build(builder);
        writer.transactions("/postgres").await;

        let without_main = Replica::new(&writer.store, encryption);
        let retry = without_main.send("/postgres", "secret-transaction").await;
        retry.assert_replayed(201);
        writer.into_dump(&pg_dump(&database))
    })
    .await;
}
