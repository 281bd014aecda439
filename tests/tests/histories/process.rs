//! A simulated process, which can crash or freeze.

use std::{
    fmt::{self, Display},
    future::poll_fn,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Poll, Waker},
};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::world::World;

tokio::task_local! {
    static ACTOR: Actor;
}

/// Who runs an attempt of a workflow, or sends a command to the store.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Actor {
    Request,
    Worker,
    Webhook,
}

impl Display for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Request => "request",
            Self::Worker => "worker",
            Self::Webhook => "webhook",
        })
    }
}

enum State {
    Running,
    Frozen(Vec<Waker>),
    Dead,
}

pub(crate) struct Process {
    pub(crate) world: Arc<World>,
    name: String,
    /// The chance of a crash or a freeze at each interruption point, in percent.
    interruptions: u64,
    state: Mutex<State>,
    /// Stands for `SIGTERM`.
    pub(crate) shutdown: Notify,
    is_draining: AtomicBool,
}

impl Process {
    pub(crate) fn new(world: &Arc<World>, name: String, interruptions: u64) -> Arc<Self> {
        Arc::new(Self {
            world: Arc::clone(world),
            name,
            interruptions,
            state: Mutex::new(State::Running),
            shutdown: Notify::new(),
            is_draining: AtomicBool::new(false),
        })
    }

    pub(crate) fn log(&self, line: impl Display) {
        self.world.log.write(format_args!("{} {line}", self.name));
    }

    /// Polls `future` only while the process is running. A crash does not drop it, because no
    /// destructor runs after a real crash.
    pub(crate) async fn run<F: Future>(&self, future: F) -> F::Output {
        let mut future = pin!(future);
        poll_fn(|context| {
            match &mut *self.state.lock() {
                State::Running => {}
                State::Frozen(wakers) => {
                    wakers.push(context.waker().clone());
                    return Poll::Pending;
                }
                State::Dead => return Poll::Pending,
            }
            future.as_mut().poll(context)
        })
        .await
    }

    /// Like [`run`](Self::run), for an actor other than the worker.
    pub(crate) async fn serve<F: Future>(&self, actor: Actor, request: F) -> F::Output {
        self.run(ACTOR.scope(actor, request)).await
    }

    pub(crate) fn actor() -> Actor {
        ACTOR.try_with(|actor| *actor).unwrap_or(Actor::Worker)
    }

    /// May crash or freeze here.
    pub(crate) async fn interruption_point(&self, place: &str) {
        if self.is_running() && self.world.fault(self.interruptions) {
            if self.world.percent(40) {
                self.crash(place);
            } else {
                self.freeze(place);
            }
        }
        self.run(async {}).await;
    }

    pub(crate) fn crash(&self, place: &str) {
        self.log(format_args!("crashes {place}"));
        *self.state.lock() = State::Dead;
    }

    pub(crate) fn freeze(&self, place: &str) {
        if self.is_running() {
            self.log(format_args!("freezes {place}"));
            *self.state.lock() = State::Frozen(Vec::new());
        }
    }

    pub(crate) fn thaw(&self) {
        let mut state = self.state.lock();
        if let State::Frozen(wakers) = &mut *state {
            self.log("wakes up");
            wakers.drain(..).for_each(Waker::wake);
            *state = State::Running;
        }
    }

    pub(crate) fn begin_drain(&self) {
        self.log("begins to drain");
        self.is_draining.store(true, Relaxed);
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.is_draining.load(Relaxed)
    }

    pub(crate) fn is_running(&self) -> bool {
        matches!(*self.state.lock(), State::Running)
    }

    pub(crate) fn is_dead(&self) -> bool {
        matches!(*self.state.lock(), State::Dead)
    }
}
