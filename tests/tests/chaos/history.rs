//! What has happened in a round: orders, requests, faults, and the processes of the replicas.

use std::{
    collections::BTreeMap,
    fmt::{self, Write},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use parking_lot::Mutex;
use serde::Deserialize;

/// A number of milliseconds, or a time as milliseconds since 1970.
pub(crate) type Ms = u64;

/// The time of day, because rows of several processes are compared.
pub(crate) fn now() -> Ms {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_millis()
        .try_into()
        .unwrap()
}

pub(crate) async fn pause(ms: Ms) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

/// An order that a handler has written.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Row {
    pub(crate) id: u64,
    /// The idempotency key of the request.
    pub(crate) key: Option<String>,
    /// Whether the store guarded the run against duplicates.
    pub(crate) guarded: bool,
    /// The address of the replica.
    #[serde(rename = "copy")]
    pub(crate) address: String,
    /// The end of the handler's work.
    pub(crate) created_ms: Ms,
}

/// What a client orders.
#[derive(Debug, Clone)]
pub(crate) struct Order {
    pub(crate) quantity: u64,
    /// How long the handler works.
    pub(crate) delay_ms: Ms,
    /// How many runs fail on each replica.
    pub(crate) fail_times: u64,
}

/// A request and its result.
#[derive(Debug, Clone)]
pub(crate) struct Attempt {
    pub(crate) replica: usize,
    pub(crate) from: Ms,
    pub(crate) until: Ms,
    pub(crate) outcome: Outcome,
}

#[derive(Debug, Clone)]
pub(crate) enum Outcome {
    Created {
        is_replay: bool,
        body: String,
    },
    /// The client must retry. Contains the status and the type of the problem.
    Rejected(String),
    /// The client gave up, or the connection was closed.
    NoResponse(&'static str),
    /// A response that no client may get.
    Wrong(String),
}

/// What a fault can break.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    /// No promise.
    None,
    /// The process has ended.
    Killed,
    /// The process was frozen, and its leases may have expired.
    Frozen,
    /// Commands to the store failed, but not long enough for a lease to expire.
    Disturbed,
    /// Commands to the store failed, and leases may have expired.
    Disconnected,
    /// The store has lost all claims and records.
    DataLost,
}

#[derive(Debug, Clone)]
pub(crate) struct FaultRecord {
    pub(crate) description: String,
    pub(crate) effect: Effect,
    /// `None` means all replicas.
    pub(crate) replica: Option<usize>,
    /// The effect is possible from this time ..
    pub(crate) from: Ms,
    /// .. until this time.
    pub(crate) until: Ms,
}

impl FaultRecord {
    pub(crate) fn affects(&self, replica: usize) -> bool {
        self.replica.is_none_or(|affected| affected == replica)
    }

    pub(crate) fn overlaps(&self, from: Ms, until: Ms) -> bool {
        self.from <= until && from <= self.until
    }
}

/// A process of a replica.
#[derive(Debug, Clone)]
pub(crate) struct ProcessRecord {
    pub(crate) replica: usize,
    pub(crate) address: String,
    pub(crate) started: Ms,
    pub(crate) killed: Option<Ms>,
}

/// All requests with one key.
#[derive(Debug, Clone)]
pub(crate) struct Operation {
    pub(crate) order: Order,
    pub(crate) attempts: Vec<Attempt>,
    /// Requests after the last fault.
    pub(crate) replays: Vec<Attempt>,
}

impl Operation {
    pub(crate) fn has_response(&self) -> bool {
        self.attempts.iter().any(|attempt| attempt.body().is_some())
    }

    /// The bodies of all successful responses.
    pub(crate) fn bodies(&self) -> impl Iterator<Item = &str> {
        self.attempts
            .iter()
            .chain(&self.replays)
            .filter_map(Attempt::body)
    }
}

impl Attempt {
    fn body(&self) -> Option<&str> {
        match &self.outcome {
            Outcome::Created { body, .. } => Some(body),
            _ => None,
        }
    }
}

/// The events of the running round.
#[derive(Debug, Default)]
pub(crate) struct History(Mutex<Events>);

