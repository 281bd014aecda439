//! One replica of the service, with its handlers and its clients.

use std::{
    fmt::Display,
    panic::{AssertUnwindSafe, resume_unwind},
    sync::Arc,
    time::Duration,
};

use axum::{
    Extension, Router,
    body::Body,
    extract::State,
    http::{self, StatusCode},
    response::{IntoResponse, Response},
    routing::any,
};
use futures_util::FutureExt as _;
use idempotent_runtime::{
    Caller, IdempotencyContext, IdempotencyRuntime, Subject, Verdict, idempotent,
};
use idempotent_tests::{
    http::{Reply, send},
    service::failing_open,
};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    connection::{Connection, REQUEST},
    process::{Process, STORE_GRACE_PERIOD},
    world::{
        Ending, LEASE, MAX_RESPONSE_BYTES, Operation, Payload, REQUEST_HEADER, RETENTION, Request,
        Run, World,
    },
};

#[derive(Clone)]
pub(crate) struct Replica {
    pub(crate) process: Arc<Process>,
    pub(crate) runtime: IdempotencyRuntime,
    world: Arc<World>,
    wait: Duration,
    app: Router,
}

/// What a client sends, and what the handler does if it runs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Plan {
    pub(crate) operation: Operation,
    pub(crate) payload: Payload,
    pub(crate) disconnects_after: Option<Duration>,
    pub(crate) run_time: Duration,
    pub(crate) ending: Ending,
}

impl Replica {
    pub(crate) fn start(world: &Arc<World>, number: usize) -> Self {
        let process = Arc::new(Process::new(number));
        let wait = Duration::from_millis(world.choose(&[0, 300, 2000, 2000]));
        world
            .log
            .write(format_args!("replica {number} starts, wait: {wait:?}"));
        let settings = failing_open()
            .retention(RETENTION)
            .lease(LEASE)
            .wait(wait)
            .store_timeout(Duration::from_millis(100))
            .store_grace_period(STORE_GRACE_PERIOD)
            .max_response_bytes(MAX_RESPONSE_BYTES);
        let connection = Connection {
            world: Arc::clone(world),
            process: Arc::clone(&process),
        };
        let runtime = world
            .form
            .builder(Caller::subject())
            .settings(settings)
            .store(connection)
            .build()
            .unwrap();
        let app = Router::new()
            .route("/open/{id}", any(open))
            .route("/closed/{id}", any(closed))
            .with_state(Arc::clone(world));
        Self {
            process,
            runtime,
            world: Arc::clone(world),
            wait,
            app,
        }
    }

    /// Sends a request, and checks its response. Returns `None` after a disconnect or a panic.
    pub(crate) async fn request(self, plan: Plan) -> Option<Reply> {
        self.process.run(self.serve(plan)).await
    }

    async fn serve(&self, plan: Plan) -> Option<Reply> {
        let world = &self.world;
        let number = self.register(plan);
        let reply = REQUEST.scope(number, send(&self.app, self.http_request(plan)));
        let limit = plan.disconnects_after.unwrap_or(Duration::MAX);
        let reply = timeout(limit, AssertUnwindSafe(reply).catch_unwind()).await;

        let mut facts = world.facts.lock();
        facts.requests[number].closed_at = Some(Instant::now());
        let request = &facts.requests[number];
        match reply {
            Err(_) if request.run.is_some() => {
                log(world, number, "disconnects after its run has begun");
            }
            Err(_) => log(world, number, "disconnects before its run"),
            Ok(Err(_)) if request.ending() == Some(Ending::Panic) => {}
            Ok(Err(_)) => world.log.report("see the panic above"),
            Ok(Ok(reply)) => {
                log(
                    world,
                    number,
                    format_args!("gets {:?} {}", reply.outcome(), reply.problem()),
                );
                if reply.is_replay() && request.run.is_some() {
                    log(world, number, "gets a replay although it has run");
                }
                if let Err(violation) = facts.check_reply(request, &reply, world.form) {
                    world.log.report(violation);
                }
                return Some(reply);
            }
        }
        None
    }

