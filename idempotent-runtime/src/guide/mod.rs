//! The manual, one page for each topic.
//!
//! | page | answers |
//! |---|---|
//! | [`existing_service`] | Does it fit my stack? What must I check in a service that already runs? |
//! | [`settings`] | What can I set, for all handlers and for one? How are callers identified? |
//! | [`stores`] | Which store do I need, and how do I set it up? |
//! | [`servers`] | Which versions and settings of PostgreSQL, SQLite, Redis, RabbitMQ and NATS work? How do I set up TLS? |
//! | [`capacity`] | What does a request cost the store? How many connections does it need? How far does it scale? |
//! | [`layers`] | Where do authentication, CORS, compression and timeouts belong? |
//! | [`guarantees`] | What is guaranteed? What happens after a crash? |
//! | [`transactions`] | How does a handler write exactly once? |
//! | [`tenants`] | How do handlers change their schema, role or isolation level? How do I name the tables? |
//! | [`sea_orm`] | How do I write with SeaORM in that transaction? Where does it go in a Loco application? |
//! | [`recipes`] | How do I handle webhooks and nightly jobs once? How do I decide an unknown outcome? |
//! | [`workflows`] | How does work finish after an error or a crash, even without the client? |
//! | [`payments`] | How do I wait for a hosted checkout, 3-D Secure or a debit? How does a job charge? |
//! | [`messages`] | How do I publish events, and handle messages once? |
//! | [`admin`] | How does the on-call engineer see and decide stuck payments and events? |
//! | [`diesel`] | How do Diesel queries join the transaction of a handler? |
//! | [`client`] | How does my program retry calls to other services? |
//! | [`errors`] | Why was a request rejected, and what must the client do? |
//! | [`openapi`] | How do the key and the errors get into my OpenAPI document? |
//! | [`metrics`] | What is counted? |
//! | [`traces`] | Which spans are there? How does a trace continue in a consumer? |
//! | [`runbook`] | Which alerts do I need, and what do I do when one fires? |
//! | [`upgrades`] | Which versions of other crates do I need? How do I migrate the tables? What may two releases do side by side? |
//! | [`testing`] | How do I test handlers, and a custom store? |
//! | [`limits`] | What must I take care of myself? |
//! | [`how_it_works`] | What happens inside? |

// In the repository, the links of these pages lead to other files. In rustdoc they must lead to
// modules. So each link is defined again here, above the text of the page, and rustdoc uses the
// first definition.
//
// All pages are always shown. If the examples of a page need a feature, they are tested only with
// this feature.

/// Which stacks fit, and what to check in a service that already runs.
///
/// [callers]: settings#callers
/// [diesel]: diesel
/// [guests]: settings#guests
/// [layers]: layers
/// [messages]: messages
/// [one_call]: recipes#an-effect-that-must-not-repeat
/// [openapi]: openapi
/// [payments]: payments
/// [sea_orm]: self::sea_orm
/// [stores]: stores
/// [tls]: servers#tls
/// [transactions]: transactions
/// [versions]: upgrades#versions-that-must-match
// The examples need `tokio-postgres`, so the package `idempotent-tests` runs them.
#[cfg_attr(not(doctest), doc = include_str!("existing_service.md"))]
pub mod existing_service {}

/// All settings, the options of the layer, and how callers are identified.
///
/// Reference: [`Settings`](crate::Settings), [`RuntimeBuilder`](crate::RuntimeBuilder),
/// [`Caller`](crate::Caller), [`#[idempotent]`](macro@crate::idempotent).
///
/// [attribute]: macro@crate::idempotent#options
/// [caller]: crate::Caller
/// [reference]: crate::Settings
/// [workflow_reference]: crate::WorkflowSettings
/// [errors]: errors
/// [recipes]: recipes
/// [stores]: stores
/// [transactions]: transactions
/// [workflows]: workflows
#[doc = include_str!("settings.md")]
pub mod settings {}

/// Which store to use, and how to set it up.
///
/// Reference: the module [`store`](crate::store).
///
/// [capacity]: capacity
/// [guarantees]: guarantees
/// [testing]: testing
/// [tls]: servers#tls
/// [transactions]: transactions
/// [upgrades]: upgrades#migrations
/// [workflows]: workflows
#[cfg_attr(any(not(doctest), all(feature = "postgres", feature = "redis")), doc = include_str!("stores.md"))]
pub mod stores {}

/// Which versions and settings of the servers work, and what an idle service costs.
#[doc = include_str!("servers.md")]
pub mod servers {}

/// What a request costs a store, and how far each store goes.
#[doc = include_str!("capacity.md")]
pub mod capacity {}

/// Where authentication, CORS, compression and timeouts belong.
///
/// Reference: [`IdempotencyLayer`](crate::IdempotencyLayer).
///
/// [options]: settings#layer-options
/// [decide]: recipes#unknown-outcomes
/// [workflows]: workflows
// The example needs `tower-http`, so the package `idempotent-tests` runs it.
#[cfg_attr(not(doctest), doc = include_str!("layers.md"))]
pub mod layers {}

