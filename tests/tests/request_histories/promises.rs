//! The promises of the guide's `guarantees.md`. Each function returns the broken one as its error.

use std::time::Duration;

use idempotent_tests::{http::Reply, stored_form::StoredForm};
use tokio::time::Instant;

use crate::world::{Ending, Facts, LEASE, REQUEST_HEADER, RETENTION, Request};

/// A replica works normally again this long after a fault. A command that hangs and the pause
/// between two probes take up to half a second each.
const RECOVERY_TIME: Duration = Duration::from_millis(1500);
/// A replica sends a record again at least this often.
const MAX_WRITE_BACKOFF: Duration = Duration::from_secs(1);
/// Without a fault, a few commands to the store take less than this.
const COMMAND_TIME: Duration = Duration::from_millis(50);
/// A replica with a waiting duplicate asks the store at least this often.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

type Checked<T = ()> = Result<T, &'static str>;

fn require(holds: bool, violation: &'static str) -> Checked {
    if holds { Ok(()) } else { Err(violation) }
}

impl Request {
    fn has_met_fault(&self) -> bool {
        self.process.had_fault_since(self.sent_at - RECOVERY_TIME)
    }

    /// The last time until `time` at which the store wrote or renewed its claim.
    fn last_claim_until(&self, time: Instant) -> Option<Instant> {
        self.claimed_at
            .iter()
            .copied()
            .rfind(|claimed| *claimed <= time)
    }

    /// False if this request had certainly released its key at `time`.
    fn may_hold_key_at(&self, time: Instant) -> bool {
        let is_long_before =
            |end: Option<Instant>| end.is_some_and(|end| end + COMMAND_TIME < time);
        let is_over = is_long_before(self.closed_at)
            && self.run.is_none_or(|run| is_long_before(run.ended_at));
        // After a fault, a claim can stay until its lease ends. The claims of a request that has
        // failed open may be unknown.
        let has_lease = self
            .claimed_at
            .last()
            .is_some_and(|claimed| time <= *claimed + LEASE + POLL_INTERVAL);
        let has_failed_open = self.run.is_some_and(|run| !run.is_guarded);
        !is_over || self.has_effect() || (self.has_met_fault() && (has_lease || has_failed_open))
    }
}

impl Facts {
    /// The other requests of the same operation, unless their retention is over.
    fn duplicates<'a>(&'a self, request: &'a Request) -> impl Iterator<Item = &'a Request> {
        self.requests.iter().filter(|other| {
            // An unknown outcome is kept for a week, which is longer than a history.
            let is_kept = other.sent_at.elapsed() < RETENTION
                || other.ending() == Some(Ending::UnknownOutcome);
            is_kept && other.operation == request.operation && other.number != request.number
        })
    }

    fn has_lost_data_of(&self, request: &Request) -> bool {
        self.data_lost_at >= Some(request.recorded_at.unwrap_or(request.sent_at))
    }

    /// False if `request` had certainly no claim at `time` or later.
    fn may_have_claim_at(&self, request: &Request, time: Instant) -> bool {
        let has_begun = request.run.is_some() || !request.claimed_at.is_empty();
        let is_recorded = request.recorded_at.is_some_and(|recorded| recorded < time)
            && !self.has_lost_data_of(request);
        has_begun && !is_recorded && request.may_hold_key_at(time)
    }

    /// True if the record of a duplicate had won over that of `other` before `request` was sent, and the
    /// replica of `request` must know this.
    fn is_overtaken_for(&self, other: &Request, request: &Request) -> bool {
        other.is_overtaken
            && other.recorded_at < Some(request.sent_at - COMMAND_TIME)
            && !self.has_lost_data_of(other)
            && !request
                .process
                .had_fault_since(other.sent_at - RECOVERY_TIME)
    }

