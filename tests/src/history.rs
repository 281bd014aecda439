//! Runs random histories on paused time, so that a seed repeats them.

#![expect(
    clippy::missing_errors_doc,
    clippy::missing_panics_doc,
    reason = "only tests call these functions"
)]

use std::{
    env,
    fmt::{Display, Write as _},
    panic::AssertUnwindSafe,
    sync::OnceLock,
};

use futures_util::FutureExt as _;
use idempotent_runtime::testing::seed_jitter;
use parking_lot::Mutex;
use tokio::{runtime::Builder, time::Instant};

/// Each situation must occur in at least this many histories.
const MIN_OCCURRENCES: u64 = 20;

/// One kind of history.
#[derive(Debug)]
pub struct Histories {
    /// Runs the history of a seed, and returns its log. Panics if a promise is broken.
    pub run: fn(u64) -> String,
    /// How many histories `scripts/test` runs. Plain `cargo test` runs a tenth.
    pub count: u64,
    /// Parts of log lines. Without these situations, the histories would prove little.
    pub situations: &'static [&'static str],
}

impl Histories {
    /// Runs the histories, or prints the one that `HISTORY_SEED` names.
    #[expect(clippy::print_stdout, reason = "shows the chosen history")]
    pub fn check(&self) {
        if let Some(seed) = number("HISTORY_SEED") {
            println!("{}", (self.run)(seed));
            return;
        }
        let histories = self.chosen_count();
        let mut counts: Vec<_> = self.situations.iter().map(|text| (*text, 0)).collect();
        for seed in 0..histories {
            let log = (self.run)(seed);
            for (situation, count) in &mut counts {
                *count += u64::from(log.contains(*situation));
            }
            counts.retain(|(_, count)| *count < MIN_OCCURRENCES);
        }
        assert!(
            histories < self.count || counts.is_empty(),
            "too rare: {counts:?}"
        );
    }

    /// Runs a twentieth of the histories twice, or the one that `HISTORY_SEED` names, and
    /// compares their logs.
    pub fn assert_repeatable(&self) {
        let seeds = match number("HISTORY_SEED") {
            Some(seed) => seed..seed + 1,
            None => 0..self.chosen_count() / 20,
        };
        for seed in seeds {
            let [first, second] = [seed; 2].map(self.run);
            let difference = first
                .lines()
                .zip(second.lines())
                .find(|(one, other)| one != other);
            assert!(first == second, "HISTORY_SEED={seed}: {difference:#?}");
        }
    }

    fn chosen_count(&self) -> u64 {
        let divisor = if cfg!(feature = "servers") { 1 } else { 10 };
        number("HISTORIES").unwrap_or(self.count / divisor)
    }
}

fn number(name: &str) -> Option<u64> {
    let value = env::var(name).ok()?;
    Some(value.parse().unwrap_or_else(|_| panic!("{name}={value}")))
}

/// Runs a history in a new Tokio runtime. The `seed` decides the jitter of the library's backoffs.
pub fn on_paused_time<T>(seed: u64, history: impl Future<Output = T>) -> T {
    seed_jitter(seed);
    let runtime = Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build();
    runtime.expect("a runtime").block_on(history)
}

/// What has happened in a history, in words.
#[derive(Debug)]
pub struct Log {
    began: Instant,
    text: Mutex<String>,
    violation: OnceLock<&'static str>,
}

impl Default for Log {
    fn default() -> Self {
        Self {
            began: Instant::now(),
            text: Mutex::default(),
            violation: OnceLock::new(),
        }
    }
}

impl Log {
    /// Runs `history`, and returns this log. Panics with the log if a promise is broken.
    pub async fn record(
        &self,
        seed: u64,
        history: impl Future<Output = Result<(), &'static str>>,
    ) -> String {
        let outcome = AssertUnwindSafe(history).catch_unwind().await;
        let text = self.text.lock().clone();
        if let Err(violation) = outcome.unwrap_or(Err("see the panic above")) {
            panic!("{text}\nHISTORY_SEED={seed}: {violation}");
        }
        text
    }

    /// Adds a line with the current time.
    pub fn write(&self, line: impl Display) {
        let time = self.began.elapsed();
        let seconds = time.as_secs();
        writeln!(
            self.text.lock(),
            "day {:2} {:02}:{:02}:{:02}.{:03}  {line}",
            seconds / 86_400,
            seconds / 3600 % 24,
            seconds / 60 % 60,
            seconds % 60,
            time.subsec_millis(),
        )
        .expect("a string can grow");
    }

    /// Notes a broken promise. A panic would not do, because the library catches those of a
    /// workflow.
    pub fn report(&self, violation: &'static str) {
        if self.violation.set(violation).is_ok() {
            self.write(format_args!("VIOLATION: {violation}"));
        }
    }

    /// Returns the first violation as an error.
    pub fn check(&self) -> Result<(), &'static str> {
        self.violation.get().copied().map_or(Ok(()), Err)
    }
}