    /// Adds a request to the facts, and returns its number.
    fn register(&self, plan: Plan) -> usize {
        let requests = &mut self.world.facts.lock().requests;
        let number = requests.len();
        let replica = self.process.number;
        log(
            &self.world,
            number,
            format_args!("reaches replica {replica}: {plan:?}"),
        );
        requests.push(Request {
            number,
            operation: plan.operation,
            payload: plan.payload,
            process: Arc::clone(&self.process),
            wait: self.wait,
            sent_at: Instant::now(),
            closed_at: None,
            token: None,
            claimed_at: Vec::new(),
            saw_other_claim: false,
            run: None,
            recorded_at: None,
            is_overtaken: false,
        });
        number
    }

    fn http_request(&self, plan: Plan) -> http::Request<Body> {
        let Plan {
            operation, payload, ..
        } = plan;
        let route = if operation.fails_open {
            "open"
        } else {
            "closed"
        };
        let quote = self.world.choose(&["", "\""]);
        http::Request::builder()
            .method(operation.method)
            .uri(format!("/{route}/{}", payload.target))
            .header("idempotency-key", [quote, operation.key, quote].concat())
            .extension(Subject::new(operation.caller))
            .extension(self.runtime.clone())
            .extension(plan)
            .body(Body::from(payload.body))
            .unwrap()
    }
}

fn log(world: &World, number: usize, line: impl Display) {
    world.log.write(format_args!("request {number} {line}"));
}

#[idempotent]
async fn open(
    State(world): State<Arc<World>>,
    Extension(plan): Extension<Plan>,
    context: IdempotencyContext,
    _body: String,
) -> Response {
    run_handler(&world, plan, &context).await
}

#[idempotent(on_store_failure = "closed")]
async fn closed(
    State(world): State<Arc<World>>,
    Extension(plan): Extension<Plan>,
    context: IdempotencyContext,
    _body: String,
) -> Response {
    run_handler(&world, plan, &context).await
}

async fn run_handler(world: &World, plan: Plan, context: &IdempotencyContext) -> Response {
    let number = REQUEST.get();
    let mut run = Run {
        is_guarded: context.is_guarded(),
        ending: plan.ending,
        status: match plan.ending {
            Ending::Success | Ending::LargeResponse => 201,
            Ending::UnknownOutcome => 504,
            Ending::Failure | Ending::Panic => world.choose(&[303, 400, 502]),
        },
        ended_at: None,
    };
    begin_run(world, number, run);
    let process = Arc::clone(&world.facts.lock().requests[number].process);
    process.run(sleep(plan.run_time)).await;
    run.ended_at = Some(Instant::now());
    world.facts.lock().requests[number].run = Some(run);
    log(world, number, format_args!("ends with {:?}", plan.ending));

    let headers = [
        (REQUEST_HEADER, number.to_string()),
        ("set-cookie", "session=1".to_owned()),
    ];
    let status = StatusCode::from_u16(run.status).unwrap();
    let response = (status, headers, run.body(number)).into_response();
    match plan.ending {
        Ending::Success | Ending::LargeResponse | Ending::Failure => response,
        Ending::UnknownOutcome => (Verdict::OutcomeUnknown, response).into_response(),
        // Unlike `panic!`, this prints nothing.
        Ending::Panic => resume_unwind(Box::new("the handler panics")),
    }
}

fn begin_run(world: &World, number: usize, run: Run) {
    let mut facts = world.facts.lock();
    let request = &facts.requests[number];
    let note = if request.saw_other_claim {
        " after it has waited"
    } else {
        ""
    };
    log(
        world,
        number,
        format_args!("runs{note}, guarded: {}", run.is_guarded),
    );
    match facts.check_run(request, run.is_guarded) {
        Ok(None) => {}
        Ok(Some(reason)) => log(world, number, format_args!("runs again: {reason}")),
        Err(violation) => world.log.report(violation),
    }
    facts.requests[number].run = Some(run);
}
