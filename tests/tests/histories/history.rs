//! Chooses the events of one history, and checks the promises after each of them.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use idempotent_tests::{history::on_paused_time, stored_form::StoredForm};
use tokio::{
    task::JoinSet,
    time::{advance, sleep},
};

use crate::{
    call::CALL_GRACE_PERIOD,
    customer,
    ledger::{PaymentStatus, WEEK},
    operator::Operator,
    provider::DAY,
    replica::{Replica, Service},
    world::World,
};

const EVENTS: usize = 20;
const REPLICAS: usize = 3;
/// After the faults, a journal must end within this many turns. A turn is a minute or a day.
const MAX_FINAL_TURNS: usize = 16;

/// Returns the log of the history. Panics with this log if a promise is broken.
pub(crate) fn run(seed: u64, form: StoredForm) -> String {
    on_paused_time(seed, async {
        let world = World::new(seed, form).await;
        world.log.record(seed, History::new(&world).run()).await
    })
}

struct History {
    world: Arc<World>,
    service: Service,
    /// Includes the dead replicas.
    replicas: Vec<Replica>,
    operator: Operator,
    customer_retries: bool,
    /// Requests, jobs, webhooks and drains.
    tasks: JoinSet<()>,
}

impl History {
    fn new(world: &Arc<World>) -> Self {
        let service = Service::random(world);
        world.log.write(format_args!("{service:?}"));
        let customer_retries = world.percent(70);
        if !customer_retries {
            world.log.write("the customer never retries");
        }
        Self {
            world: Arc::clone(world),
            service,
            replicas: Vec::new(),
            operator: Operator::new(world),
            customer_retries,
            tasks: JoinSet::new(),
        }
    }

