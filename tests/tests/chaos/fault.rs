//! The faults. Each round contains all of them, in a random order and with random times.

use std::time::Duration;

use idempotent_tests::{
    proxy::{Proxy, Then},
    random::Random,
};

use crate::{
    cluster::{Cluster, REPLICAS},
    history::{Effect, FaultRecord, History, Ms, now, pause},
};

/// The shortest lease that a service can have.
pub(crate) const LEASE: Ms = 1000;
pub(crate) const STORE_TIMEOUT: Ms = 250;
/// A replica can be frozen this long without losing a lease. It renews its leases after a third of
/// their time.
const LEASE_IS_KEPT: Ms = 450;
/// A replica can be frozen this long without a failed command.
const NOTHING_FAILS: Ms = 100;
/// After an outage, a replica may need this long to notice that the store works again.
const RECOVERY: Ms = 2000;

#[derive(Debug, Clone, Copy)]
enum Kind {
    /// Kills a replica, and starts it again later.
    Kill,
    /// Disconnects a replica, and then kills it. The responses that it has not stored yet are lost.
    DisconnectAndKill,
    Freeze,
    /// The network is slow, but within the timeout of the store.
    Slow,
    /// Each command takes longer than the timeout of the store.
    TooSlow,
    LoseReplies(Then),
    Disconnect,
    /// Connections stay open, but carry nothing.
    Stall,
    /// The existing connections carry nothing any more, but new ones work.
    Strand,
    RestartEmptyRedis,
    FreezeRedis,
}

/// All faults of a round, with their shortest and longest time.
const FAULTS: [(Kind, Ms, Ms); 15] = [
    (Kind::Kill, 0, 100),
    (Kind::Kill, 500, 1500),
    (Kind::DisconnectAndKill, 100, 500),
    (Kind::Freeze, 20, NOTHING_FAILS),
    (Kind::Freeze, 1300, 2500),
    (Kind::Slow, 800, 1500),
    (Kind::TooSlow, 500, 1500),
    (Kind::LoseReplies(Then::Close), 300, 500),
    (Kind::LoseReplies(Then::Hang), 300, 500),
    (Kind::Disconnect, 20, 300),
    (Kind::Disconnect, 1300, 2000),
    (Kind::Stall, 50, 2000),
    (Kind::Strand, 500, 1000),
    (Kind::RestartEmptyRedis, 0, 1500),
    (Kind::FreezeRedis, 100, 1800),
];

#[derive(Debug, Clone)]
pub(crate) struct Fault {
    kind: Kind,
    replica: usize,
    ms: Ms,
    /// From 1 to 5: the number of lost replies, or the delay of a slow network in steps of 4 ms.
    strength: u64,
}

impl Fault {
    pub(crate) fn all(random: &mut Random) -> Vec<Self> {
        let mut faults = FAULTS;
        random.shuffle(&mut faults);
        // The loss of all data explains every second run of earlier orders. So it comes first.
        let at = faults
            .iter()
            .position(|fault| matches!(fault.0, Kind::RestartEmptyRedis));
        faults.swap(at.unwrap(), random.below(3));
        let faults = faults.into_iter().map(|(kind, least, most)| Self {
            kind,
            replica: random.below(REPLICAS),
            ms: random.between(least, most),
            strength: random.between(1, 5),
        });
        faults.collect()
    }

    /// Starts the fault, waits, and repairs everything.
    pub(crate) async fn run(&self, cluster: &Cluster) {
        let replica = &cluster.replicas[self.replica];
        let from = now();
        match self.kind {
            Kind::Kill => {
                self.kill(cluster);
                pause(self.ms).await;
                cluster.restart(self.replica);
            }
            Kind::DisconnectAndKill => {
                replica.proxy.cut();
                pause(self.ms).await;
                self.kill(cluster);
                replica.proxy.pass();
                self.record(cluster, Effect::Disconnected, from, now());
                cluster.restart(self.replica);
            }
            Kind::Freeze => {
                replica.freeze();
                pause(self.ms).await;
                replica.thaw();
                let effect = effect_of_pause(now() - from, Effect::Frozen);
                self.record(cluster, effect, from, now());
            }
            Kind::RestartEmptyRedis => {
                cluster.redis.lock().kill();
                self.record(cluster, Effect::DataLost, from, now());
                pause(self.ms).await;
                cluster.redis.lock().restart_empty();
                self.record(cluster, Effect::Disconnected, from, now() + RECOVERY);
            }
            Kind::FreezeRedis => {
                cluster.redis.lock().freeze();
                pause(self.ms).await;
                cluster.redis.lock().thaw();
                let effect = effect_of_pause(now() - from, Effect::Disconnected);
                self.record(cluster, effect, from, now() + RECOVERY);
            }
            _ => {
                let effect = self.disturb(&replica.proxy);
                pause(self.ms).await;
                replica.proxy.pass();
                self.record(cluster, effect, from, now() + RECOVERY);
            }
        }
    }

    fn kill(&self, cluster: &Cluster) {
        let from = now();
        cluster.kill(self.replica);
        self.record(cluster, Effect::Killed, from, now());
    }

    /// Disturbs the network of a replica.
    fn disturb(&self, proxy: &Proxy) -> Effect {
        match self.kind {
            Kind::Slow => {
                proxy.delay(Duration::from_millis(4 * self.strength));
                Effect::None
            }
            Kind::TooSlow => {
                proxy.delay(Duration::from_millis(STORE_TIMEOUT + 50));
                Effect::Disconnected
            }
            Kind::LoseReplies(then) => {
                proxy.lose_replies(usize::try_from(self.strength).unwrap(), then);
                // A connection that hangs is noticed only after a timeout.
                if then == Then::Close {
                    Effect::Disturbed
                } else {
                    Effect::Disconnected
                }
            }
            Kind::Stall => {
                proxy.stall();
                effect_of_pause(self.ms, Effect::Disconnected)
            }
            Kind::Strand => {
                proxy.strand();
                Effect::Disconnected
            }
            _ => {
                proxy.cut();
                Effect::Disconnected
            }
        }
    }

    fn record(&self, cluster: &Cluster, effect: Effect, from: Ms, until: Ms) {
        let affects_all = matches!(self.kind, Kind::RestartEmptyRedis | Kind::FreezeRedis);
        let replica = (!affects_all).then_some(self.replica);
        let affected = replica.map_or_else(
            || "all replicas".to_owned(),
            |replica| format!("replica {replica}"),
        );
        let description = format!("{:?} of {affected} for {} ms", self.kind, self.ms);
        cluster.history.add_fault(FaultRecord {
            description,
            effect,
            replica,
            from,
            until,
        });
    }
}

/// The effect of a pause. A long one has the effect `long`.
fn effect_of_pause(ms: Ms, long: Effect) -> Effect {
    if ms <= NOTHING_FAILS {
        Effect::None
    } else if ms <= LEASE_IS_KEPT {
        Effect::Disturbed
    } else {
        long
    }
}

/// Records when the machine itself pauses, because this has the effect of a frozen replica.
pub(crate) async fn watch_machine(history: &History) {
    const STEP: Ms = 10;
    let mut before = now();
    loop {
        pause(STEP).await;
        let ms = now() - before;
        if ms > STEP + NOTHING_FAILS {
            history.add_fault(FaultRecord {
                description: format!("pause of the machine for {ms} ms"),
                effect: effect_of_pause(ms, Effect::Frozen),
                replica: None,
                from: before,
                until: now(),
            });
        }
        before = now();
    }
}
