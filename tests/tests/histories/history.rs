//! Chooses the events of one history, and checks the promises after each of them.

use std::{
    panic::AssertUnwindSafe,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures_util::FutureExt as _;
use tokio::{
    runtime::Builder,
    task::JoinSet,
    time::{advance, sleep},
};

use crate::{
    ledger::WEEK,
    operator::Operator,
    provider::DAY,
    replica::{Replica, Service},
    world::World,
};

const EVENTS: usize = 24;
const REPLICAS: usize = 3;
/// The operator needs four turns to close a journal in doubt, and more after faults.
const MAX_OPERATOR_TURNS: usize = 100;

/// Returns the log of the history. Panics with this log if a promise is broken.
pub(crate) fn run(seed: u64) -> String {
    let tokio = Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build();
    tokio.unwrap().block_on(async {
        let world = World::new(seed).await;
        let outcome = AssertUnwindSafe(History::new(&world).run())
            .catch_unwind()
            .await;
        let log = world.log.text();
        if let Err(violation) = outcome.unwrap_or(Err("see the panic above")) {
            panic!("{log}\nHISTORY_SEED={seed}: {violation}");
        }
        log
    })
}

struct History {
    world: Arc<World>,
    service: Service,
    /// Includes the dead replicas.
    replicas: Vec<Replica>,
    operator: Operator,
    requests: JoinSet<()>,
}

impl History {
    fn new(world: &Arc<World>) -> Self {
        let service = Service::random(world);
        world.log.write(format_args!("{service:?}"));
        Self {
            world: Arc::clone(world),
            service,
            replicas: Vec::new(),
            operator: Operator::new(world),
            requests: JoinSet::new(),
        }
    }

    async fn run(mut self) -> Result<(), &'static str> {
        self.request().await;
        for _ in 0..EVENTS {
            self.check().await?;
            match self.world.below(100) {
                0..32 => self.request().await,
                32..62 => self.pass_time().await,
                62..82 => self.operator.work().await,
                82..87 => self.operator.forget().await,
                87..92 => self.change_cart(),
                _ => self.thaw().await,
            }
        }
        self.check().await?;
        self.thaw().await;
        self.reconcile().await
    }

    async fn check(&mut self) -> Result<(), &'static str> {
        while let Some(request) = self.requests.try_join_next() {
            request.map_err(|_| "see the panic of a request above")?;
        }
        let needs_listing = self.world.providers().ledger.balance() > 0;
        let is_listed = needs_listing && self.operator.listed_journal().await.is_some();
        self.world.providers().ledger.check(is_listed)
    }

    fn live_replicas(&self) -> impl Iterator<Item = &Replica> {
        self.replicas
            .iter()
            .filter(|replica| !replica.process.is_dead())
    }

    async fn request(&mut self) {
        let chosen = self
            .live_replicas()
            .nth(self.world.below(REPLICAS))
            .cloned();
        let replica = chosen.unwrap_or_else(|| {
            let replica = Replica::start(&self.world, self.service, self.replicas.len() + 1);
            self.replicas.push(replica.clone());
            replica
        });
        let quantity = if self.world.percent(15) { 3 } else { 1 };
        self.requests.spawn(replica.request(quantity));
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

    /// Without any further request, the operator can return all money for which nothing was
    /// shipped.
    async fn reconcile(&mut self) -> Result<(), &'static str> {
        for replica in self.live_replicas() {
            replica.process.crash("at the end");
        }
        for _ in 0..MAX_OPERATOR_TURNS {
            advance(WEEK).await;
            self.let_replicas_work().await;
            self.check().await?;
            if self.operator.listed_journal().await.is_none() {
                return Ok(());
            }
            self.operator.work().await;
        }
        Err("the operator cannot close the journal")
    }
}