/// What each store guarantees, and what happens after a crash.
///
/// [limits]: limits
/// [metrics]: metrics
/// [settings]: settings
/// [workflows]: workflows
#[doc = include_str!("guarantees.md")]
pub mod guarantees {}

/// Handlers whose writes commit together with the record of their response.
///
#[cfg_attr(feature = "_sql", doc = "Reference: [`Tx`](crate::Tx).")]
///
/// [attribute]: macro@crate::idempotent#transaction
/// [guarantees]: guarantees
/// [limits]: limits
/// [tenants]: tenants
/// [workflows]: workflows
#[cfg_attr(any(not(doctest), feature = "sqlite"), doc = include_str!("transactions.md"))]
pub mod transactions {}

/// Schemas, roles and isolation levels in PostgreSQL, and the names of the tables.
///
/// [messages]: messages
/// [transactions]: transactions
/// [upgrades]: upgrades#other-table-names
/// [workflows]: workflows
#[cfg_attr(any(not(doctest), all(feature = "messages", feature = "postgres")), doc = include_str!("tenants.md"))]
pub mod tenants {}

/// SeaORM 2 in the transaction of a handler, a step or a consumer, and the set-up for Loco.
///
/// [messages]: messages
/// [workflows]: workflows
/// [stores]: stores
/// [transactions]: transactions
// The example needs the macros of SeaORM, so the package `idempotent-tests` compiles it.
#[cfg_attr(not(doctest), doc = include_str!("sea_orm.md"))]
pub mod sea_orm {}

/// Webhooks, nightly jobs, and unknown outcomes.
///
/// [Stripe]: #a-stripe-webhook
/// [GitHub]: #a-github-webhook
/// [Standard Webhooks]: #standard-webhooks
/// [nightly]: #a-nightly-job-on-several-replicas
/// [acp]: #a-checkout-of-the-agentic-commerce-protocol
/// [messages]: messages
/// [payments]: payments
/// [workflows]: workflows
#[doc = include_str!("recipes.md")]
///
/// ## A Stripe webhook
/// ```rust,ignore
#[doc = include_str!("../../recipes/stripe.rs")]
/// ```
/// All webhook recipes check signatures with this module:
/// ```rust,ignore
#[doc = include_str!("../../recipes/signature.rs")]
/// ```
/// ## A GitHub webhook
/// ```rust,ignore
#[doc = include_str!("../../recipes/github.rs")]
/// ```
/// ## Standard Webhooks
/// ```rust,ignore
#[doc = include_str!("../../recipes/standard_webhooks.rs")]
/// ```
/// ## A nightly job on several replicas
/// ```rust,ignore
#[doc = include_str!("../../recipes/nightly.rs")]
/// ```
/// ## A checkout of the Agentic Commerce Protocol
/// ```rust,ignore
#[doc = include_str!("../../recipes/acp.rs")]
/// ```
pub mod recipes {}

/// Work that the library finishes, with or without the client: charges, shipments and refunds.
///
/// Reference: [`Workflow`](crate::Workflow), [`Steps`](crate::Steps), the module
/// [`operator`](crate::operator).
///
/// [admin]: admin
/// [callers]: settings#callers
/// [errors]: errors
/// [messages]: messages
/// [payments]: payments
/// [runbook]: runbook
/// [stores]: stores
#[cfg_attr(any(not(doctest), all(feature = "sqlite", feature = "testing")), doc = include_str!("workflows.md"))]
pub mod workflows {}

/// One answer for each way to pay: hosted checkouts, 3-D Secure, debits, and charges from a job.
///
/// [checkout]: workflows#a-checkout
/// [meanwhile]: crate::Wait::meanwhile
/// [recipes]: recipes#webhooks
/// [start]: crate::IdempotencyRuntime::start
/// [steps]: workflows#steps
/// [testing]: testing#workflows
/// [wait]: crate::Steps::wait
/// [wake]: crate::IdempotencyRuntime::wake
/// [workflows]: workflows
#[cfg_attr(any(not(doctest), all(feature = "sqlite", feature = "testing")), doc = include_str!("payments.md"))]
pub mod payments {}

/// Events that are published after their commit, and messages that take effect once.
///
#[cfg_attr(
    feature = "messages",
    doc = "Reference: the module [`messages`](crate::messages)."
)]
///
/// [nats-settings]: servers#nats
/// [rabbitmq-settings]: servers#rabbitmq
/// [tls]: servers#tls
#[cfg_attr(any(not(doctest), all(feature = "nats", feature = "rabbitmq", feature = "sqlite")), doc = include_str!("messages.md"))]
pub mod messages {}

/// Pages and a JSON API for operators.
///
#[cfg_attr(
    feature = "admin",
    doc = "Reference: the module [`admin`](crate::admin)."
)]
///
/// [messages]: messages
/// [runbook]: runbook#idempotencyworkerlagging
/// [workflows]: workflows
#[cfg_attr(any(not(doctest), feature = "admin"), doc = include_str!("admin.md"))]
pub mod admin {}

