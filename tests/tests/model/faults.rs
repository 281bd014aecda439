//! How often each fault may still happen.

/// A budget of faults. A walk tries every moment for each of them, and also that it never happens.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct Faults {
    /// The store carries out a command, and the answer is lost.
    pub(crate) reply_lost: u8,
    /// A command never reaches the store, and the sender knows only that it failed.
    pub(crate) unreachable: u8,
    /// The sender gets no answer in time, and the store carries out the command later.
    pub(crate) late: u8,
    /// A process crashes with all its requests.
    pub(crate) crash: u8,
    /// The process of a running request is paused or disconnected until the lease has expired.
    pub(crate) pause: u8,
    /// The store restarts empty.
    pub(crate) loss: u8,
    /// A replica of the store that lacks the last write becomes the new store.
    pub(crate) failover: u8,
    /// The retention of a record is over, or of a claim that was kept after its lease.
    pub(crate) retention: u8,
}

impl Faults {
    /// Nothing goes wrong.
    pub(crate) const NONE: Self = Self {
        reply_lost: 0,
        unreachable: 0,
        late: 0,
        crash: 0,
        pause: 0,
        loss: 0,
        failover: 0,
        retention: 0,
    };
    /// Two replies are lost.
    pub(crate) const REPLY_LOST: Self = Self {
        reply_lost: 2,
        ..Self::NONE
    };
    /// Two commands never arrive.
    pub(crate) const UNREACHABLE: Self = Self {
        unreachable: 2,
        ..Self::NONE
    };
    /// Two commands are carried out late.
    pub(crate) const LATE: Self = Self {
        late: 2,
        ..Self::NONE
    };
    /// One process crashes.
    pub(crate) const CRASH: Self = Self {
        crash: 1,
        ..Self::NONE
    };
    /// One running request loses its lease.
    pub(crate) const PAUSE: Self = Self {
        pause: 1,
        ..Self::NONE
    };
    /// The store restarts empty once.
    pub(crate) const LOSS: Self = Self {
        loss: 1,
        ..Self::NONE
    };
    /// One failover to a replica that lacks the last write.
    pub(crate) const FAILOVER: Self = Self {
        failover: 1,
        ..Self::NONE
    };
    /// One retention ends.
    pub(crate) const RETENTION: Self = Self {
        retention: 1,
        ..Self::NONE
    };
    /// A lost lease and a crash.
    pub(crate) const PAUSE_CRASH: Self = Self {
        pause: 1,
        ..Self::CRASH
    };
    /// A lost lease and a command that never arrives.
    pub(crate) const PAUSE_UNREACHABLE: Self = Self {
        unreachable: 1,
        ..Self::PAUSE
    };
    /// An empty restart and a lost lease.
    pub(crate) const LOSS_PAUSE: Self = Self {
        loss: 1,
        ..Self::PAUSE
    };
    /// A command that is carried out late, and a crash.
    pub(crate) const LATE_CRASH: Self = Self {
        late: 1,
        ..Self::CRASH
    };

    /// What the network alone can do.
    pub(crate) const NETWORK: [Self; 3] = [Self::REPLY_LOST, Self::UNREACHABLE, Self::LATE];
    /// The faults with which all general promises are checked.
    pub(crate) const MATRIX: [Self; 13] = [
        Self::NONE,
        Self::CRASH,
        Self::PAUSE,
        Self::LOSS,
        Self::FAILOVER,
        Self::RETENTION,
        Self::REPLY_LOST,
        Self::UNREACHABLE,
        Self::LATE,
        Self::PAUSE_CRASH,
        Self::PAUSE_UNREACHABLE,
        Self::LOSS_PAUSE,
        Self::LATE_CRASH,
    ];
}
