//! The fixture `orders` with `--storm`: it sends duplicates to running services.

use std::{process::Output, thread};

use idempotent_tests::{
    example::{Orders, run},
    free_port,
    redis::RedisServer,
};
use rustix::process::Signal;

/// Returns whether each order was created once, and what the program has printed.
fn storm(args: &[&str]) -> (bool, String) {
    let Output {
        status,
        stdout,
        stderr,
    } = run("orders", &[&["--storm"], args].concat());
    let mut printed = String::from_utf8(stdout).unwrap();
    printed.push_str(&String::from_utf8(stderr).unwrap());
    (status.success(), printed)
}

#[test]
fn duplicates_at_one_service_create_one_order() {
    let service = Orders::start();
    // The second storm uses other keys, so its orders are new.
    for _ in 0..2 {
        let (is_correct, printed) = storm(&[service.url(), "--orders", "30", "--duplicates", "8"]);
        assert!(is_correct, "{printed}");
        for line in [
            "orders sent         30  8 times each",
            "handler runs        30",
            "replays            210",
            "failures             0",
            "orders created      30",
            "Each order was created once, and all its duplicates got the same response.",
        ] {
            assert!(printed.contains(line), "no {line:?} in {printed}");
        }
    }
}

#[test]
fn replicas_without_a_common_store_are_reported() {
    let (one, two) = (Orders::start(), Orders::start());
    let (is_correct, printed) =
        storm(&[one.url(), two.url(), "--orders", "5", "--duplicates", "4"]);
    assert!(!is_correct, "{printed}");
    for line in [
        "handler runs        10",
        "replays             10",
        "orders created      10",
        "some orders were created more than once. Do all copies use the same store",
    ] {
        assert!(printed.contains(line), "no {line:?} in {printed}");
    }
}

#[test]
fn replicas_on_redis_create_each_order_once_when_one_is_killed() {
    let redis = RedisServer::start();
    let args = ["--store", &redis.url(), "--lease", "2s"];
    let (one, two) = (Orders::with(&args), Orders::with(&args));
    let urls = [one.url(), two.url()];
    let (is_correct, printed) = storm(&[&urls[..], &["--orders", "40"]].concat());
    assert!(is_correct, "{printed}");
    for line in [
        "handler runs        40",
        "replays            360",
        "orders created      40",
    ] {
        assert!(printed.contains(line), "no {line:?} in {printed}");
    }

    let (is_correct, printed) = thread::scope(|scope| {
        let storm = scope.spawn(|| storm(&[&urls[..], &["--work-ms", "100"]].concat()));
        // Some orders have been created, but most have not.
        while redis.cli(&["DBSIZE"]).parse::<u32>().unwrap() < 60 {}
        two.signal(Signal::KILL);
        storm.join().unwrap()
    });
    assert!(is_correct, "{printed}");
    for line in [
        "orders sent        200  10 times each",
        "failures             0",
        &format!("{} has stopped", two.url()),
    ] {
        assert!(printed.contains(line), "no {line:?} in {printed}");
    }
}

#[test]
fn a_service_that_is_down_is_explained() {
    let address = format!("127.0.0.1:{}", free_port());
    let (is_correct, printed) = storm(&[&format!("http://{address}")]);
    assert!(!is_correct, "{printed}");
    let advice = format!("start one with `cargo run -p orders -- --listen {address}`");
    assert!(printed.contains(&advice), "{printed}");
}
