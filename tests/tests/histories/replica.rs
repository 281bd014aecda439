//! One replica of the service, with its own runtime.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use axum::{Extension, Router, extract::State, http::StatusCode, routing::post};
use idempotent_runtime::{Caller, IdempotencyRuntime, Settings, idempotent};
use idempotent_tests::http::{keyed, send};

use crate::{
    call::CALL_GRACE_PERIOD,
    connection::{Connection, Fault},
    process::Process,
    provider::DAY,
    workflow::{Payment, Program},
    world::World,
};

const FAULTS: &[Fault] = &[
    Fault::LostCommand,
    Fault::LostReply,
    Fault::LateCommand,
    Fault::LateReply,
];

/// What all replicas of a history have in common.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Service {
    program: Program,
    skip_after: Option<Duration>,
    lease: Duration,
    wait: Duration,
    worker_interval: Duration,
}

impl Service {
    pub(crate) fn random(world: &World) -> Self {
        let limits = [Duration::from_secs(20), Duration::from_mins(10), 2 * DAY];
        Self {
            program: world.choose(&Program::ALL),
            skip_after: world.percent(75).then(|| world.choose(&limits)),
            lease: Duration::from_secs(world.choose(&[5, 30])),
            wait: Duration::from_secs(world.choose(&[0, 0, 5])),
            worker_interval: Duration::from_millis(world.choose(&[100, 5000, 60_000])),
        }
    }
}

#[derive(Clone)]
pub(crate) struct Replica {
    pub(crate) process: Arc<Process>,
    pub(crate) has_worker: bool,
    runtime: IdempotencyRuntime,
    app: Router,
}

impl Replica {
    pub(crate) fn start(world: &Arc<World>, service: Service, number: usize) -> Self {
        let process = Process::new(world, format!("replica {number}"), world.choose(&[0, 2, 6]));
        let has_worker = !world.fault(25);
        process.log(format_args!("starts, worker: {has_worker}"));
        let settings = Settings::default()
            .lease(service.lease)
            .wait(service.wait)
            // Shorter than the delays of the connection, so that some commands time out.
            .store_timeout(Duration::from_millis(100))
            .workflows(|workflows| {
                workflows
                    .call_grace_period(CALL_GRACE_PERIOD)
                    .worker_concurrency(if has_worker { 8 } else { 0 })
                    .worker_interval(service.worker_interval)
                    // No seed controls the jitter of a longer backoff.
                    .max_backoff(Duration::from_millis(1))
            });
        let runtime = IdempotencyRuntime::builder(Caller::shared())
            .settings(settings)
            .store(Connection::new(&process, FAULTS))
            .workflow::<Payment>(Arc::clone(&process));
        let runtime = runtime.build().unwrap();
        let app = Router::new()
            .route("/pay", post(pay).route_layer(Extension(runtime.clone())))
            .with_state((service, Arc::clone(&process)));
        Self {
            process,
            has_worker,
            runtime,
            app,
        }
    }

    pub(crate) async fn request(self, quantity: i64) {
        let Self { process, app, .. } = self;
        process.log(format_args!("gets a request with quantity {quantity}"));
        let request = keyed("/pay", "k", quantity.to_string());
        let reply = process.serve(send(&app, request)).await;
        let verb = if reply.is_replay() {
            "replays"
        } else {
            "responds"
        };
        process.log(format_args!("{verb} {} {}", reply.status, reply.problem()));
    }

    /// Waits for the signal, and then shuts down as in a deploy.
    pub(crate) async fn drain_at_shutdown(self) {
        let Self { process, .. } = &self;
        process.shutdown.notified().await;
        let timeout = Duration::from_millis(process.world.choose(&[10, 60_000]));
        let drain = async {
            process.begin_drain();
            self.runtime.drain(timeout).await
        };
        let place = match process.run(drain).await {
            Ok(()) => "after its drain",
            Err(_) => "during its drain",
        };
        process.crash(place);
    }
}

#[idempotent(workflow)]
async fn pay(
    State((service, process)): State<(Service, Arc<Process>)>,
    body: String,
) -> Result<Payment, StatusCode> {
    let world = &process.world;
    if world.fault(3) {
        return Err(StatusCode::FORBIDDEN);
    }
    Ok(Payment {
        id: world.inputs().new_id(),
        program: service.program,
        quantity: body.parse().unwrap(),
        price: world.cart.load(Relaxed),
        skip_after: service.skip_after,
    })
}
