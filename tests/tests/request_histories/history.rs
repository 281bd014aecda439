//! Chooses the events of one history.

use std::{mem, sync::Arc, time::Duration};

use idempotent_tests::{history::on_paused_time, http::Reply, stored_form::StoredForm};
use tokio::{
    task::JoinSet,
    time::{Instant, advance, sleep, timeout},
};

use crate::{
    process::Fault,
    replica::{Plan, Replica},
    world::{Ending, Operation, Payload, RETENTION, World},
};

const EVENTS: usize = 16;
const REPLICAS: usize = 3;
/// Even if all handlers and faults of a history follow one another, they end within this time.
const MAX_DURATION: Duration = Duration::from_mins(5);

const USUAL_PAYLOAD: Payload = Payload {
    target: "1",
    body: "tea",
};

/// Returns the log of the history. Panics with this log if a promise is broken.
pub(crate) fn run(seed: u64, form: StoredForm) -> String {
    on_paused_time(seed, async {
        let world = World::new(seed, form);
        world.log.record(seed, History::new(&world).run()).await
    })
}

struct History {
    world: Arc<World>,
    /// Includes the dead replicas.
    replicas: Vec<Replica>,
    /// Most requests belong to this operation, so that they meet each other.
    usual_operation: Operation,
    /// Without faults, nothing can excuse a second run or a key that stays taken.
    has_faults: bool,
    /// The requests to each replica.
    clients: Vec<JoinSet<Option<Reply>>>,
}

impl History {
    fn new(world: &Arc<World>) -> Self {
        Self {
            world: Arc::clone(world),
            replicas: Vec::new(),
            usual_operation: Operation {
                caller: "ann",
                key: "key",
                method: "POST",
                fails_open: world.percent(60),
            },
            has_faults: world.percent(85),
            clients: Vec::new(),
        }
    }

    async fn run(mut self) -> Result<(), &'static str> {
        for _ in 0..EVENTS {
            let replica = self.choose_replica();
            match self.world.below(100) {
                0..55 => self.send_requests(replica),
                _ if !self.has_faults => {}
                55..99 => self.begin_fault(replica),
                _ => self.lose_data(),
            }
            sleep(self.world.time_up_to(&[3, 3, 30, 300, 300, 1500])).await;
            self.world.log.check()?;
        }
        self.shut_down().await?;
        self.retry_late().await?;
        self.world.log.check()
    }

    /// Returns the number of a living replica, which may be a new one.
    fn choose_replica(&mut self) -> usize {
        let mut living = self.replicas.iter().filter(|it| !it.process.is_dead());
        if let Some(replica) = living.nth(self.world.below(REPLICAS)) {
            return replica.process.number;
        }
        let number = self.replicas.len();
        self.replicas.push(Replica::start(&self.world, number));
        self.clients.push(JoinSet::new());
        number
    }

    fn send_requests(&mut self, replica: usize) {
        for _ in 0..self.world.choose(&[1, 1, 2, 3]) {
            let request = self.replicas[replica].clone().request(self.plan());
            self.clients[replica].spawn(request);
        }
    }

    fn plan(&self) -> Plan {
        let world = &self.world;
        let mut operation = self.usual_operation;
        let mut payload = USUAL_PAYLOAD;
        match world.below(30) {
            0 => operation.caller = "bob",
            1 => operation.key = "KEY",
            2 => operation.method = "PUT",
            3 => operation.fails_open = !operation.fails_open,
            4 => payload.target = "2",
            5 => payload.target = "1?gift",
            6 | 7 => payload.body = "coffee",
            _ => {}
        }
        Plan {
            operation,
            payload,
            disconnects_after: world.percent(25).then(|| world.time_up_to(&[3, 100, 1000])),
            run_time: world.time_up_to(&[3, 300, 1500, 5000]),
            ending: match world.below(20) {
                0..8 => Ending::Success,
                8..16 => Ending::Failure,
                16 | 17 => Ending::Panic,
                18 => Ending::LargeResponse,
                _ => Ending::UnknownOutcome,
            },
        }
    }

    fn begin_fault(&self, replica: usize) {
        use Fault::{Busy, Crashed, Frozen, Lossy, Refused, Silent, Slow};

        let world = &self.world;
        let process = &self.replicas[replica].process;
        if process.fault().is_some() {
            return;
        }
        let fault = world.choose(&[Slow, Busy, Lossy, Refused, Refused, Silent, Frozen, Crashed]);
        let duration = match fault {
            Crashed => 10 * RETENTION,
            _ => world.time_up_to(&[200, 1000, 5000]),
        };
        world.log.write(format_args!(
            "replica {replica} gets {fault:?} for {duration:?}"
        ));
        process.begin_fault(fault, duration);
    }

    fn lose_data(&self) {
        self.world.log.write("the store loses its data");
        self.world.store.clear();
        self.world.facts.lock().data_lost_at = Some(Instant::now());
    }

    /// Each living replica answers its clients, and then drains.
    async fn shut_down(&mut self) -> Result<(), &'static str> {
        for (replica, clients) in self.replicas.iter().zip(&mut self.clients) {
            if replica.process.is_dead() {
                continue;
            }
            replica.process.until_fault_ends().await;
            let answered = timeout(MAX_DURATION, mem::take(clients).join_all()).await;
            answered.map_err(|_| "a request gets no response")?;
            let drained = replica.runtime.drain(MAX_DURATION).await;
            drained.map_err(|_| "a replica does not drain")?;
            let health = replica.runtime.health().await;
            if (health.pending_writes, health.pending_bytes) != (0, 0) {
                return Err("a write is pending after the drain");
            }
            // The process exits, so the library cannot write anything after its drain.
            replica.process.begin_fault(Fault::Frozen, 10 * RETENTION);
        }
        Ok(())
    }

    /// Retries each operation shortly before the retention ends, and the usual one after that.
    async fn retry_late(&self) -> Result<(), &'static str> {
        let world = &self.world;
        let mut operations = Vec::new();
        for request in &world.facts.lock().requests {
            if !operations.contains(&request.operation) {
                operations.push(request.operation);
            }
        }
        // The last slow commands arrive.
        sleep(Duration::from_millis(750)).await;
        advance(RETENTION.saturating_sub(MAX_DURATION)).await;
        let replica = Replica::start(world, self.replicas.len());
        let retry = async |operation| {
            let plan = Plan {
                operation,
                payload: USUAL_PAYLOAD,
                disconnects_after: None,
                run_time: Duration::ZERO,
                ending: Ending::Success,
            };
            replica.clone().request(plan).await.unwrap()
        };
        let retried_at = Instant::now();
        for operation in operations {
            if retry(operation).await.problem().ends_with("in-flight") {
                return Err("a claim outlives its lease");
            }
        }
        world.facts.lock().check_end(retried_at)?;

        advance(2 * MAX_DURATION).await;
        retry(self.usual_operation).await;
        Ok(())
    }
}
