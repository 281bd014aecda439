//! One replica of the service, with its own runtime.

use std::{sync::Arc, time::Duration};

use axum::{Extension, Router, extract::State, response::Response, routing::post};
use idempotent_runtime::{
    Caller, IdempotencyLayer, IdempotencyRuntime, OnLostRun, Settings, Steps, idempotent,
};
use idempotent_tests::http::{keyed, send};

use crate::{
    connection::{Connection, Fault},
    handler::{CALL_GRACE_PERIOD, Handler},
    process::Process,
    world::World,
};

const FAULTS: &[Fault] = &[
    Fault::LostCommand,
    Fault::LostReply,
    Fault::LateCommand,
    Fault::LateReply,
];

#[derive(Debug, Clone, Copy)]
enum Protection {
    Attribute,
    Layer,
    LayerWithUnknownOutcomes,
}

/// What all replicas of a history have in common.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Service {
    handler: Handler,
    protection: Protection,
    lease: Duration,
    wait: Duration,
}

impl Service {
    pub(crate) fn random(world: &World) -> Self {
        Self {
            handler: world.choose(&Handler::ALL),
            protection: match world.below(5) {
                0 | 1 => Protection::Attribute,
                2 | 3 => Protection::Layer,
                _ => Protection::LayerWithUnknownOutcomes,
            },
            lease: Duration::from_secs(world.choose(&[5, 30])),
            wait: Duration::from_secs(world.choose(&[0, 0, 5])),
        }
    }
}

#[derive(Clone)]
pub(crate) struct Replica {
    pub(crate) process: Arc<Process>,
    app: Router,
}

impl Replica {
    pub(crate) fn start(world: &Arc<World>, service: Service, number: usize) -> Self {
        let process = Process::new(world, format!("replica {number}"), world.choose(&[0, 2, 6]));
        let settings = Settings::default()
            .lease(service.lease)
            .wait(service.wait)
            // Shorter than the delays of the connection, so that some commands time out.
            .store_timeout(Duration::from_millis(100))
            .call_grace_period(CALL_GRACE_PERIOD);
        let runtime = IdempotencyRuntime::builder(Caller::shared())
            .settings(settings)
            .store(Connection::new(&process, FAULTS));
        let runtime = runtime.build().unwrap();
        let route = match service.protection {
            Protection::Attribute => post(pay_with_attribute).route_layer(Extension(runtime)),
            Protection::Layer => post(pay).route_layer(IdempotencyLayer::new(runtime)),
            Protection::LayerWithUnknownOutcomes => post(pay)
                .route_layer(IdempotencyLayer::new(runtime).on_lost_run(OnLostRun::Unknown)),
        };
        let app = Router::new()
            .route("/pay", route)
            .with_state((service.handler, Arc::clone(&process)));
        Self { process, app }
    }

    pub(crate) async fn request(self, quantity: i64) {
        let Self { process, app } = self;
        process.log(format_args!("gets a request with quantity {quantity}"));
        let request = keyed("/pay", "k", quantity.to_string());
        let reply = process.run(send(&app, request)).await;
        let verb = if reply.is_replay() {
            "replays"
        } else {
            "responds"
        };
        process.log(format_args!("{verb} {} {}", reply.status, reply.problem()));
    }
}

type Shop = State<(Handler, Arc<Process>)>;

async fn pay(State((handler, process)): Shop, steps: Steps, body: String) -> Response {
    handler.run(process, steps, body.parse().unwrap()).await
}

#[idempotent]
async fn pay_with_attribute(shop: Shop, steps: Steps, body: String) -> Response {
    pay(shop, steps, body).await
}
