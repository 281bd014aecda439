//! Counts the allocations of a request in each variant of `peers`.
//!
//! An argument such as `replay/ours_memory` selects one measurement, for a profiler.
#![expect(
    clippy::expect_used,
    clippy::print_stdout,
    reason = "a benchmark prints, and panics where it cannot measure"
)]

mod load;
#[expect(dead_code, reason = "only the times are compared by store")]
mod variant;
mod floor;
mod service;
#[expect(dead_code, reason = "this benchmark has no outage")]
#[path = "../common/redis_server.rs"]
mod redis_server;

use axum::extract::Request;
use tokio::runtime::{Builder, Runtime};

use self::{
    load::{GROUPS, Key, build, check, send},
    redis_server::Server,
    variant::Variant,
};

const CHUNKS: usize = 32;

fn main() {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    if arguments
        .iter()
        .any(|arg| arg == "--test" || arg == "--list")
    {
        return;
    }
    let filter = arguments.iter().find(|arg| !arg.starts_with('-'));
    let server = Server::start();
    // Allocations are counted for each thread, so all tasks must run on this one.
    let tokio = Builder::new_current_thread().enable_all().build();
    let tokio = tokio.expect("a runtime");
    let variants = tokio.block_on(variant::all(&server.url()));
    for variant in &variants {
        for (group, key) in GROUPS {
            let name = format!("{group}/{}", variant.name);
            if filter.is_some_and(|filter| name != *filter) {
                continue;
            }
            if key == Key::Known {
                tokio.block_on(check(variant));
            }
            // The first requests warm up.
            tokio.block_on(send(variant.app.clone(), build(variant, key)));
            let requests = (0..CHUNKS).flat_map(|_| build(variant, key)).collect();
            let count = allocations_per_request(&tokio, variant, requests);
            println!("ALLOCATIONS {name} {count:.1}");
        }
    }
}

/// This is not inlined, so that `--toggle-collect` of Callgrind can name it.
#[inline(never)]
fn allocations_per_request(tokio: &Runtime, variant: &Variant, requests: Vec<Request>) -> f64 {
    let (app, count) = (variant.app.clone(), requests.len());
    let allocations = allocation_counter::measure(|| tokio.block_on(send(app, requests)));
    allocations.count_total as f64 / count as f64
}