/// Diesel queries in the transaction of a handler.
///
/// [existing_service]: existing_service#the-outbox-with-any-driver
/// [stores]: stores
/// [transactions]: transactions
// The example needs the bridge, so the package `diesel-orders` compiles it.
#[cfg_attr(not(doctest), doc = include_str!("diesel.md"))]
pub mod diesel {}

/// A client for calls to other services. It sends a request again with the same key.
///
#[cfg_attr(
    feature = "client",
    doc = "Reference: the module [`client`](crate::client)."
)]
///
#[cfg_attr(any(not(doctest), feature = "client"), doc = include_str!("client.md"))]
pub mod client {}

/// What a client gets when its request is rejected.
///
/// [settings]: settings#protocols
/// [workflows]: workflows
#[doc = include_str!("errors.md")]
pub mod errors {}

/// The key header and the errors in the documents of utoipa and aide.
///
/// [errors]: errors
/// [settings]: settings
// The examples need utoipa and aide, so the package `idempotent-tests` runs them.
#[cfg_attr(not(doctest), doc = include_str!("openapi.md"))]
pub mod openapi {}

/// The metrics, with their labels.
///
/// [idle]: servers#an-idle-service
/// [runbook]: runbook
/// [decide]: recipes#unknown-outcomes
/// [workflows]: workflows
/// [versions]: upgrades#versions-that-must-match
#[doc = include_str!("metrics.md")]
pub mod metrics {}

/// The spans of requests, workflows and messages, and the set-up for OpenTelemetry.
///
/// [errors]: errors
/// [messages]: messages
/// [workflows]: workflows
/// [versions]: upgrades#versions-that-must-match
// The example needs the SDK of OpenTelemetry, so the package `idempotent-tests` runs it.
#[cfg_attr(not(doctest), doc = include_str!("traces.md"))]
pub mod traces {}

/// Alert rules for Prometheus, and what to do when an alert fires.
///
/// [admin]: admin
/// [decide]: admin#decide-a-payment
/// [messages]: messages
/// [metrics]: metrics
/// [rules]: #the-rules
/// [steer]: admin#steer-a-workflow
/// [workflows]: workflows
/// [stores]: stores
/// [traces]: traces
/// [transactions]: transactions
#[doc = include_str!("runbook.md")]
///
/// ## The rules
/// ```yaml
#[doc = include_str!("../../prometheus/alerts.yml")]
/// ```
pub mod runbook {}

/// The versions that must match yours, the migrations of the tables, and two releases side by side.
///
/// [postgres-0001]: #postgresql-0001_create_storesql
/// [postgres-0002]: #postgresql-0002_create_outboxsql
/// [postgres-0003]: #postgresql-0003_create_inboxsql
/// [sqlite-0001]: #sqlite-0001_create_storesql
/// [sqlite-0002]: #sqlite-0002_create_outboxsql
/// [sqlite-0003]: #sqlite-0003_create_inboxsql
#[cfg_attr(any(not(doctest), all(feature = "messages", all(feature = "messages", feature = "postgres"))), doc = include_str!("upgrades.md"))]
///
/// ## The migration files
/// ### PostgreSQL `0001_create_store.sql`
/// ```sql
#[doc = include_str!("../../migrations/postgres/0001_create_store.sql")]
/// ```
/// ### PostgreSQL `0002_create_outbox.sql`
/// ```sql
#[doc = include_str!("../../migrations/postgres/0002_create_outbox.sql")]
/// ```
/// ### PostgreSQL `0003_create_inbox.sql`
/// ```sql
#[doc = include_str!("../../migrations/postgres/0003_create_inbox.sql")]
/// ```
/// ### SQLite `0001_create_store.sql`
/// ```sql
#[doc = include_str!("../../migrations/sqlite/0001_create_store.sql")]
/// ```
/// ### SQLite `0002_create_outbox.sql`
/// ```sql
#[doc = include_str!("../../migrations/sqlite/0002_create_outbox.sql")]
/// ```
/// ### SQLite `0003_create_inbox.sql`
/// ```sql
#[doc = include_str!("../../migrations/sqlite/0003_create_inbox.sql")]
/// ```
pub mod upgrades {}

/// Tests of handlers, and of a custom store.
///
#[cfg_attr(
    feature = "testing",
    doc = "Reference: the module [`testing`](crate::testing)."
)]
///
/// [workflows]: workflows
#[cfg_attr(any(not(doctest), feature = "testing"), doc = include_str!("testing.md"))]
pub mod testing {}

/// What you must take care of yourself.
///
/// [connections]: capacity#connections
/// [workflows]: workflows
#[doc = include_str!("limits.md")]
pub mod limits {}

/// The lifecycle of a request and of a journal.
#[doc = include_str!("how_it_works.md")]
pub mod how_it_works {}
