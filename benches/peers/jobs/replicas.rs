//! What a second replica adds to the speed of a backlog.

use super::{
    run::{Backlog, JOBS, SLOW_CALL},
    selection::selected,
    variant::Variant,
};

pub(crate) async fn report() {
    for variant in selected(&[Variant::Ours, Variant::RiverTuned], Variant::name) {
        let one = jobs_per_second(variant, 1).await;
        let two = jobs_per_second(variant, 2).await;
        println!(
            "SPEEDUP replicas_2_vs_1/{} {:.2}",
            variant.name(),
            two / one
        );
    }
}

async fn jobs_per_second(variant: Variant, replicas: usize) -> f64 {
    let backlog = Backlog::enqueue(variant, JOBS).await;
    let mut pools = Vec::new();
    for _ in 0..replicas {
        pools.push(backlog.database.connect().await);
    }
    let outcome = backlog.work_off(pools, SLOW_CALL).await;
    outcome.print_speed(&format!("replicas_{replicas}/{}", variant.name()));
    outcome.jobs_per_second()
}
