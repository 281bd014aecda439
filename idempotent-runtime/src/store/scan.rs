//! Decides which part of an index the worker or the purge reads next.
//!
//! Both read an index that is sorted by time, and then change or delete the rows that they have
//! found. While a snapshot is open, for example that of `pg_dump`, PostgreSQL keeps the index
//! entries of these rows. A scan from the start reads all of them again, and gets slower each time.
//!
//! So the rounds after a slow full scan read only the recent entries. A row can still appear before
//! them, because its commit was late, it was locked, or the clock was set. The next full scan finds
//! that row. If a full scan fails, the following rounds read the index in slices. The failure
//! may have had another cause than the size of the index, so the full scan is also retried.

#![cfg_attr(not(feature = "workflow"), allow(dead_code, reason = "workflows"))]

use std::time::Duration;

use crate::clock::{self, StoreClock, UnixMillis};

/// A scan begins this long before the end of the previous scan. A query needs time to reach the
/// database, and a write becomes visible only at its commit.
const OVERLAP: Duration = Duration::from_secs(5);
/// A full scan or a slice is followed by one recent round for each such time that it has taken.
const SCAN_TIME_PER_ROUND: Duration = Duration::from_millis(10);
/// After one slow scan, at most this many rounds read only the recent entries.
const MAX_PAUSED_ROUNDS: u32 = 24;
/// One scan can usually read the entries of this many milliseconds without a timeout.
const SHORT_SPAN: i64 = 60_000;
/// The start of the index.
const START: UnixMillis = 0;

/// Selects entries by how long ago their time has come, on the clock of the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AgeRange {
    /// The age of the youngest selected entry.
    pub min: Duration,
    /// The age of the oldest selected entry.
    pub max: Duration,
}

impl AgeRange {
    /// All entries whose time has come.
    pub const ALL: Self = Self {
        min: Duration::ZERO,
        max: clock::FOREVER,
    };
}

/// One read of a part of the index.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Scan {
    kind: ScanKind,
    clock: StoreClock,
    round_began: UnixMillis,
    from: UnixMillis,
    to: UnixMillis,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ScanKind {
    Full,
    Recent,
    /// A part of a full scan that has not reached its end.
    Slice,
}

impl Scan {
    /// Call this for each query. The store gets ages and not times, so that its clock need not
    /// agree with the clock of this process.
    pub(crate) fn ages(&self) -> AgeRange {
        let age = |time| clock::from_millis(self.clock.now() - time);
        let mut ages = AgeRange::ALL;
        if self.from > START {
            ages.max = age(self.from) + OVERLAP;
        }
        if self.kind == ScanKind::Slice {
            ages.min = age(self.to);
        }
        ages
    }
}

/// The scans of one index. While a full scan is fast, each round is one full scan.
#[derive(Debug)]
pub(crate) struct ScanSchedule {
    clock: StoreClock,
    /// Where the recent entries begin.
    position: UnixMillis,
    /// This many rounds read only the recent entries.
    paused_rounds: u32,
    max_pause: Duration,
    /// The latest time for the next full scan. After a failed one, this is `None` until a slice has
    /// been attempted, so that full scans cannot take every round.
    full_scan_deadline: Option<UnixMillis>,
    unread: Option<Unread>,
}

/// The rest of a full scan that has not reached its end.
#[derive(Debug, Clone, Copy)]
struct Unread {
    from: UnixMillis,
    to: UnixMillis,
    /// The length of the next slice, in milliseconds.
    slice: i64,
}

impl ScanSchedule {
    /// `max_pause` limits how long a row before the recent entries waits for a full scan.
    pub(crate) fn new(max_pause: Duration) -> Self {
        let clock = StoreClock::default();
        Self {
            clock,
            position: clock.now(),
            paused_rounds: 0,
            max_pause,
            full_scan_deadline: None,
            unread: None,
        }
    }

    /// Returns the scans to run now, in their order. End the round at the first scan that fails or
    /// stops early. A later round then reads the entries of this scan again.
    pub(crate) fn next_round(&mut self) -> Vec<Scan> {
        let (clock, now) = (self.clock, self.clock.now());
        let scan = |kind, from, to| Scan {
            kind,
            clock,
            round_began: now,
            from,
            to,
        };
        let recent = scan(ScanKind::Recent, self.position, now);
        let full = scan(ScanKind::Full, START, now);
        let is_full_scan_due = self.full_scan_deadline.is_some_and(|time| time <= now);
        if self.paused_rounds > 0 && !is_full_scan_due {
            return vec![recent];
        }
        match self.unread {
            Some(_) if is_full_scan_due => vec![recent, full],
            Some(Unread { from, to, slice }) => {
                vec![recent, scan(ScanKind::Slice, from, to.min(from + slice))]
            }
            None => {
                // The caller may be cancelled, so all entries are unread until it reports success.
                self.mark_unread(now);
                vec![full]
            }
        }
    }

    /// Call this before a round that comes early, so that it brings no slow full scan closer.
    pub(crate) fn add_early_round(&mut self) {
        if self.paused_rounds > 0 {
            self.paused_rounds += 1;
        }
    }

    /// The scan has read all its entries, and its slowest query `took` this long.
    pub(crate) fn succeeded(&mut self, scan: Scan, took: Duration) {
        match scan.kind {
            ScanKind::Full => {
                self.position = scan.to;
                self.unread = None;
                self.full_scan_deadline = None;
                self.pause(scan, took);
            }
            ScanKind::Recent => {
                self.position = scan.to;
                self.paused_rounds = self.paused_rounds.saturating_sub(1);
            }
            ScanKind::Slice => {
                let unread = self.unread.filter(|unread| scan.to < unread.to);
                self.unread = unread.map(|Unread { to, slice, .. }| Unread {
                    from: scan.to,
                    to,
                    // Most entries are near the end, so a slice takes at most half of the rest.
                    slice: (slice * 2).min(SHORT_SPAN.max((to - scan.to) / 2)),
                });
                self.pause(scan, took);
            }
        }
    }

    /// The scan has failed after it `took` this long.
    pub(crate) fn failed(&mut self, scan: Scan, took: Duration) {
        if let (ScanKind::Slice, Some(unread)) = (scan.kind, &mut self.unread) {
            // The store has just answered for the recent entries, so the slice may be too long.
            unread.slice = ((scan.to - scan.from) / 4).max(1);
            self.pause(scan, took);
        } else {
            // The store may be down, or there may be too many recent entries for one scan.
            self.position = self.position.max(scan.to - SHORT_SPAN);
            self.paused_rounds = 0;
            if scan.kind == ScanKind::Full {
                self.full_scan_deadline = None;
            }
            self.mark_unread(scan.to);
        }
    }

    /// Does not extend a full scan that is under way in slices. With frequent failures it would never
    /// end, and nothing would read the start of the index again.
    fn mark_unread(&mut self, to: UnixMillis) {
        self.unread.get_or_insert_with(|| Unread {
            from: START,
            to,
            slice: clock::to_millis(clock::FOREVER),
        });
    }

    fn pause(&mut self, scan: Scan, took: Duration) {
        let rounds = took.as_millis() / SCAN_TIME_PER_ROUND.as_millis();
        self.paused_rounds = MAX_PAUSED_ROUNDS.min(rounds.try_into().unwrap_or(u32::MAX));
        let deadline = scan.round_began + clock::to_millis(self.max_pause);
        self.full_scan_deadline.get_or_insert(deadline);
    }
}
