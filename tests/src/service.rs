//! Replicas of a service that share a store. A test decides how long each run takes, how it ends,
//! and when a replica loses its connection to the store.

use std::{any::Any, collections::VecDeque, sync::Arc, time::Duration};

use axum::{
    Extension, Router,
    extract::State,
    http::{HeaderName, StatusCode, header},
    routing::post,
};
use idempotent_runtime::{
    Caller, IdempotencyContext, IdempotencyRuntime, MemoryStore, OnStoreFailure, Settings,
    idempotent,
    store::Store,
    testing::{FaultyStore, LeasedStore},
};
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    task::JoinHandle,
    time::{Instant, sleep},
};

use crate::{
    http::{Reply, Runs, keyed, send, until},
    stored_form::StoredForm,
};

/// The lease of each request, unless a test chooses another one. Claims are renewed every second.
pub const LEASE: Duration = Duration::from_secs(3);

/// The default settings, except that handlers fail open while the store is down.
#[must_use]
pub fn failing_open() -> Settings {
    Settings::default().on_store_failure(OnStoreFailure::Open)
}

/// A service, and how often its handlers have run on all replicas.
#[derive(Clone)]
#[expect(
    missing_debug_implementations,
    reason = "a store need not implement `Debug`"
)]
pub struct Service {
    /// The settings of [`replica`](Self::replica).
    pub settings: Settings,
    /// Replaces this setting in each new replica. It is `Open` unless the store is a SQL database,
    /// because only a handler that fails open shows whether the store counts as down.
    pub on_store_failure: Option<OnStoreFailure>,
    /// All runs.
    pub runs: Runs,
    /// The runs that ended with a success.
    pub effects: Runs,
    /// Whether the replicas have an encryption key.
    pub form: StoredForm,
    pub(crate) has_paused_clock: bool,
    stores: Vec<Arc<dyn Store>>,
    replicas: Runs,
}

/// One replica.
#[derive(Clone)]
#[expect(
    missing_debug_implementations,
    reason = "a store need not implement `Debug`"
)]
pub struct Replica {
    /// The replica's connection to the store. A [`MemoryStore`] is used without one.
    pub link: FaultyStore<dyn Store>,
    /// The runtime of the replica.
    pub runtime: IdempotencyRuntime,
    /// The routes `/open` and `/closed`, which fail open and closed while the store is down, and
    /// `/`, for which the settings decide.
    pub app: Router,
    work: Work,
}

/// How long one run of a handler takes, and how it ends.
#[derive(Debug, Clone, Copy)]
#[must_use]
pub struct Run {
    delay: Duration,
    awaited_runs: usize,
    waits_at_gate: bool,
    status: u16,
    panics: bool,
}

impl Default for Run {
    fn default() -> Self {
        Self::new()
    }
}

impl Run {
    /// A run that responds with 201 at once.
    pub fn new() -> Self {
        Self {
            delay: Duration::ZERO,
            awaited_runs: 0,
            waits_at_gate: false,
            status: 201,
            panics: false,
        }
    }

    /// The handler first sleeps for this number of milliseconds.
    pub fn delay_ms(mut self, millis: u64) -> Self {
        self.delay = Duration::from_millis(millis);
        self
    }

    /// The handler ends only after this many runs have begun, on all replicas together.
    pub fn until_runs(mut self, runs: usize) -> Self {
        self.awaited_runs = runs;
        self
    }

    /// The handler ends only after the test has called [`Replica::open_gate`].
    pub fn waits_at_gate(mut self) -> Self {
        self.waits_at_gate = true;
        self
    }

    /// The handler responds with this status.
    pub fn status(mut self, status: u16) -> Self {
        self.status = status;
        self
    }

    /// The handler panics instead of responding.
    pub fn panics(mut self) -> Self {
        self.panics = true;
        self
    }
}

#[derive(Clone)]
struct Work {
    service: Service,
    plans: Arc<Mutex<VecDeque<Run>>>,
    other_runs: Arc<Mutex<Run>>,
    gate: Arc<Notify>,
    leases_lost: Arc<Mutex<Vec<bool>>>,
    guarded: Arc<Mutex<Vec<bool>>>,
}

