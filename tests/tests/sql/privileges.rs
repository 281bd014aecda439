//! Who may use the three tables in PostgreSQL: privileges and row-level security.

use idempotent_runtime::{
    PostgresStore,
    messages::{Inbox, Outbox},
    store::Table,
};
use idempotent_tests::{
    database::migration_sql,
    postgres::{PARTITIONS, PostgresDatabase},
};
use sqlx::{PgPool, Postgres};

use super::tables::{
    INBOX, OUTBOX, STORE, TABLES, assert_curable, cure, migrate, rejection, run, start,
};

/// An administrator owns the tables, and a service has the privileges that it needs.
struct Roles {
    admin: PgPool,
    service: PgPool,
    /// The role of the service.
    role: String,
    database: PostgresDatabase,
}

impl Roles {
    async fn new() -> Self {
        let database = PostgresDatabase::new().await;
        let role = database.create_role("LOGIN").await;
        let roles = Self {
            admin: database.pool(1),
            service: PgPool::connect_lazy(&database.url_as(&role)).unwrap(),
            role,
            database,
        };
        roles.grant_new_tables_to(&roles.role).await;
        roles
    }

    async fn migrated() -> Self {
        let roles = Self::new().await;
        migrate(&roles.admin).await;
        roles
    }

    async fn grant_new_tables_to(&self, roles: &str) {
        let grant = format!("GRANT SELECT, INSERT, UPDATE, DELETE ON TABLES TO {roles}");
        self.run(format!("ALTER DEFAULT PRIVILEGES IN SCHEMA public {grant}"))
            .await;
    }

    async fn run(&self, sql: impl Into<String>) {
        run(&self.admin, sql).await;
    }

    async fn assert_curable(&self, table: &str, cause: &str) {
        assert_curable(&self.admin, &self.service, table, cause).await;
    }
}

/// The service gets one warning, until `admin` runs the statement in it. Returns the statement.
async fn revoke_as_advised(admin: &PgPool, service: &PgPool, table: &str) -> String {
    let warnings = start(service, table).await.unwrap();
    assert_eq!(warnings.len(), 1, "{table}: {warnings:?}");
    let revoke = cure(&warnings.concat()).to_owned();
    run(admin, &revoke).await;
    assert_eq!(start(service, table).await.unwrap(), [""; 0]);
    revoke
}

#[tokio::test]
async fn privileges_of_other_roles_are_a_warning_with_the_cure() {
    for options in ["NOLOGIN", "LOGIN"] {
        let roles = Roles::new().await;
        let anonymous = roles.database.create_role(options).await;
        // On some hosts the service is a member of the anonymous role.
        roles
            .run(format!("GRANT {anonymous} TO {}", roles.role))
            .await;
        roles.grant_new_tables_to(&anonymous).await;
        migrate(&roles.admin).await;
        for table in TABLES {
            let revoke = revoke_as_advised(&roles.admin, &roles.service, table).await;
            assert_eq!(
                revoke,
                format!("REVOKE ALL ON public.{table} FROM {anonymous}")
            );
            roles
                .run(format!("GRANT SELECT ON {table} TO PUBLIC"))
                .await;
            let revoke = revoke_as_advised(&roles.admin, &roles.service, table).await;
            assert_eq!(revoke, format!("REVOKE ALL ON public.{table} FROM PUBLIC"));
        }
    }
}

/// A role can read a partition without any privilege on the table.
#[tokio::test]
async fn an_owner_is_warned_of_privileges_on_partitions() {
    let database = PostgresDatabase::partitioned(PARTITIONS[0]).await;
    let (admin, anonymous) = (database.pool(1), database.create_role("").await);
    run(&admin, format!("GRANT SELECT ON second TO {anonymous}")).await;
    let revoke = revoke_as_advised(&admin, &admin, STORE).await;
    assert!(revoke.contains("public.second"), "{revoke}");
}