    async fn run(mut self) -> Result<(), &'static str> {
        self.buy().await;
        for _ in 0..EVENTS {
            self.check().await?;
            if self.service.has_waits() && self.world.percent(30) {
                self.payment_event().await;
                continue;
            }
            match self.world.below(100) {
                0..26 if self.customer_retries => self.buy().await,
                0..26 => drop(self.choose_replica()),
                26..56 => self.pass_time().await,
                56..70 => self.operator.work().await,
                70..76 => self.operator.forget().await,
                76..79 => self.operator.pause().await,
                79..84 => self.operator.resume().await,
                84..87 => self.operator.cancel().await,
                87..90 => self.drain().await,
                90..94 => self.change_cart(),
                94 if self.customer_retries => self.crash_repeatedly().await,
                _ => self.thaw().await,
            }
        }
        self.check().await?;
        self.finish_without_customer().await
    }

    async fn payment_event(&mut self) {
        let replica = self.choose_replica();
        match self.world.below(100) {
            0..20 => customer::act(&self.world, "between checks"),
            // The webhook is early, late or repeated, or it is forged with the right id.
            20..65 => drop(self.tasks.spawn(replica.webhook())),
            65..70 => drop(self.tasks.spawn(replica.forged_webhook())),
            _ if !self.world.is_waiting() => {}
            70..88 => self.wake_frozen_check().await,
            _ => self.crash_repeatedly_in_checks().await,
        }
        self.let_replicas_work().await;
    }

    async fn check(&mut self) -> Result<(), &'static str> {
        while let Some(task) = self.tasks.try_join_next() {
            task.map_err(|_| "see the panic of a task above")?;
        }
        let journal = self.operator.listed_journal().await;
        if let Some(journal) = &journal {
            self.operator.check_parking(journal)?;
        }
        self.world.providers().ledger.check(journal.is_some())?;
        self.world.log.check()
    }

    fn serving_replicas(&self) -> impl Iterator<Item = &Replica> {
        self.replicas
            .iter()
            .filter(|replica| !replica.process.is_dead() && !replica.process.is_draining())
    }

    /// Sometimes starts a new replica.
    fn choose_replica(&mut self) -> Replica {
        let position = self.world.below(REPLICAS);
        let chosen = self.serving_replicas().nth(position).cloned();
        chosen.unwrap_or_else(|| self.start_replica())
    }

    fn start_replica(&mut self) -> Replica {
        let replica = Replica::start(&self.world, self.service, self.replicas.len() + 1);
        self.replicas.push(replica.clone());
        self.tasks.spawn(replica.clone().drain_at_shutdown());
        self.tasks.spawn(replica.clone().receive_webhooks());
        replica
    }

    async fn buy(&mut self) {
        let replica = self.choose_replica();
        let quantity = if self.world.percent(15) { 3 } else { 1 };
        self.tasks.spawn(replica.buy(quantity));
        if self.world.percent(5) {
            self.world
                .log
                .write("two replicas get the purchase at once");
            let other = self.choose_replica();
            self.tasks.spawn(other.buy(self.world.choose(&[1, 3])));
        }
        self.let_replicas_work().await;
    }

    /// The backoff after crashes needs three lost attempts in a row, which are too rare by chance.
    async fn crash_repeatedly(&mut self) {
        for _ in 0..3 {
            let replica = self.choose_replica();
            self.tasks.spawn(replica.buy(1));
            sleep(Duration::from_millis(self.world.choose(&[3, 4, 5]))).await;
            for replica in self.serving_replicas() {
                replica.process.crash("with all others");
            }
            advance(CALL_GRACE_PERIOD).await;
        }
    }

    /// Each webhook comes after the lease of the last attempt, and the last ones during the backoff.
    async fn crash_repeatedly_in_checks(&mut self) {
        for _ in 0..5 {
            if self.provoke_check().await {
                for replica in self.serving_replicas() {
                    replica.process.crash("with all others");
                }
                self.outlast_lease().await;
            }
        }
    }

    /// An owner whose lease has ended can still store its old "not yet".
    async fn wake_frozen_check(&mut self) {
        if self.provoke_check().await {
            for replica in self.serving_replicas() {
                replica.process.freeze("with all others");
            }
            self.outlast_lease().await;
            self.operator.resend_webhook().await;
            self.thaw().await;
        }
    }

    /// Sends a webhook. Returns true as soon as a check is running, or false if none follows.
    async fn provoke_check(&mut self) -> bool {
        let checks = self.world.wake_ups().checks;
        let replica = self.choose_replica();
        self.tasks.spawn(replica.webhook());
        for _ in 0..10 {
            sleep(Duration::from_millis(1)).await;
            if self.world.wake_ups().checks > checks {
                return true;
            }
        }
        false
    }

    async fn outlast_lease(&self) {
        advance(self.service.lease + Duration::from_secs(1)).await;
    }

    async fn drain(&mut self) {
        self.choose_replica().process.shutdown.notify_one();
        self.let_replicas_work().await;
    }

    fn change_cart(&self) {
        let cart = &self.world.cart;
        let price = if cart.load(Relaxed) == 5 { 5000 } else { 5 };
        cart.store(price, Relaxed);
        self.world
            .log
            .write(format_args!("client changes the cart to {price}"));
    }

    async fn thaw(&self) {
        for replica in &self.replicas {
            replica.process.thaw();
        }
        self.let_replicas_work().await;
    }

    /// The clock jumps, because the background tasks of a runtime wake up ten times a second.
    async fn pass_time(&self) {
        let world = &self.world;
        let time = match world.below(10) {
            0..3 => world.time_below(Duration::from_secs(20)),
            3..6 => world.time_below(Duration::from_mins(3)),
            6 => {
                let left = world.providers().until_key_expires();
                left.saturating_sub(world.time_below(Duration::from_mins(2)))
            }
            7 | 8 => world.time_below(3 * DAY),
            _ => WEEK / 2 + world.time_below(WEEK),
        };
        advance(time).await;
        self.let_replicas_work().await;
    }

    /// A command takes about a millisecond. So the next event sometimes meets a running request.
    async fn let_replicas_work(&self) {
        let millis = self.world.choose(&[1, 3, 6, 30, 30, 30, 30, 120]);
        sleep(Duration::from_millis(millis)).await;
    }

    /// Once the faults have ended, the worker brings the journal to a response. No request and no
    /// webhook helps, and the operator only resumes, and decides calls that are parked.
    async fn finish_without_customer(&mut self) -> Result<(), &'static str> {
        self.world.end_faults();
        if self.world.percent(50) {
            for replica in self.serving_replicas() {
                replica.process.crash("at the end");
            }
        }
        self.thaw().await;
        if !self.serving_replicas().any(|replica| replica.has_worker) {
            self.start_replica();
        }
        for turn in 1..=MAX_FINAL_TURNS {
            if self.world.providers().ledger.payment() == Some(PaymentStatus::Processing) {
                customer::act(&self.world, "at the end");
            }
            // A provider that repeats a 500 must forget its key.
            advance(if turn % 4 == 0 {
                DAY
            } else {
                CALL_GRACE_PERIOD
            })
            .await;
            sleep(Duration::from_millis(50)).await;
            self.check().await?;
            let Some(journal) = self.operator.listed_journal().await else {
                // The check has found that nobody is owed money or goods.
                return Ok(());
            };
            self.operator.unblock(&journal).await;
            // A workflow that has read the cart outside a step needs its old cart.
            self.change_cart();
        }
        Err("the worker does not finish the journal")
    }
}