    /// Call this when a handler begins. If it is a second run, returns why the guide allows that.
    pub(crate) fn check_run(
        &self,
        request: &Request,
        is_guarded: bool,
    ) -> Checked<Option<&'static str>> {
        require(request.run.is_none(), "one request runs twice")?;
        let claimed_at = request.claimed_at.last().copied().filter(|_| is_guarded);
        if is_guarded {
            let has_lease = claimed_at.is_some_and(|time| time.elapsed() < LEASE);
            require(has_lease, "a guarded handler begins without a valid claim")?;
        } else {
            let is_down = request
                .process
                .had_outage_since(request.sent_at - RECOVERY_TIME);
            require(
                is_down,
                "a handler fails open although the store is not down",
            )?;
            require(
                request.operation.fails_open,
                "a handler does not fail closed",
            )?;
            require(!request.saw_other_claim, "a waiting duplicate fails open")?;
        }
        let mut reason = None;
        for first in self.duplicates(request) {
            if !first.is_running() && !first.has_effect() {
                continue;
            }
            // A replica knows its own handlers, and keeps their records until the store has them.
            let has_pending_record =
                first.ending() == Some(Ending::Success) && first.recorded_at.is_none();
            if first.process.number == request.process.number {
                require(!first.is_running(), "two duplicates run on one replica")?;
                require(!has_pending_record, "a replica forgets its own record")?;
            }
            reason = Some(match claimed_at {
                Some(claimed_at) if self.is_excused_by_data_loss(first, claimed_at) => {
                    "the store has lost its data"
                }
                Some(claimed_at) => self.why_key_was_free(first, claimed_at)?,
                None => "it fails open",
            });
        }
        Ok(reason)
    }

    /// True if the store has lost the entry of `first`, or the claim that a duplicate got at `time`.
    fn is_excused_by_data_loss(&self, first: &Request, time: Instant) -> bool {
        let recorded_at = first.recorded_at.filter(|recorded| *recorded < time);
        let written_at = recorded_at.or_else(|| first.last_claim_until(time));
        self.data_lost_at >= Some(written_at.unwrap_or(first.sent_at).min(time))
    }

    /// Explains how a duplicate of `first` could claim the key at `time`.
    fn why_key_was_free(&self, first: &Request, time: Instant) -> Checked<&'static str> {
        // Of two runs, the store keeps only one record. That one may not be the unknown outcome.
        let has_rival = |other: &Request| {
            other.operation == first.operation && other.number != first.number && other.has_effect()
        };
        if first.sent_at + RETENTION < time && self.requests.iter().any(has_rival) {
            return Ok("the retention is over");
        }
        let was_recorded = first.recorded_at.is_some_and(|recorded| recorded < time);
        require(!was_recorded, "a handler runs although a record was stored")?;
        let recently = time - RECOVERY_TIME - MAX_WRITE_BACKOFF;
        let ended_at = first.run.and_then(|run| run.ended_at);
        let is_record_due = first.has_effect() && ended_at < Some(recently);
        require(
            !is_record_due || first.process.had_fault_between(recently, time),
            "a healthy replica does not store its record",
        )?;
        let lease_end = first.last_claim_until(time).map(|claimed| claimed + LEASE);
        require(lease_end <= Some(time), "a duplicate runs during the lease")?;
        if first.run.is_some_and(|run| !run.is_guarded) {
            return Ok("the first run had failed open");
        }
        let lease_end = lease_end.ok_or("two requests have a claim")?;
        let was_cut_off = first
            .process
            .had_fault_between(lease_end - RECOVERY_TIME, lease_end);
        require(was_cut_off, "a healthy replica lets its lease expire")?;
        Ok("the lease of the first run has expired")
    }

    pub(crate) fn check_reply(
        &self,
        request: &Request,
        reply: &Reply,
        form: StoredForm,
    ) -> Checked {
        if let Some(problem) = reply.problem().strip_prefix("urn:idempotency:") {
            require(request.run.is_none(), "a request is rejected after its run")?;
            return self.check_rejection(request, reply.status.as_u16(), problem, form);
        }
        let number = reply
            .headers
            .get(REQUEST_HEADER)
            .ok_or("a header is lost")?;
        let number: usize = number.to_str().unwrap().parse().unwrap();
        let run = self.requests[number].run.unwrap();
        require(reply.status == run.status, "a status is changed")?;
        require(reply.text() == run.body(number), "a body is changed")?;
        let has_cookie = reply.headers.contains_key("set-cookie");
        require(
            has_cookie != reply.is_replay(),
            "a cookie is lost or replayed",
        )?;
        if !reply.is_replay() {
            return require(number == request.number, "a replay is not marked");
        }
        let first = self
            .duplicates(request)
            .find(|first| first.number == number);
        let first = first.ok_or("a replay is of another operation, or has expired")?;
        require(
            first.payload == request.payload,
            "a replay is of another payload",
        )?;
        require(
            !self.is_overtaken_for(first, request),
            "a replay is not of the first record",
        )?;
        let is_success = first.ending() == Some(Ending::Success);
        require(is_success, "a replay is not a recorded success")
    }

    fn check_rejection(
        &self,
        request: &Request,
        status: u16,
        problem: &str,
        form: StoredForm,
    ) -> Checked {
        let mut holders = self
            .duplicates(request)
            .filter(|other| other.may_hold_key_at(request.sent_at))
            .filter(|other| !self.is_overtaken_for(other, request));
        let ended_with = |ending| {
            move |first: &Request| {
                first.ending() == Some(ending) && first.payload == request.payload
            }
        };
        match (status, problem) {
            (409, "in-flight") if request.has_met_fault() => require(
                self.duplicates(request)
                    .any(|other| other.has_met_fault() || other.may_hold_key_at(request.sent_at)),
                "a free key is in flight",
            ),
            (409, "in-flight") => {
                let last_poll = Instant::now() - POLL_INTERVAL - COMMAND_TIME;
                // While the claim of a failure is being released, any payload waits for the key.
                let is_awaited = |other: &Request| {
                    let has_failed = !other.is_running() && !other.has_effect();
                    // With an encryption key, a claim does not show its payload to other replicas.
                    let is_hidden = form == StoredForm::Ciphertext
                        && other.process.number != request.process.number;
                    (other.payload == request.payload || has_failed || is_hidden)
                        && self.may_have_claim_at(other, last_poll)
                };
                require(
                    self.duplicates(request).any(is_awaited),
                    "a key is in flight, although no duplicate has its claim",
                )?;
                let limits = request.wait..request.wait + COMMAND_TIME;
                require(
                    limits.contains(&request.sent_at.elapsed()),
                    "a duplicate ignores `wait`",
                )
            }
            (422, "key-reused") => require(
                holders.any(|other| other.payload != request.payload),
                "a key is reused, although no other payload has it",
            ),
            (409, "outcome-unknown") => require(
                holders.any(ended_with(Ending::UnknownOutcome)),
                "a known outcome is reported as unknown",
            ),
            (409, "response-unavailable") => require(
                holders.any(ended_with(Ending::LargeResponse)),
                "a small response is not replayed",
            ),
            (503, "store-unavailable") => {
                require(request.has_met_fault(), "a healthy store is unavailable")
            }
            _ => Err("a request gets an unexpected problem"),
        }
    }

    /// Call this after all living replicas have drained, and each operation has had a last retry.
    pub(crate) fn check_end(&self, last_retries_at: Instant) -> Checked {
        for request in self.requests.iter().filter(|it| !it.process.is_dead()) {
            require(!request.is_running(), "a handler does not run to its end")?;
            if request.has_effect() && !self.has_lost_data_of(request) {
                let runs_again =
                    |retry: &Request| retry.sent_at >= last_retries_at && retry.run.is_some();
                require(
                    !self.duplicates(request).any(runs_again),
                    "a record is lost",
                )?;
            }
        }
        Ok(())
    }
}
