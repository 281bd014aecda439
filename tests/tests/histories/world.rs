//! What all actors of a history share.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicI64, Ordering::Relaxed},
    },
    time::{Duration, UNIX_EPOCH},
};

use idempotent_runtime::{
    store::{
        Entry, StorageKey, Store as _,
        unstable::{JournalEntry, ListPosition},
    },
    testing::LeasedStore,
};
use idempotent_tests::{history::Log, random::Random, stored_form::StoredForm};
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::Notify,
    time::{Instant, advance},
};

use crate::{
    input::{IdState, Inputs},
    ledger::WEEK,
    provider::Providers,
    wait::{WakeUps, contains},
};

pub(crate) struct World {
    pub(crate) log: Arc<Log>,
    pub(crate) store: LeasedStore,
    pub(crate) form: StoredForm,
    /// Known after the first command to the store.
    pub(crate) id: OnceLock<StorageKey>,
    /// What `steps.id()` returns. Known after the first attempt has begun.
    pub(crate) workflow_id: OnceLock<String>,
    /// Each notification sends a webhook to the next replica, which may be dead.
    pub(crate) webhooks: Notify,
    /// The price of the cart, which the client changes between its requests.
    pub(crate) cart: AtomicI64,
    /// True while the operator removes the record.
    pub(crate) is_forgetting: AtomicBool,
    /// The last list of due journals that was not empty.
    pub(crate) old_list: Mutex<Vec<ListPosition>>,
    /// The chance that the workflow panics before a call, in percent.
    pub(crate) panic_percent: u64,
    has_faults: AtomicBool,
    has_record: AtomicBool,
    inputs: Mutex<Inputs>,
    wake_ups: Mutex<WakeUps>,
    providers: Mutex<Providers>,
    random: Mutex<Random>,
}

impl World {
    pub(crate) async fn new(seed: u64, form: StoredForm) -> Arc<Self> {
        let mut random = Random::new(seed);
        let store = store_at_start_of_week().await;
        advance(Duration::from_secs(random.between(0, WEEK.as_secs()))).await;
        let log = Arc::new(Log::default());
        Arc::new(Self {
            providers: Mutex::new(Providers::new(random.fork(), Arc::clone(&log))),
            log,
            store,
            form,
            id: OnceLock::new(),
            workflow_id: OnceLock::new(),
            webhooks: Notify::new(),
            cart: AtomicI64::new(5),
            is_forgetting: AtomicBool::new(false),
            old_list: Mutex::default(),
            panic_percent: if random.percent(10) { 90 } else { 1 },
            has_faults: AtomicBool::new(true),
            has_record: AtomicBool::new(false),
            inputs: Mutex::default(),
            wake_ups: Mutex::default(),
            random: Mutex::new(random),
        })
    }

    pub(crate) fn providers(&self) -> MutexGuard<'_, Providers> {
        let mut providers = self.providers.lock();
        providers.receive_late_calls();
        providers
    }

    pub(crate) fn inputs(&self) -> MutexGuard<'_, Inputs> {
        self.inputs.lock()
    }

    pub(crate) fn wake_ups(&self) -> MutexGuard<'_, WakeUps> {
        self.wake_ups.lock()
    }

    pub(crate) fn is_waiting(&self) -> bool {
        let mut inputs = self.inputs();
        inputs.open().is_some_and(|input| input.waits.is_waiting())
    }

    pub(crate) async fn id_state(&self) -> IdState {
        self.watch_entry().await;
        self.inputs().id_state(self.has_record.load(Relaxed))
    }

    async fn entry(&self, id: &StorageKey) -> Option<Entry> {
        let entry = self.store.get(id).await.unwrap()?;
        Some(self.form.read(entry))
    }

    pub(crate) async fn is_in_doubt(&self) -> bool {
        let entry = self.entry(self.id.get().unwrap()).await;
        // The state of a journal that keeps crashing does not say this.
        let end = r#""state":"in_doubt"}]"#;
        matches!(entry, Some(Entry::Journal(journal)) if contains(&journal, end))
    }

    /// Call this before and after each write. Returns the open journal.
    pub(crate) async fn watch_entry(&self) -> Option<Box<JournalEntry>> {
        let entry = self.entry(self.id.get()?).await;
        let has_record = matches!(entry, Some(Entry::Record { .. }));
        self.watch_record(has_record);
        let journal = match entry {
            Some(Entry::Record { .. }) => {
                self.inputs().close();
                return None;
            }
            Some(Entry::Journal(journal)) if journal.state.is_open() => Some(journal),
            _ => None,
        };
        if let Err(violation) = self.watch_journal(journal.as_deref()) {
            self.log.report(violation);
        }
        journal
    }

    fn watch_journal(&self, journal: Option<&JournalEntry>) -> Result<(), &'static str> {
        let mut inputs = self.inputs();
        inputs.watch(journal)?;
        let (Some(journal), Some(input)) = (journal, inputs.open()) else {
            return Ok(());
        };
        input.waits.watch(journal);
        self.wake_ups().watch(journal)
    }

    /// Begins the next purchase if the record is gone.
    fn watch_record(&self, has_record: bool) {
        if !self.has_record.swap(has_record, Relaxed) || has_record {
            return;
        }
        let ledger = &mut self.providers().ledger;
        if self.is_forgetting.load(Relaxed) {
            self.log.write("the record is forgotten");
            ledger.begin_purchase();
        } else if ledger.may_expire() {
            self.log.write("the record has expired");
            ledger.begin_purchase();
        } else {
            self.log.write("the record is gone too early");
        }
    }

    pub(crate) fn end_faults(&self) {
        self.log.write("the faults end");
        self.has_faults.store(false, Relaxed);
        self.providers().error_percent = 0;
    }

    /// True in this percentage of calls, until the faults end.
    pub(crate) fn fault(&self, percent: u64) -> bool {
        self.has_faults.load(Relaxed) && self.percent(percent)
    }

    pub(crate) fn below(&self, count: usize) -> usize {
        self.random.lock().below(count)
    }

    pub(crate) fn percent(&self, percent: u64) -> bool {
        self.random.lock().percent(percent)
    }

    pub(crate) fn choose<T: Copy>(&self, items: &[T]) -> T {
        items[self.below(items.len())]
    }

    pub(crate) fn time_below(&self, limit: Duration) -> Duration {
        let limit = u64::try_from(limit.as_millis()).unwrap();
        Duration::from_millis(self.random.lock().between(0, limit - 1))
    }
}

/// Provider keys change with the week, and the clock of a store starts at the real date. The order
/// of timers depends on Tokio's clock. This aligns both clocks, so a seed works on every day.
async fn store_at_start_of_week() -> LeasedStore {
    let real_millis = || UNIX_EPOCH.elapsed().unwrap().as_millis();
    let began = Instant::now();
    let start_of_week = real_millis() / WEEK.as_millis() * WEEK.as_millis();
    loop {
        let now = real_millis();
        let time_of_week = Duration::from_millis((now - start_of_week).try_into().unwrap());
        advance(time_of_week.saturating_sub(began.elapsed())).await;
        let store = LeasedStore::new();
        if real_millis() == now {
            advance((2 * WEEK).saturating_sub(began.elapsed())).await;
            return store;
        }
    }
}
