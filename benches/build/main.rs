//! What one more handler adds to the build of a service: LLVM IR, binary size and CPU time.
//!
//! `benches/README.md` describes the method and the output.
#![expect(
    clippy::cast_precision_loss,
    clippy::expect_used,
    clippy::print_stdout,
    reason = "a benchmark prints, and panics where it cannot measure"
)]

#[path = "../common/args.rs"]
mod args;
mod package;
mod service;

use std::collections::HashMap;

use self::{args::is_selected, package::Package, service::Variant};

/// The service is built with one handler, and with this many more.
const MORE_HANDLERS: usize = 40;

type Measurement = fn(&Package) -> f64;

fn main() {
    let measurements: [(&str, Measurement); 3] = [
        ("ir_lines", Package::ir_lines),
        ("stripped_bytes", Package::stripped_bytes),
        ("cpu_ms", Package::cpu_millis),
    ];
    let package = Package::new();
    for (name, measure) in measurements {
        if is_selected(name) {
            report(name, &package, measure);
        }
    }
}

fn report(name: &str, package: &Package, measure: Measurement) {
    let mut costs = HashMap::new();
    for variant in Variant::ALL {
        let [few, many] = [1, 1 + MORE_HANDLERS].map(|handlers| {
            package.write_source(&variant.source(handlers));
            measure(package)
        });
        let cost = (many - few) / MORE_HANDLERS as f64;
        costs.insert(variant, cost);
        let row = format!("{name}/{}", variant.name());
        println!("COST  {row} {cost:.0}");
        if let Some(baseline) = variant.baseline().and_then(|plain| costs.get(&plain)) {
            println!("RATIO {row} {:.2}", cost / baseline);
        }
    }
}
