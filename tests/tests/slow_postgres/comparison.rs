//! What the service with the attribute must achieve, beside the control.

use std::{collections::BTreeMap, fmt, time::Duration};

use futures_util::future::join;
use idempotent_tests::http::Outcome::{Fresh, Replayed};

use super::{
    run::{Results, Variant, run},
    schedule::{Fault, Period, Route, Schedule},
};

/// The library suspects a connection after 250 ms, so a machine with more lag adds a fault.
const MAX_MACHINE_LAG: Duration = Duration::from_millis(200);
/// The 2xx are counted from this time after the begin of a fault, when the queues have filled.
const SETTLING_TIME: Duration = Duration::from_secs(10);
/// The guide promises a share of the 2xx for pools of at least this size.
const MIN_POOL_SIZE: u32 = 10;
/// A service has recovered when each further request succeeds within this time.
const NORMAL_LATENCY: Duration = Duration::from_secs(1);
/// How much later than the control the service may recover.
const MAX_RECOVERY_DELAY: Duration = Duration::from_secs(5);
/// The connections that a store has beside the pool of the application.
const OWN_CONNECTIONS: usize = 5;
/// The default of sqlx.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct Comparison {
    schedule: Schedule,
    pub(crate) ours: Results,
    control: Results,
}

impl Comparison {
    pub(crate) async fn run(schedule: Schedule) -> Self {
        let ours = run(&schedule, Variant::WithAttribute);
        let (ours, control) = join(ours, run(&schedule, Variant::Control)).await;
        Self {
            schedule,
            ours,
            control,
        }
    }

    pub(crate) fn was_machine_busy(&self) -> bool {
        self.ours.machine_lag.max(self.control.machine_lag) > MAX_MACHINE_LAG
    }

    /// This holds for every schedule, also on a busy machine.
    pub(crate) fn has_no_doubled_row(&self) -> bool {
        self.ours.doubled_orders.is_empty()
    }

    /// This holds for every schedule, but the retries can run out on a busy machine.
    pub(crate) fn has_no_missing_row(&self) -> bool {
        self.ours.missing_orders.is_empty()
    }

