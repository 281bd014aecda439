//! The latency while Redis is unreachable, and the time to recover.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::{
    proxy::Proxy,
    redis_server::Server,
    service::{Replica, fresh_key, is_replay, request},
    stats::percentile,
};

const OUTAGES: usize = 3;
/// Long enough for the backoff between probes to reach its maximum.
const OUTAGE: Duration = Duration::from_secs(2);
/// Clients that send a request each millisecond.
const CLIENTS: usize = 4;
/// The benchmark fails if a replica takes longer to recover.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn report() {
    let mut server = Server::start();
    let proxy = Proxy::start(server.port()).await;
    let replica = Replica::start(&server.url()).await;
    let behind = Replica::start(&proxy.url()).await;
    let mut dead = Vec::new();
    let mut hung = 0.0_f64;
    let mut recoveries = [0.0_f64; 3];
    for _ in 0..OUTAGES {
        server.kill();
        replica.send(request("/orders", fresh_key())).await;
        dead.extend(traffic(&replica, OUTAGE).await);
        server.restart();
        recoveries[0] = recoveries[0].max(recovered(&replica).await);
        // The replica behind the proxy had the same outage.
        recovered(&behind).await;

        server.freeze();
        // The first request waits for the grace period, and opens the circuit.
        replica.send(request("/orders", fresh_key())).await;
        let times = traffic(&replica, OUTAGE).await;
        hung = times.into_iter().fold(hung, f64::max);
        server.thaw();
        recoveries[1] = recoveries[1].max(recovered(&replica).await);
        recovered(&behind).await;

        proxy.start_dropping();
        traffic(&behind, OUTAGE).await;
        proxy.stop_dropping();
        recoveries[2] = recoveries[2].max(recovered(&behind).await);
    }
    println!("MS outage_dead_p99 {:.3}", percentile(&dead, 99));
    println!("MS outage_hung_max {hung:.1}");
    for (name, millis) in ["dead", "hung", "blackhole"].iter().zip(recoveries) {
        println!("MS recovery_{name} {millis:.0}");
    }
}

/// Sends requests with new keys for this time, and returns their latencies in milliseconds.
async fn traffic(replica: &Replica, lasts: Duration) -> Vec<f64> {
    let clients: Vec<_> = (0..CLIENTS)
        .map(|_| {
            let replica = replica.clone();
            tokio::task::spawn(async move {
                let mut times = Vec::new();
                let began = Instant::now();
                while began.elapsed() < lasts {
                    let request = request("/orders", fresh_key());
                    let start = Instant::now();
                    replica.send(request).await;
                    times.push(start.elapsed().as_secs_f64() * 1e3);
                    sleep(Duration::from_millis(1)).await;
                }
                times
            })
        })
        .collect();
    let mut times = Vec::new();
    for client in clients {
        times.extend(client.await.expect("the driver does not panic"));
    }
    assert!(!replica.runtime.health().await.is_guarded(), "no outage");
    times
}

/// Returns the milliseconds until the replica is healthy, and checks that it replays again.
async fn recovered(replica: &Replica) -> f64 {
    let began = Instant::now();
    while !replica.runtime.health().await.is_guarded() {
        assert!(began.elapsed() < RECOVERY_TIMEOUT, "not guarded again");
        sleep(Duration::from_millis(1)).await;
    }
    let millis = began.elapsed().as_secs_f64() * 1e3;
    let key = fresh_key();
    for again in [false, true] {
        let response = replica.send(request("/orders", key)).await;
        assert_eq!(is_replay(&response), again);
    }
    // The runtime now writes the records of requests that ran during the outage.
    while replica.runtime.health().await.pending_writes > 0 {
        assert!(
            began.elapsed() < RECOVERY_TIMEOUT,
            "writes are still pending"
        );
        sleep(Duration::from_millis(1)).await;
    }
    millis
}
