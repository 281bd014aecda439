//! The source of the generated service. In the templates, `$` stands for the number of a handler.

/// Each handler has JSON types of its own.
const TYPES: &str = "
#[derive(serde::Serialize, serde::Deserialize)]
struct NewOrder$ { item: String, quantity: u32 }

#[derive(serde::Serialize)]
struct Order$ { id: u64, item: String, quantity: u32 }

fn created$(id: u64, new: NewOrder$) -> (StatusCode, Json<Order$>) {
    (StatusCode::CREATED, Json(Order$ { id, item: new.item, quantity: new.quantity }))
}
";

const PLAIN: &str = "
async fn create$(Json(new): Json<NewOrder$>) -> (StatusCode, Json<Order$>) {
    created$(1, new)
}
";

const WITH_USER: &str = "
async fn create$(
    Extension(user): Extension<User>,
    Json(new): Json<NewOrder$>,
) -> (StatusCode, Json<Order$>) {
    created$(user.id, new)
}
";

const WITH_POOL: &str = r#"
async fn create$(
    State(pool): State<PgPool>,
    Json(new): Json<NewOrder$>,
) -> Result<(StatusCode, Json<Order$>), StatusCode> {
    let mut tx = pool.begin().await.map_err(unavailable)?;
    let insert = sqlx::query("INSERT INTO orders DEFAULT VALUES");
    let inserted = insert.execute(&mut *tx).await.map_err(unavailable)?;
    tx.commit().await.map_err(unavailable)?;
    Ok(created$(inserted.rows_affected(), new))
}
"#;

const WITH_TX: &str = r#"
async fn create$(
    mut tx: Tx<Postgres>,
    Json(new): Json<NewOrder$>,
) -> Result<(StatusCode, Json<Order$>), StatusCode> {
    let insert = sqlx::query("INSERT INTO orders DEFAULT VALUES");
    let inserted = insert.execute(&mut *tx).await.map_err(unavailable)?;
    Ok(created$(inserted.rows_affected(), new))
}
"#;

const WITH_WORKFLOW: &str = r#"
async fn create$(Json(new): Json<NewOrder$>) -> NewOrder$ {
    new
}

impl Workflow for NewOrder$ {
    const NAME: &str = "order-$";
    type State = ();
    type Response = (StatusCode, Json<Order$>);

    async fn run(self, _: &(), _: &mut Steps) -> Result<Self::Response, BoxError> {
        Ok(created$(1, self))
    }
}
"#;

const MAIN: &str = r#"
#![allow(unused)]

use axum::{Extension, Json, Router, extract::State, http::StatusCode, routing::post};
use idempotent_runtime::workflow::{Steps, Workflow};
use idempotent_runtime::{BoxError, Caller, IdempotencyRuntime, Tx, idempotent};
use sqlx::{PgPool, Postgres};

#[derive(Clone)]
struct User { id: u64 }

fn unavailable(_: sqlx::Error) -> StatusCode {
    StatusCode::SERVICE_UNAVAILABLE
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let pool = PgPool::connect("postgres://localhost/shop").await?;
    IdempotencyRuntime::builder(Caller::subject()).store(idempotent_runtime::MemoryStore::new())WORKFLOWS.build()?.install()?;
    let app = Router::new()ROUTES.with_state(pool);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:3000").await?;
    Ok(axum::serve(listener, app).await?)
}
"#;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Variant {
    Plain,
    Instrument,
    Bare,
    Workflow,
    PlainWithUser,
    Subject,
    PlainWithPool,
    Transaction,
}

impl Variant {
    /// Each baseline comes before the variants that are compared with it.
    pub(crate) const ALL: [Self; 8] = [
        Self::Plain,
        Self::Instrument,
        Self::Bare,
        Self::Workflow,
        Self::PlainWithUser,
        Self::Subject,
        Self::PlainWithPool,
        Self::Transaction,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::Instrument => "instrument",
            Self::Bare => "bare",
            Self::Workflow => "workflow",
            Self::PlainWithUser => "plain_with_user",
            Self::Subject => "subject",
            Self::PlainWithPool => "plain_with_pool",
            Self::Transaction => "transaction",
        }
    }

    /// The plain handler that does the same work.
    pub(crate) fn baseline(self) -> Option<Self> {
        match self {
            Self::Plain | Self::PlainWithUser | Self::PlainWithPool => None,
            Self::Instrument | Self::Bare | Self::Workflow => Some(Self::Plain),
            Self::Subject => Some(Self::PlainWithUser),
            Self::Transaction => Some(Self::PlainWithPool),
        }
    }

    pub(crate) fn source(self, handlers: usize) -> String {
        let (attribute, handler) = match self {
            Self::Plain => ("", PLAIN),
            Self::Instrument => ("#[tracing::instrument(skip_all)]", PLAIN),
            Self::Bare => ("#[idempotent]", PLAIN),
            Self::Workflow => ("#[idempotent(workflow)]", WITH_WORKFLOW),
            Self::PlainWithUser => ("", WITH_USER),
            Self::Subject => ("#[idempotent(subject = user.id)]", WITH_USER),
            Self::PlainWithPool => ("", WITH_POOL),
            Self::Transaction => ("#[idempotent(transaction)]", WITH_TX),
        };
        let registration = match self {
            Self::Workflow => ".workflow::<NewOrder$>(())",
            _ => "",
        };
        let for_each_handler = |template: &str| -> String {
            let copies = (0..handlers).map(|number| template.replace('$', &number.to_string()));
            copies.collect()
        };
        let routes = for_each_handler(r#".route("/orders/$", post(create$))"#);
        let main = MAIN
            .replace("WORKFLOWS", &for_each_handler(registration))
            .replace("ROUTES", &routes);
        main + &for_each_handler(&format!("{TYPES}{attribute}{handler}"))
    }
}
