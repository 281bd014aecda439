// The links of the pages lead to files, for GitHub. In rustdoc they must lead to items. So
// `rustdoc_links.txt` defines each label again, above each page, and rustdoc uses the first
// definition.
//
// All pages are always shown. If the examples of a page need a feature, they are tested only with
// this feature. The pages with `not(doctest)` alone need more dependencies, so the package
// `idempotent-tests` tests them.

#![doc = include_str!("rustdoc_links.txt")]
#![doc = include_str!("README.md")]
#![cfg_attr(
    not(all(
        feature = "client",
        feature = "encryption",
        feature = "nats",
        feature = "rabbitmq",
        feature = "redis",
        feature = "_sea-orm",
        feature = "testing"
    )),
    allow(
        rustdoc::broken_intra_doc_links,
        reason = "the pages link to the items of all features"
    )
)]

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("production.md")]
pub mod production {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("existing_service.md")]
pub mod existing_service {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("before_production.md")]
pub mod before_production {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("shutdown.md")]
pub mod shutdown {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("every_route.md")]
pub mod every_route {}

#[doc = include_str!("rustdoc_links.txt")]
#[cfg_attr(any(not(doctest), all(feature = "postgres", feature = "redis")), doc = include_str!("stores.md"))]
pub mod stores {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("guarantees.md")]
pub mod guarantees {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("errors.md")]
pub mod errors {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("clients.md")]
pub mod clients {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("web_module.md")]
pub mod web_module {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("callers.md")]
pub mod callers {}

#[doc = include_str!("rustdoc_links.txt")]
#[cfg_attr(any(not(doctest), feature = "postgres"), doc = include_str!("transactions.md"))]
pub mod transactions {}

#[doc = include_str!("rustdoc_links.txt")]
#[cfg_attr(not(doctest), doc = include_str!("own_transaction.md"))]
pub mod own_transaction {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("receipts.md")]
pub mod receipts {}

#[doc = include_str!("rustdoc_links.txt")]
#[cfg_attr(not(doctest), doc = include_str!("workflows.md"))]
pub mod workflows {}

#[doc = include_str!("rustdoc_links.txt")]
#[cfg_attr(not(doctest), doc = include_str!("workflow_reference.md"))]
pub mod workflow_reference {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("workflow_guarantees.md")]
pub mod workflow_guarantees {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("payments.md")]
pub mod payments {}

#[doc = include_str!("rustdoc_links.txt")]
#[cfg_attr(not(doctest), doc = include_str!("background.md"))]
pub mod background {}

#[doc = include_str!("rustdoc_links.txt")]
#[cfg_attr(any(not(doctest), all(feature = "messages", feature = "sqlite")), doc = include_str!("messages.md"))]
pub mod messages {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("webhooks.md")]
pub mod webhooks {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("streaming.md")]
pub mod streaming {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("rpc.md")]
pub mod rpc {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("testing.md")]
pub mod testing {}

#[doc = include_str!("rustdoc_links.txt")]
#[cfg_attr(not(doctest), doc = include_str!("layers.md"))]
pub mod layers {}

#[doc = include_str!("rustdoc_links.txt")]
#[cfg_attr(not(doctest), doc = include_str!("sea_orm.md"))]
pub mod sea_orm {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("tenants.md")]
pub mod tenants {}

#[doc = include_str!("rustdoc_links.txt")]
#[cfg_attr(not(doctest), doc = include_str!("openapi.md"))]
pub mod openapi {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("servers.md")]
pub mod servers {}

#[doc = include_str!("rustdoc_links.txt")]
#[cfg_attr(any(not(doctest), all(feature = "encryption", feature = "postgres")), doc = include_str!("encryption.md"))]
pub mod encryption {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("capacity.md")]
pub mod capacity {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("metrics.md")]
pub mod metrics {}

#[doc = include_str!("rustdoc_links.txt")]
#[cfg_attr(not(doctest), doc = include_str!("traces.md"))]
pub mod traces {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("runbook.md")]
///
/// ## The rules
/// ```yaml
#[doc = include_str!("../../prometheus/alerts.yml")]
/// ```
pub mod runbook {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("admin.md")]
pub mod admin {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("maintenance.md")]
pub mod maintenance {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("upgrades.md")]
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

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("glossary.md")]
pub mod glossary {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("alternatives.md")]
pub mod alternatives {}

#[doc = include_str!("rustdoc_links.txt")]
#[doc = include_str!("how_it_works.md")]
pub mod how_it_works {}
