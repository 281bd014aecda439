//! Round trips, counted by a proxy between the service and its store.

use std::sync::Arc;

use idempotent_runtime::{PostgresStore, store::Store};
use sqlx::{Executor as _, PgPool};

use super::{
    backend::{proxied_postgres, proxied_redis},
    postgres_server,
    proxy::{Counts, Proxy},
    redis_server,
    service::Service,
    wait_cycle::{self, CHECKOUTS},
};

const REQUESTS: u16 = 500;

pub(crate) async fn report() {
    let redis = redis_server::Server::start();
    let (proxy, store) = proxied_redis(redis.port()).await;
    measure("redis", Service::new(Arc::clone(&store)), &proxy).await;
    measure_waits("redis", &store, &proxy).await;

    let postgres = postgres_server::Server::start();
    let (proxy, store) = proxied_postgres(&postgres.url()).await;
    measure("postgres", Service::new(Arc::clone(&store)), &proxy).await;
    measure_waits("postgres", &store, &proxy).await;
    measure_starts(&postgres.url()).await;
}

/// The superuser can switch roles, and a new role cannot.
async fn measure_starts(url: &str) {
    let admin = PgPool::connect(url).await.expect("a database");
    let roles = "CREATE ROLE service LOGIN; CREATE ROLE tenant;
        GRANT ALL ON idempotency_records TO service";
    admin.execute(roles).await.expect("two roles");
    let superuser = admin.connect_options().as_ref().clone();
    for (name, options, path) in [
        ("one_role", superuser.clone().username("service"), "/starts"),
        ("other_roles", superuser.clone(), "/starts"),
        ("tenant", superuser, "/tenant-starts"),
    ] {
        let proxy = Proxy::start(options.get_port()).await;
        let pool = PgPool::connect_lazy_with(options.port(proxy.port));
        let store = PostgresStore::new(pool, name).await.expect("a store");
        let service = Service::new(store);
        for starts in [0, 1, 10] {
            let path = format!("{path}/{starts}");
            let name = format!("postgres_{name}_transaction_with_{starts}_starts");
            measure_route(&name, &service, &path, &proxy).await;
        }
    }
}

async fn measure(store: &str, service: Service, proxy: &Proxy) {
    for (name, path) in [
        ("no_steps", "/no-steps"),
        ("one_call", "/calls/1"),
        ("two_calls", "/calls/2"),
    ] {
        measure_route(&format!("{store}_{name}"), &service, path, proxy).await;
    }
}

async fn measure_route(name: &str, service: &Service, path: &str, proxy: &Proxy) {
    let requests = usize::from(REQUESTS);
    // The first requests open connections, load scripts and prepare statements.
    for customer in requests..requests + 50 {
        service.send(path, customer).await;
    }
    proxy.take_counts();
    for (suffix, is_replay) in [("", false), ("_replay", true)] {
        for customer in 0..requests {
            let response = service.send(path, customer).await;
            assert_eq!(response.status(), 200);
            assert_eq!(
                response.headers().contains_key("x-idempotent-replay"),
                is_replay
            );
        }
        print(&format!("{name}{suffix}"), &proxy.take_counts(), REQUESTS);
    }
}

async fn measure_waits(name: &str, store: &Arc<dyn Store>, proxy: &Proxy) {
    for (phase, counts) in wait_cycle::measure(store, async || proxy.take_counts()).await {
        print(&format!("{name}_{phase}"), &counts, CHECKOUTS);
    }
}

fn print(name: &str, counts: &Counts, operations: u16) {
    let average = |count| f64::from(count) / f64::from(operations);
    println!("RTT {name} {:.2}", average(counts.round_trips));
    if counts.pings > 0 {
        println!("PINGS {name} {:.2}", average(counts.pings));
    }
}