#[tokio::test]
async fn the_owner_the_group_of_the_service_and_other_services_cause_no_warning() {
    let database = PostgresDatabase::new().await;
    let group = database.create_role("NOLOGIN").await;
    let member = format!("LOGIN IN ROLE {group}");
    let role = database.create_role(&member).await;
    let other = database.create_role("LOGIN").await;
    let admin = database.pool(1);
    let grant = format!("ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT ALL ON TABLES TO {group}");
    run(&admin, grant).await;
    migrate(&admin).await;
    let service = PgPool::connect_lazy(&database.url_as(&role)).unwrap();
    for table in TABLES {
        run(&admin, format!("GRANT ALL ON {table} TO {other}")).await;
        assert_eq!(start(&service, table).await.unwrap(), [""; 0]);
    }
}

#[tokio::test]
async fn each_missing_privilege_is_an_error_with_the_cure() {
    let roles = Roles::migrated().await;
    for table in TABLES {
        for privilege in ["SELECT", "INSERT", "UPDATE", "DELETE"] {
            let revoke = format!("REVOKE {privilege} ON {table} FROM {}", roles.role);
            roles.run(revoke).await;
            let grant = format!("GRANT {privilege} ON");
            roles.assert_curable(table, &grant).await;
        }
        roles.run("REVOKE USAGE ON SCHEMA public FROM PUBLIC").await;
        let revoke = format!("REVOKE USAGE ON SCHEMA public FROM {}", roles.role);
        roles.run(revoke).await;
        roles.assert_curable(table, "USAGE ON SCHEMA").await;
    }
}

#[tokio::test]
async fn a_named_schema_without_usage_is_an_error_with_the_cure() {
    let roles = Roles::new().await;
    let table = Table::new("billing.records").unwrap();
    roles.run("CREATE SCHEMA billing").await;
    let migrated = PostgresStore::migrate_table(&roles.admin, &table).await;
    migrated.unwrap();
    let start = || PostgresStore::with_table(roles.service.clone(), "tests", table.clone());
    // Two privileges are missing: on the schema and on the table.
    let error = format!("{:#}", start().await.unwrap_err());
    for statement in error.split('`').skip(1).step_by(2) {
        roles.run(statement).await;
    }
    start().await.unwrap();
}

/// PostgreSQL skips such a schema, so the table seems to be missing, or another table takes its place.
#[tokio::test]
async fn a_table_in_a_schema_of_the_search_path_without_usage_is_not_replaced() {
    for (schema, entry) in [
        ("app", "App"),
        ("\"My App\"", "\"My App\""),
        ("", "\"$user\""),
    ] {
        let roles = Roles::new().await;
        let role = &roles.role;
        let schema = if schema.is_empty() { role } else { schema };
        roles
            .run(format!(
                "CREATE SCHEMA {schema}; GRANT CREATE ON SCHEMA public TO {role};
                ALTER ROLE {role} SET search_path = {entry}, public;
                BEGIN; SET LOCAL search_path = {schema}; {}; COMMIT",
                migration_sql(PostgresStore::migrations, STORE)
            ))
            .await;
        let error = PostgresStore::migrate(&roles.service).await.unwrap_err();
        assert!(
            format!("{error:#}").contains("GRANT USAGE ON SCHEMA"),
            "{error:#}"
        );
        let second = sqlx::query_scalar("SELECT to_regclass('public.idempotency_records')::text");
        assert_eq!(
            second.fetch_one(&roles.admin).await.ok(),
            Some(None::<String>)
        );

        PostgresStore::migrate(&roles.admin).await.unwrap();
        let error = rejection(&roles.service, STORE).await;
        assert!(error.contains("GRANT USAGE ON SCHEMA"), "{error}");
    }
}

/// Since PostgreSQL 15, this is the default for the schema `public`.
#[tokio::test]
async fn a_role_that_may_not_create_the_table_is_told_so() {
    let roles = Roles::new().await;
    roles
        .run("REVOKE CREATE ON SCHEMA public FROM PUBLIC")
        .await;
    let error = PostgresStore::migrate(&roles.service).await.unwrap_err();
    let cure = "Grant USAGE on the schema, and CREATE";
    assert!(format!("{error:#}").contains(cure), "{error}");
}

