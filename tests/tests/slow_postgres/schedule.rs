//! The load and the faults of one comparison.

use std::time::Duration;

use idempotent_tests::random::Random;

// `servers.md` states these limits under "A slow PostgreSQL", for one fault at a time.
const MAX_COMMIT_TIME: Duration = Duration::from_secs(2);
const MAX_REPLY_DELAY: Duration = Duration::from_millis(600);
/// Half of the default lease.
const MAX_OUTAGE: Duration = Duration::from_secs(15);

#[derive(Debug, Clone)]
pub(crate) struct Schedule {
    pub(crate) route: Route,
    pub(crate) pool_size: u32,
    pub(crate) requests_per_second: u32,
    pub(crate) faults: Vec<Period>,
    /// How long requests keep arriving after the last fault.
    pub(crate) aftermath: Duration,
    /// Whether five more handlers run, which outlast the faults and a lease.
    pub(crate) has_long_requests: bool,
    /// Whether the [bystander](Route::Bystander) gets requests too.
    pub(crate) has_bystander: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Route {
    Plain,
    Transaction,
    OwnTransaction,
    /// A second route with the plain attribute. Its handler uses no connection, so only the library
    /// can make its requests fail.
    Bystander,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Period {
    pub(crate) fault: Fault,
    pub(crate) begin: Duration,
    pub(crate) end: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    LateReplies(Duration),
    SlowCommits(Duration),
    /// All replies and logins wait until the end of the period.
    Pause,
    /// All connections are closed, and new ones are refused until the end of the period.
    Restart,
    SlowLogins {
        per_second: u32,
    },
    RefusedLogins,
    /// Every second client disconnects if it has no response after this time.
    ClientsLeave(Duration),
}

impl Schedule {
    /// About two thirds of all seeds are [within the limits](Self::fault_within_limits).
    pub(crate) fn random(seed: u64) -> Self {
        let random = &mut Random::new(seed);
        let routes = [Route::Plain, Route::Transaction, Route::OwnTransaction];
        let count = if random.percent(75) { 1 } else { 2 };
        Self {
            route: choose(random, routes),
            pool_size: choose(random, [2, 5, 10, 10, 20]),
            requests_per_second: choose(random, [1, 2, 4, 8, 15, 30]),
            faults: (0..count).map(|_| Period::random(random)).collect(),
            aftermath: Duration::from_secs(15),
            has_long_requests: true,
            has_bystander: true,
        }
    }

    /// A short schedule for a pool of ten connections.
    pub(crate) fn fixed(route: Route, requests_per_second: u32, faults: &[Period]) -> Self {
        Self {
            route,
            pool_size: 10,
            requests_per_second,
            faults: faults.to_vec(),
            aftermath: Duration::ZERO,
            has_long_requests: false,
            has_bystander: false,
        }
    }

    pub(crate) fn end_of_faults(&self) -> Duration {
        self.faults.iter().map(|period| period.end).max().unwrap()
    }

    /// Returns the fault if there is only one, and if the guide says that the library tolerates it.
    pub(crate) fn fault_within_limits(&self) -> Option<Period> {
        let [period] = self.faults[..] else {
            return None;
        };
        let is_within_limits = match period.fault {
            Fault::LateReplies(delay) => delay <= MAX_REPLY_DELAY,
            Fault::SlowCommits(time) => time <= MAX_COMMIT_TIME,
            Fault::Pause | Fault::Restart => period.duration() <= MAX_OUTAGE,
            _ => true,
        };
        is_within_limits.then_some(period)
    }
}

impl Period {
    fn random(random: &mut Random) -> Self {
        let reply_delay = choose(random, [50, 150, 300, 450, 600, 600, 1300]);
        let commit_time = choose(random, [100, 300, 600, 1300, 2000, 2000, 3000]);
        let patience = choose(random, [2, 450, 2000]);
        let fault = match random.below(12) {
            0..3 => Fault::LateReplies(Duration::from_millis(reply_delay)),
            3..6 => Fault::SlowCommits(Duration::from_millis(commit_time)),
            6..8 => Fault::Pause,
            8 => Fault::Restart,
            9 => Fault::SlowLogins {
                per_second: choose(random, [1, 2, 4]),
            },
            10 => Fault::RefusedLogins,
            _ => Fault::ClientsLeave(Duration::from_millis(patience)),
        };
        let seconds = match fault {
            Fault::Pause | Fault::Restart => choose(random, [1, 3, 7, 11, 15, 15, 25]),
            // A claim that is no longer renewed expires within this time.
            _ => 45,
        };
        let begin = Duration::from_millis(random.between(3000, 13_000));
        let end = begin + Duration::from_secs(seconds);
        Self { fault, begin, end }
    }

    pub(crate) fn duration(&self) -> Duration {
        self.end.saturating_sub(self.begin)
    }

    pub(crate) fn contains(&self, time: Duration) -> bool {
        (self.begin..self.end).contains(&time)
    }
}

impl Fault {
    /// This fault from one second of the schedule to another.
    pub(crate) fn between(self, begin: u64, end: u64) -> Period {
        Period {
            fault: self,
            begin: Duration::from_secs(begin),
            end: Duration::from_secs(end),
        }
    }
}

fn choose<T: Copy, const N: usize>(random: &mut Random, choices: [T; N]) -> T {
    choices[random.below(N)]
}
