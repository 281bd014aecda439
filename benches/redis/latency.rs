//! The latency of one request at a time, compared with a `PING`.

use std::time::Instant;

use super::{
    service::{Replica, fresh_key, is_replay, request},
    stats,
};

/// Requests of each kind for one size.
const REQUESTS: usize = 3_000;
/// Fewer requests for the largest response, to limit the memory of Redis.
const LARGE_REQUESTS: usize = 500;
const WARM_UP: usize = 100;

pub(crate) async fn report(redis: &str) {
    let replica = Replica::start(redis).await;
    for (group, path, requests) in [
        ("latency_200b", "/orders", REQUESTS),
        ("latency_4k", "/exports/4096", REQUESTS),
        ("latency_256k", "/exports/262144", LARGE_REQUESTS),
    ] {
        let replica = replica.clone();
        let redis = redis.to_owned();
        // The driver is a task, as a connection is.
        let driver =
            tokio::task::spawn(async move { drive(&replica, &redis, path, requests).await });
        let times = driver.await.expect("the driver does not panic");
        stats::print_comparison(group, &["ping", "first", "replay"], &times);
    }
}

/// Returns the latencies of pings, first requests and replays, in seconds.
async fn drive(replica: &Replica, redis: &str, path: &str, requests: usize) -> [Vec<f64>; 3] {
    let mut connection = redis::Client::open(redis)
        .expect("a valid URL")
        .get_multiplexed_async_connection()
        .await
        .expect("the server answers");
    let mut pings = Vec::new();
    let mut firsts = Vec::new();
    let mut replays = Vec::new();
    for round in 0..requests + WARM_UP {
        let start = Instant::now();
        redis::cmd("PING")
            .exec_async(&mut connection)
            .await
            .expect("the server answers");
        let ping = start.elapsed();
        let key = fresh_key();
        let mut times = [ping; 2];
        for (time, again) in times.iter_mut().zip([false, true]) {
            let request = request(path, key);
            let start = Instant::now();
            let response = replica.send(request).await;
            *time = start.elapsed();
            assert_eq!(is_replay(&response), again);
        }
        if round >= WARM_UP {
            pings.push(ping.as_secs_f64());
            firsts.push(times[0].as_secs_f64());
            replays.push(times[1].as_secs_f64());
        }
    }
    [pings, firsts, replays]
}