type Response = (StatusCode, [(HeaderName, &'static str); 1], String);

impl Work {
    async fn run(&self, context: &IdempotencyContext) -> Response {
        let run = self.service.runs.add();
        let plan = self.plans.lock().pop_front();
        let plan = plan.unwrap_or_else(|| *self.other_runs.lock());
        sleep(plan.delay).await;
        until(|| self.service.runs.count() >= plan.awaited_runs).await;
        if plan.waits_at_gate {
            self.gate.notified().await;
        }
        assert!(!plan.panics, "the test has planned this panic");
        let status = StatusCode::from_u16(plan.status).expect("a status has three digits");
        if status.is_success() {
            let _ = self.service.effects.add();
        }
        self.leases_lost.lock().push(context.lease_lost());
        self.guarded.lock().push(context.is_guarded());
        (
            status,
            [(header::LOCATION, "/orders/1")],
            format!("run {run}"),
        )
    }
}

#[idempotent]
async fn plain(State(work): State<Work>, context: IdempotencyContext, _body: String) -> Response {
    work.run(&context).await
}

#[idempotent(on_store_failure = "open")]
async fn open(State(work): State<Work>, context: IdempotencyContext, _body: String) -> Response {
    work.run(&context).await
}

#[idempotent(on_store_failure = "closed")]
async fn closed(State(work): State<Work>, context: IdempotencyContext, _body: String) -> Response {
    work.run(&context).await
}

impl Default for Service {
    /// A service on a new [`LeasedStore`], with a `store_timeout` of 100 ms.
    fn default() -> Self {
        let mut service = Self::on([LeasedStore::new()]);
        service.settings = service.settings.store_timeout(Duration::from_millis(100));
        service
    }
}

impl Service {
    /// A service on one store. Its replicas use these values in turn, so each can have connections
    /// of its own.
    pub fn on<S: Store>(stores: impl IntoIterator<Item = S>) -> Self {
        let stores: Vec<_> = stores
            .into_iter()
            .map(|store| Arc::new(store) as Arc<dyn Store>)
            .collect();
        let mut journals = stores.iter().filter_map(Store::journals);
        let is_sql = journals.any(|journals| journals.sql_store().is_some());
        Self {
            on_store_failure: (!is_sql).then_some(OnStoreFailure::Open),
            settings: Settings::default().lease(LEASE),
            runs: Runs::default(),
            effects: Runs::default(),
            form: StoredForm::Plaintext,
            has_paused_clock: false,
            stores,
            replicas: Runs::default(),
        }
    }

    /// No lease expires during the test, and duplicates wait for a minute. So a slow machine changes no
    /// response, and a key that is not released stays taken.
    #[must_use]
    pub fn with_long_lease(mut self) -> Self {
        self.settings = self
            .settings
            .lease(Duration::from_hours(1))
            .wait(Duration::from_mins(1));
        self
    }

    /// Chooses whether new replicas have an encryption key.
    #[must_use]
    pub fn with_form(self, form: StoredForm) -> Self {
        Self { form, ..self }
    }

    /// Checks a time limit, but only on the stores that [`stores!`](crate::stores) runs on paused time.
    ///
    /// # Panics
    ///
    /// The clock is paused, and `limit` has passed since `start`.
    #[track_caller]
    pub fn assert_within_if_paused(&self, start: Instant, limit: Duration) {
        let elapsed = start.elapsed();
        assert!(!self.has_paused_clock || elapsed < limit, "{elapsed:?}");
    }

    /// The store for a new replica.
    #[must_use]
    pub fn next_store(&self) -> Arc<dyn Store> {
        let number = self.replicas.add() - 1;
        Arc::clone(&self.stores[number % self.stores.len()])
    }

    /// A new replica with the settings of the service.
    #[must_use]
    pub fn replica(&self) -> Replica {
        self.replica_with(self.settings.clone())
    }

    /// A new replica with these settings.
    ///
    /// # Panics
    ///
    /// The settings are out of bounds.
    #[must_use]
    pub fn replica_with(&self, mut settings: Settings) -> Replica {
        if let Some(choice) = self.on_store_failure {
            settings = settings.on_store_failure(choice);
        }
        let store = self.next_store();
        let builder = self.form.builder(Caller::shared()).settings(settings);
        let any: &dyn Any = &*store;
        let memory = any.downcast_ref::<MemoryStore>().cloned();
        let link = FaultyStore::from(store).yielding();
        let builder = match memory {
            Some(memory) => builder.store(memory),
            None => builder.store(link.clone()),
        };
        let runtime = builder
            .build()
            .expect("the settings are within their bounds");
        let work = Work {
            service: self.clone(),
            plans: Arc::default(),
            other_runs: Arc::default(),
            gate: Arc::default(),
            leases_lost: Arc::default(),
            guarded: Arc::default(),
        };
        let app = Router::new()
            .route("/", post(plain))
            .route("/open", post(open))
            .route("/closed", post(closed))
            .with_state(work.clone())
            .layer(Extension(runtime.clone()));
        Replica {
            link,
            runtime,
            app,
            work,
        }
    }
}

impl Replica {
    /// Plans the next run of this replica. Further calls plan the runs after it.
    #[must_use]
    pub fn next_run(self, run: Run) -> Self {
        self.work.plans.lock().push_back(run);
        self
    }

    /// Plans all other runs of this replica. Without this call they succeed at once.
    #[must_use]
    pub fn other_runs(self, run: Run) -> Self {
        *self.work.other_runs.lock() = run;
        self
    }

    /// Lets one run pass that [waits at the gate](Run::waits_at_gate), now or later.
    pub fn open_gate(&self) {
        self.work.gate.notify_one();
    }

    /// For each run that has ended, whether its lease was lost.
    #[must_use]
    pub fn leases_lost(&self) -> Vec<bool> {
        self.work.leases_lost.lock().clone()
    }

    /// For each run that has ended, whether the store guarded it.
    #[must_use]
    pub fn guarded(&self) -> Vec<bool> {
        self.work.guarded.lock().clone()
    }

    /// Sends a request with the key `k` in a task of its own.
    #[must_use]
    pub fn spawn(&self, path: &str, body: &'static str) -> JoinHandle<Reply> {
        self.spawn_with(path, "k", body)
    }

    /// Sends a request with this key in a task of its own.
    #[must_use]
    pub fn spawn_with(&self, path: &str, key: &str, body: &'static str) -> JoinHandle<Reply> {
        let (app, request) = (self.app.clone(), keyed(path, key, body));
        tokio::spawn(async move { send(&app, request).await })
    }

    /// Sends a request with the key `k`, and returns the response.
    pub async fn send(&self, path: &str, body: &'static str) -> Reply {
        send(&self.app, keyed(path, "k", body)).await
    }
}