#[tokio::test]
async fn a_role_that_only_uses_the_tables_can_call_migrate_if_nothing_is_missing() {
    let roles = Roles::migrated().await;
    roles
        .run("REVOKE CREATE ON SCHEMA public FROM PUBLIC")
        .await;
    migrate(&roles.service).await;
}

/// Tools for migrations often write `bigserial` instead of an identity column.
#[tokio::test]
async fn a_sequence_without_usage_is_an_error_with_the_cure() {
    let roles = Roles::new().await;
    let identity = "bigint GENERATED ALWAYS AS IDENTITY";
    let schema =
        migration_sql(Outbox::<Postgres>::migrations, OUTBOX).replace(identity, "bigserial");
    roles.run(schema).await;
    roles.assert_curable(OUTBOX, "USAGE ON SEQUENCE").await;
}

#[tokio::test]
async fn row_security_that_hides_or_rejects_rows_is_an_error_with_the_cure() {
    let roles = Roles::migrated().await;
    let other = roles.database.create_role("").await;
    let for_other = format!("TO {other} USING (true)");
    let tenant = "USING (current_setting('app.tenant', true) = 'a')";
    for table in TABLES {
        let enable = format!("ALTER TABLE {table} ENABLE ROW LEVEL SECURITY");
        roles.run(enable).await;
        roles.assert_curable(table, "row-level security").await;
        for policy in [
            &for_other,
            tenant,
            "FOR SELECT USING (true)",
            "USING (true) WITH CHECK (false)",
            "WITH CHECK (true)",
        ] {
            let role = &roles.role;
            roles
                .run(format!(
                    "DROP POLICY all_rows_for_{role} ON {table};
                    DROP POLICY IF EXISTS custom ON {table};
                    CREATE POLICY custom ON {table} {policy}"
                ))
                .await;
            roles.assert_curable(table, "row-level security").await;
        }
        let restrict = format!("CREATE POLICY tenant ON {table} AS RESTRICTIVE {tenant}");
        roles.run(restrict).await;
        roles.assert_curable(table, "restrictive").await;
    }
}

#[tokio::test]
async fn row_security_applies_to_an_owner_only_if_it_is_forced() {
    let roles = Roles::new().await;
    Inbox::migrate(&roles.admin).await.unwrap();
    let role = &roles.role;
    let own = format!("ALTER TABLE {INBOX} OWNER TO {role}, ENABLE ROW LEVEL SECURITY");
    roles.run(own).await;
    assert_eq!(start(&roles.service, INBOX).await.unwrap(), [""; 0]);
    let force = format!("ALTER TABLE {INBOX} FORCE ROW LEVEL SECURITY");
    roles.run(force).await;
    let error = rejection(&roles.service, INBOX).await;
    assert!(error.contains("CREATE POLICY"), "{error}");
}

#[tokio::test]
async fn a_server_that_lacks_a_function_of_the_check_is_not_rejected() {
    let roles = Roles::migrated().await;
    roles.run("ALTER FUNCTION row_security_active(oid) RENAME TO hidden; ALTER FUNCTION row_security_active(text) RENAME TO hidden").await;
    let started = start(&roles.service, STORE).await;
    // Other tests use this database later.
    roles.run("ALTER FUNCTION hidden(oid) RENAME TO row_security_active; ALTER FUNCTION hidden(text) RENAME TO row_security_active").await;
    let warnings = started.unwrap().concat();
    assert!(warnings.contains("row_security_active"), "{warnings}");
}

/// A setting that cannot be read is no reason to reject.
#[tokio::test]
async fn a_service_that_may_not_read_the_catalogs_starts() {
    let roles = Roles::migrated().await;
    roles.run("REVOKE SELECT ON pg_roles FROM PUBLIC").await;
    let started = start(&roles.service, STORE).await;
    // Other tests use this database later.
    roles.run("GRANT SELECT ON pg_roles TO PUBLIC").await;
    let warnings = started.unwrap().concat();
    assert!(warnings.contains("pg_roles"), "{warnings}");
}
