//! Round trips, counted by a proxy between the service and its store.

use super::{
    backend::{proxied_postgres, proxied_redis},
    postgres_server,
    proxy::Proxy,
    redis_server,
    service::Service,
};

const REQUESTS: u16 = 500;

pub(crate) async fn report() {
    let redis = redis_server::Server::start();
    let (proxy, store) = proxied_redis(&redis).await;
    measure("redis", Service::new(store), &proxy).await;

    let postgres = postgres_server::Server::start();
    let (proxy, store) = proxied_postgres(&postgres).await;
    measure("postgres", Service::new(store), &proxy).await;
}

async fn measure(store: &str, service: Service, proxy: &Proxy) {
    let requests = usize::from(REQUESTS);
    let per_request = |count| f64::from(count) / f64::from(REQUESTS);
    for (name, path) in [
        ("no_steps", "/no-steps"),
        ("one_call", "/calls/1"),
        ("two_calls", "/calls/2"),
    ] {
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
            let counts = proxy.take_counts();
            println!(
                "RTT {store}_{name}{suffix} {:.2}",
                per_request(counts.round_trips)
            );
            if counts.pings > 0 {
                println!(
                    "PINGS {store}_{name}{suffix} {:.2}",
                    per_request(counts.pings)
                );
            }
        }
    }
}
