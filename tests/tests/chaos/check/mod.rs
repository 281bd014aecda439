//! Compares the orders and the responses with the promises of the README.
//!
//! A key may have two orders only in the documented cases: a replica was killed, frozen or
//! disconnected for longer than its lease while it ran the handler, Redis lost its data, or a
//! disconnected replica ran the handler without protection (`on_store_failure = "open"`).

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde_json::Value;

use crate::{
    cluster::Mode,
    history::{Effect, Events, Ms, Outcome, Row},
};

/// The longest time from a claim to the start of the handler, and from a row to the stored
/// response.
const DELAY: Ms = 300;

/// The metrics of all replicas at the end.
#[derive(Debug, Clone, Default)]
pub(crate) struct Counts {
    /// By the address of the replica.
    pub(crate) failed_claims: HashMap<String, u64>,
    pub(crate) double_effects: u64,
}

/// Everything that a round has left.
#[derive(Debug)]
pub(crate) struct Results {
    pub(crate) mode: Mode,
    pub(crate) events: Events,
    pub(crate) rows: Vec<Row>,
    pub(crate) counts: Counts,
}

#[derive(Debug, Default)]
pub(crate) struct Findings {
    /// How many keys have several orders, by the documented case.
    pub(crate) documented: BTreeMap<&'static str, usize>,
    /// How many keys were used without a fault.
    pub(crate) undisturbed: usize,
    /// How many orders were written without protection against duplicates.
    pub(crate) unguarded: usize,
    /// The least number of double effects that the replicas must have counted, and the number that
    /// they have counted.
    pub(crate) double_effects: (u64, u64),
    /// A description of each broken promise.
    pub(crate) broken: Vec<String>,
}

impl Results {
    pub(crate) fn check(&self) -> Findings {
        let mut findings = Findings::default();
        let mut rows: BTreeMap<&str, Vec<&Row>> = BTreeMap::new();
        for row in &self.rows {
            rows.entry(row.key.as_deref().unwrap_or("no key"))
                .or_default()
                .push(row);
        }
        for rows in rows.values_mut() {
            rows.sort_by_key(|row| row.created_ms);
        }
        let none = Vec::new();
        for key in self.events.operations.keys() {
            let rows = rows.get(&**key).unwrap_or(&none);
            findings.undisturbed += usize::from(self.is_undisturbed(key));
            let mut broken = Vec::new();
            self.check_responses(key, rows, &mut broken);
            self.check_runs(rows, &mut findings, &mut broken);
            self.check_replays(key, rows, &mut broken);
            for promise in broken {
                let description = self.events.describe(key, rows);
                findings.broken.push(format!("{promise}: {description}"));
            }
        }
        self.check_metrics(&mut findings);
        findings
    }

    fn is_undisturbed(&self, key: &str) -> bool {
        let attempts = &self.events.operations[key].attempts;
        let from = attempts
            .iter()
            .map(|attempt| attempt.from)
            .min()
            .unwrap_or(0);
        let until = attempts
            .iter()
            .map(|attempt| attempt.until)
            .max()
            .unwrap_or(0);
        !self.events.faults.iter().any(|fault| {
            fault.effect != Effect::None
                && fault.overlaps(from.saturating_sub(DELAY), until + DELAY)
        })
    }

    /// Each key has a response, all responses are those of an order, and they are equal.
    fn check_responses(&self, key: &str, rows: &[&Row], broken: &mut Vec<&'static str>) {
        let operation = &self.events.operations[key];
        if !operation.has_response() {
            broken.push("no response");
        }
        let is_wrong = |outcome: &Outcome| matches!(outcome, Outcome::Wrong(_));
        if operation
            .attempts
            .iter()
            .any(|attempt| is_wrong(&attempt.outcome))
        {
            broken.push("a wrong response");
        }
        if !operation.bodies().all(|body| is_response_of(body, rows)) {
            broken.push("a response without an order");
        }
        // The responses may differ if one was stored late, or if Redis has lost the first one.
        // Otherwise the second run finds the first response and returns it.
        let bodies: BTreeSet<_> = operation.bodies().collect();
        let is_late = |row: &&Row| self.had(row, &[Effect::Disturbed, Effect::Disconnected]);
        let is_lost = |pair: &[&Row]| self.is_data_lost_between(pair[0], pair[1].created_ms);
        if bodies.len() > 1 && !rows.iter().any(is_late) && !rows.windows(2).any(is_lost) {
            broken.push("two responses");
        }
    }

    /// A key has one order, which was protected against duplicates, except in the documented cases.
    fn check_runs(&self, rows: &[&Row], findings: &mut Findings, broken: &mut Vec<&'static str>) {
        for row in rows.iter().filter(|row| !row.guarded) {
            findings.unguarded += 1;
            let effects = [Effect::Disturbed, Effect::Disconnected, Effect::Frozen];
            if self.mode == Mode::Closed || !self.had(row, &effects) {
                broken.push("a run without protection");
            }
        }
        for pair in rows.windows(2) {
            let (first, second) = (pair[0], pair[1]);
            if let Some(case) = self.documented_case(first, second) {
                *findings.documented.entry(case).or_default() += 1;
                findings.double_effects.0 += u64::from(self.must_be_counted(first, second));
            } else {
                broken.push("two runs");
            }
        }
    }

