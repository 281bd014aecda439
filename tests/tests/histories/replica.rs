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
    process::{Actor, Process},
    provider::DAY,
    webhook::wake,
    workflow::{Payment, Program},
    world::World,
};

const FAULTS: &[Fault] = &[
    Fault::LostCommand,
    Fault::LostReply,
    Fault::LateCommand,
    Fault::LateReply,
];

/// The id with which the job starts the workflow.
const JOB_ID: &str = "invoice-1";

/// What all replicas of a history have in common.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Service {
    program: Program,
    /// True if a job starts the workflow. Then there are no requests.
    is_job: bool,
    skip_after: Option<Duration>,
    pub(crate) lease: Duration,
    wait: Duration,
    worker_interval: Duration,
    max_backoff: Duration,
}

impl Service {
    pub(crate) fn random(world: &World) -> Self {
        let limits = [Duration::from_secs(20), Duration::from_mins(10), 2 * DAY];
        Self {
            program: if world.percent(40) {
                let expiry = Duration::from_secs(world.choose(&[20, 600, 7200]));
                world.choose(&[Program::Checkout(expiry), Program::HostedCheckout(expiry)])
            } else {
                world.choose(&Program::WITHOUT_WAITS)
            },
            is_job: world.percent(20),
            skip_after: world.percent(75).then(|| world.choose(&limits)),
            lease: Duration::from_secs(world.choose(&[5, 30])),
            wait: Duration::from_secs(world.choose(&[0, 0, 5])),
            worker_interval: Duration::from_millis(world.choose(&[100, 5000, 60_000])),
            max_backoff: Duration::from_millis(world.choose(&[1, 1, 5000, 60_000])),
        }
    }

    pub(crate) fn has_waits(self) -> bool {
        matches!(
            self.program,
            Program::Checkout(_) | Program::HostedCheckout(_)
        )
    }

    fn payment(self, id: String, quantity: i64, price: i64) -> Payment {
        Payment {
            id,
            program: self.program,
            quantity,
            price,
            skip_after: self.skip_after,
        }
    }
}

#[derive(Clone)]
pub(crate) struct Replica {
    pub(crate) process: Arc<Process>,
    pub(crate) has_worker: bool,
    service: Service,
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
                    .max_backoff(service.max_backoff)
            });
        let runtime = world
            .form
            .builder(Caller::shared())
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
            service,
            runtime,
            app,
        }
    }

    /// Sends a request, or runs the job.
    pub(crate) async fn buy(self, quantity: i64) {
        if self.service.is_job {
            self.run_job(quantity).await;
        } else {
            self.request(quantity).await;
        }
    }

    async fn request(&self, quantity: i64) {
        let Self { process, app, .. } = self;
        process.log(format_args!("gets a request with quantity {quantity}"));
        let request = keyed("/pay", "k", quantity.to_string());
        let reply = process.serve(Actor::Request, send(app, request)).await;
        let verb = if reply.is_replay() {
            "replays"
        } else {
            "responds"
        };
        process.log(format_args!("{verb} {} {}", reply.status, reply.problem()));
    }

    async fn run_job(&self, quantity: i64) {
        let Self { process, .. } = self;
        let world = &process.world;
        let before = world.id_state().await;
        let purchase = world.providers().ledger.current_purchase();
        let id = world.inputs().job_id(purchase, quantity);
        process.log(format_args!("calls `start` with {id}"));
        let payment = self.service.payment(id.clone(), quantity, 5);
        let result = process.run(self.runtime.start(JOB_ID, payment)).await;
        let result = result.map_err(|error| error.kind());
        process.log(format_args!(
            "has started: {result:?} in purchase {purchase}"
        ));
        let after = world.id_state().await;
        if let Err(violation) = world.inputs().check_start(before, after, &id, result) {
            world.log.report(violation);
        }
    }

    pub(crate) async fn receive_webhooks(self) {
        loop {
            self.process.world.webhooks.notified().await;
            wake(&self.process, &self.runtime).await;
        }
    }

    pub(crate) async fn webhook(self) {
        wake(&self.process, &self.runtime).await;
    }

    /// The connection reports a write to any other key.
    pub(crate) async fn forged_webhook(self) {
        let Self { process, .. } = &self;
        let id = process.world.choose(&["invoice-2", "request:00", ""]);
        process.log(format_args!("gets a forged webhook for {id:?}"));
        drop(process.serve(Actor::Webhook, self.runtime.wake(id)).await);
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
    let id = world.inputs().new_id();
    Ok(service.payment(id, body.parse().unwrap(), world.cart.load(Relaxed)))
}