#[derive(Debug, Default, Clone)]
pub(crate) struct Events {
    pub(crate) operations: BTreeMap<String, Operation>,
    pub(crate) faults: Vec<FaultRecord>,
    pub(crate) processes: Vec<ProcessRecord>,
}

impl History {
    pub(crate) fn add_operation(&self, key: &str, order: Order) {
        let operation = Operation {
            order,
            attempts: Vec::new(),
            replays: Vec::new(),
        };
        let earlier = self.0.lock().operations.insert(key.to_owned(), operation);
        assert!(earlier.is_none(), "two orders have the key {key}");
    }

    pub(crate) fn order(&self, key: &str) -> Order {
        self.0.lock().operations[key].order.clone()
    }

    pub(crate) fn operations(&self) -> usize {
        self.0.lock().operations.len()
    }

    pub(crate) fn add_attempt(&self, key: &str, attempt: Attempt) {
        self.0
            .lock()
            .operations
            .get_mut(key)
            .unwrap()
            .attempts
            .push(attempt);
    }

    pub(crate) fn add_fault(&self, fault: FaultRecord) {
        self.0.lock().faults.push(fault);
    }

    pub(crate) fn add_process(&self, replica: usize, address: &str) {
        let address = address.to_owned();
        let process = ProcessRecord {
            replica,
            address,
            started: now(),
            killed: None,
        };
        self.0.lock().processes.push(process);
    }

    pub(crate) fn add_kill(&self, replica: usize) {
        let mut events = self.0.lock();
        let mut processes = events.processes.iter_mut().rev();
        processes
            .find(|process| process.replica == replica)
            .unwrap()
            .killed = Some(now());
    }

    pub(crate) fn events(&self) -> Events {
        self.0.lock().clone()
    }
}

impl Events {
    /// The process that has written a row.
    pub(crate) fn process(&self, row: &Row) -> &ProcessRecord {
        let mut processes = self.processes.iter().rev();
        let process = processes
            .find(|process| process.address == row.address && process.started <= row.created_ms);
        process.unwrap_or_else(|| panic!("no replica had the address {}", row.address))
    }

    /// Everything that explains the responses to a key: requests, rows and faults, in the order of
    /// their times.
    pub(crate) fn describe(&self, key: &str, rows: &[&Row]) -> String {
        let operation = &self.operations[key];
        let mut lines: Vec<(Ms, String)> = Vec::new();
        for attempt in operation.attempts.iter().chain(&operation.replays) {
            let Attempt {
                replica,
                from,
                until,
                outcome,
            } = attempt;
            let line = format!(
                "request to replica {replica}: {outcome} after {} ms",
                until - from
            );
            lines.push((*from, line));
        }
        for row in rows {
            let guarded = if row.guarded { "" } else { ", not guarded" };
            let replica = self.process(row).replica;
            lines.push((
                row.created_ms,
                format!("ROW {} by replica {replica}{guarded}", row.id),
            ));
        }
        let from = lines.iter().map(|line| line.0).min().unwrap_or(0);
        let until = lines.iter().map(|line| line.0).max().unwrap_or(0);
        for fault in &self.faults {
            if fault.overlaps(from.saturating_sub(1000), until + 1000) {
                let time = fault.until.saturating_sub(fault.from);
                let line = format!("{} ({:?} for {time} ms)", fault.description, fault.effect);
                lines.push((fault.from, line));
            }
        }
        lines.sort();
        let mut description = format!("key {key}, {:?}, times in ms:", operation.order);
        for (at, line) in lines {
            let at = i128::from(at) - i128::from(from);
            write!(description, "\n  {at:>6}  {line}").unwrap();
        }
        description
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Created {
                is_replay: true,
                body,
            } => write!(f, "replay {body}"),
            Self::Created {
                is_replay: false,
                body,
            } => write!(f, "response {body}"),
            Self::Rejected(reason) => write!(f, "rejected with {reason}"),
            Self::NoResponse(reason) => write!(f, "no response, {reason}"),
            Self::Wrong(response) => write!(f, "WRONG {response}"),
        }
    }
}