    fn documented_case(&self, first: &Row, second: &Row) -> Option<&'static str> {
        let either = |effect: Effect| self.had(first, &[effect]) || self.had(second, &[effect]);
        if self.is_data_lost_between(first, second.created_ms) {
            Some("Redis lost its data")
        } else if self.was_killed_after(first) {
            Some("killed before the response was stored")
        } else if !first.guarded || !second.guarded {
            // `check_runs` checks the reason.
            Some("without protection")
        } else if either(Effect::Frozen) {
            Some("frozen for longer than the lease")
        } else if either(Effect::Disconnected) {
            Some("disconnected for longer than the lease")
        } else {
            None
        }
    }

    /// The time in which a run can lose its claim: from its start until its response is stored. The
    /// replica stores the response when its faults are over.
    fn running_time(&self, row: &Row) -> (Ms, Ms) {
        let replica = self.events.process(row).replica;
        let key = row.key.as_deref().unwrap_or_default();
        let delay = self
            .events
            .operations
            .get(key)
            .map_or(0, |operation| operation.order.delay_ms);
        let mut from = row.created_ms.saturating_sub(delay + DELAY);
        let mut until = row.created_ms + DELAY;
        loop {
            let before = (from, until);
            let mut delaying = self.events.faults.iter().filter(|fault| {
                let delays = matches!(
                    fault.effect,
                    Effect::Disturbed | Effect::Disconnected | Effect::Frozen
                );
                delays && fault.affects(replica) && fault.overlaps(from, until)
            });
            if let Some(fault) = delaying.find(|fault| fault.from < from || fault.until > until) {
                from = from.min(fault.from);
                until = until.max(fault.until);
            }
            if before == (from, until) {
                return before;
            }
        }
    }

    /// Whether the replica had such a fault while it ran the handler.
    fn had(&self, row: &Row, effects: &[Effect]) -> bool {
        let (from, until) = self.running_time(row);
        let replica = self.events.process(row).replica;
        self.events.faults.iter().any(|fault| {
            effects.contains(&fault.effect) && fault.affects(replica) && fault.overlaps(from, until)
        })
    }

    fn was_killed_after(&self, row: &Row) -> bool {
        let (_, until) = self.running_time(row);
        let killed = self.events.process(row).killed;
        killed.is_some_and(|at| (row.created_ms..=until).contains(&at))
    }

    fn is_data_lost_between(&self, first: &Row, until: Ms) -> bool {
        let (from, _) = self.running_time(first);
        let mut faults = self.events.faults.iter();
        faults.any(|fault| fault.effect == Effect::DataLost && fault.overlaps(from, until))
    }

    /// Whether the second replica must have found the response of the first: both were running to
    /// the end, and Redis had the first response.
    fn must_be_counted(&self, first: &Row, second: &Row) -> bool {
        let is_running = |row: &Row| self.events.process(row).killed.is_none();
        is_running(first) && is_running(second) && !self.is_data_lost_between(first, Ms::MAX)
    }

    /// When all faults are over, each key has one response.
    fn check_replays(&self, key: &str, rows: &[&Row], broken: &mut Vec<&'static str>) {
        let replays = self.events.operations[key].replays.iter();
        let bodies: BTreeSet<_> = replays
            .map(|attempt| match &attempt.outcome {
                Outcome::Created { body, .. } => Some(&**body),
                _ => None,
            })
            .collect();
        let is_one = match bodies.first() {
            Some(Some(body)) => bodies.len() == 1 && is_response_of(body, rows),
            _ => false,
        };
        if !is_one {
            broken.push("different replays after the faults");
        }
    }

    /// The metrics show each run without protection and each double effect.
    fn check_metrics(&self, findings: &mut Findings) {
        for (address, &failed) in &self.counts.failed_claims {
            let unguarded = self
                .rows
                .iter()
                .filter(|row| !row.guarded && row.address == *address);
            let unguarded = u64::try_from(unguarded.count()).unwrap();
            if unguarded > failed {
                findings.broken.push(format!(
                    "{address} wrote {unguarded} orders without protection, but counts {failed} failed claims"
                ));
            }
        }
        findings.double_effects.1 = self.counts.double_effects;
        let (least, counted) = findings.double_effects;
        if counted < least {
            findings.broken.push(format!(
                "{least} keys had two effects, but the replicas count only {counted}"
            ));
        }
    }
}

/// Whether the body is the response of one of these orders.
fn is_response_of(body: &str, rows: &[&Row]) -> bool {
    let body: Value = serde_json::from_str(body).unwrap_or_default();
    rows.iter().any(|row| body["id"] == row.id)
}

#[cfg(test)]
mod tests;