    pub(crate) fn broken_promises(&self) -> Vec<&'static str> {
        let Self { ours, control, .. } = self;
        let mut promises = vec![
            ("no doubled row", self.has_no_doubled_row()),
            ("no missing row", self.has_no_missing_row()),
        ];
        if let Some(period) = self.schedule.fault_within_limits() {
            let latest_recovery = self.recovery(control) + MAX_RECOVERY_DELAY;
            let min_served = self.served(control) * self.min_percentage(period.fault) / 100;
            promises.extend([
                ("no second run", ours.second_runs == 0),
                ("recovery", self.recovery(ours) <= latest_recovery),
                ("share of the 2xx", self.served(ours) >= min_served),
                ("logins", ours.logins <= self.max_logins(period)),
            ]);
            let is_slow = matches!(period.fault, Fault::LateReplies(_) | Fault::SlowCommits(_));
            if is_slow && self.schedule.pool_size >= MIN_POOL_SIZE {
                let (failed, all) = self.bystander_failures(ours);
                promises.push(("nine tenths of the bystander", failed * 10 <= all));
            }
        }
        let broken = promises.into_iter().filter(|(_, holds)| !holds);
        broken.map(|(promise, _)| promise).collect()
    }

    /// Counts the bystander's requests during the first fault: those that have failed, and all.
    fn bystander_failures(&self, results: &Results) -> (usize, usize) {
        let attempts = (results.bystander_attempts.iter())
            .filter(|attempt| self.schedule.faults[0].contains(attempt.sent_at));
        let failed = attempts.clone().filter(|attempt| attempt.has_failed());
        (failed.count(), attempts.count())
    }

    /// How many requests got a 2xx during the first fault. A replay is the work of the second replica.
    fn served(&self, results: &Results) -> usize {
        let mut period = self.schedule.faults[0];
        period.begin += SETTLING_TIME;
        (results.attempts.iter())
            .filter(|attempt| attempt.outcome == Fresh(200) && period.contains(attempt.ended_at))
            .count()
    }

    /// Four fifths of what the pool can serve, if each request keeps its connection for longer than
    /// in the control.
    fn min_percentage(&self, fault: Fault) -> usize {
        match (self.schedule.route, fault) {
            _ if self.schedule.pool_size < MIN_POOL_SIZE => 0,
            (_, Fault::Pause | Fault::Restart) => 0,
            // The control has five round trips: a ping, `BEGIN`, the insert, `COMMIT` and a ping.
            // `transaction` adds the claim and the record, and `own_transaction` only the record.
            (Route::Transaction, Fault::LateReplies(_)) => 80 * 5 / 7,
            (Route::OwnTransaction, Fault::LateReplies(_)) => 80 * 5 / 6,
            // The record can wait for a second commit, because a renewal locks the same row.
            (Route::OwnTransaction, Fault::SlowCommits(_)) => 80 / 2,
            _ => 80,
        }
    }

    /// How long after the faults the last request was sent that failed or was slow.
    fn recovery(&self, results: &Results) -> Duration {
        let last_disturbed = (results.attempts.iter())
            .filter(|attempt| attempt.has_failed() || attempt.latency() > NORMAL_LATENCY)
            .map(|attempt| attempt.sent_at)
            .max();
        (last_disturbed.unwrap_or_default()).saturating_sub(self.schedule.end_of_faults())
    }

    fn max_logins(&self, period: Period) -> usize {
        // A request that gives up while it tests or uses a connection closes it. sqlx alone does that too.
        let timed_out = (self.ours.attempts.iter())
            .filter(|attempt| attempt.has_failed() && attempt.latency() >= ACQUIRE_TIMEOUT);
        let abandoned = timed_out.count() + self.ours.leaving_clients;
        // Each check of the store abandons its login after two seconds, and makes no other meanwhile.
        let logins_per_check = usize::try_from(period.duration().as_secs().div_ceil(2)).unwrap();
        let ours = match period.fault {
            // All connections are replaced, and all three checks run. Afterwards, each of the 32
            // claims that wait for the pool can cancel one of its logins.
            Fault::Pause | Fault::Restart => {
                self.schedule.pool_size as usize + OWN_CONNECTIONS + 3 * logins_per_check + 32
            }
            // The store opens its connections, and opens them again after they were idle. One
            // check runs.
            _ => 2 * OWN_CONNECTIONS + logins_per_check,
        };
        abandoned + ours
    }
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{:?}\n{:24}{:>40}{:>40}",
            self.schedule, "", "ours", "control"
        )?;
        let mut row = |name, value: &dyn Fn(&Results) -> String| {
            let [ours, control] = [&self.ours, &self.control].map(value);
            writeln!(f, "{name:24}{ours:>40}{control:>40}")
        };
        row("first attempts", &|results| {
            let mut statuses = BTreeMap::<_, usize>::new();
            for attempt in &results.attempts {
                let (Fresh(status) | Replayed(status)) = attempt.outcome;
                *statuses.entry(status).or_default() += 1;
            }
            format!("{statuses:?}")
        })?;
        row("2xx during the fault", &|results| {
            self.served(results).to_string()
        })?;
        row("bystander's failures", &|results| {
            let (failed, all) = self.bystander_failures(results);
            format!("{failed} of {all}")
        })?;
        row("recovery", &|results| {
            format!("{:.1?}", self.recovery(results))
        })?;
        row("logins", &|results| results.logins.to_string())?;
        row("second runs", &|results| results.second_runs.to_string())?;
        row("lag of the machine", &|results| {
            format!("{:.0?}", results.machine_lag)
        })?;
        writeln!(f, "doubled orders: {:?}", self.ours.doubled_orders)?;
        writeln!(f, "missing orders: {:?}", self.ours.missing_orders)
    }
}
