//! The requests of a test: their bodies and their processes.

use std::fmt;
use std::ops::Index;

/// At most this many requests.
pub(crate) const MOST: usize = 4;

/// The number of a request, which is its token too: what is known of a request follows from its
/// token.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Id(u8);

impl Id {
    /// All possible numbers.
    const ALL: [Self; MOST] = [Self(0), Self(1), Self(2), Self(3)];

    /// The place of this request in a list of all.
    pub(crate) const fn place(self) -> usize {
        self.0 as usize
    }
}

impl fmt::Debug for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", char::from(b'A' + self.0))
    }
}

/// One request, as its client sends it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Sender {
    /// The number of its body. The first request has the body 0.
    pub(crate) body: u8,
    /// The number of the process that gets it.
    pub(crate) replica: u8,
}

/// All requests for the key, at most [`MOST`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cast(pub &'static [Sender]);

/// Requests with the body of the first request or with another one, in two processes.
const HERE: Sender = Sender {
    body: 0,
    replica: 0,
};
const THERE: Sender = Sender {
    body: 0,
    replica: 1,
};
const OTHER_HERE: Sender = Sender {
    body: 1,
    replica: 0,
};
const OTHER_THERE: Sender = Sender {
    body: 1,
    replica: 1,
};

impl Cast {
    /// The original, a duplicate on another replica, a duplicate beside the original.
    pub(crate) const SAME: Self = Self(&[HERE, THERE, HERE]);
    /// The original, a duplicate on another replica, and another body beside that duplicate.
    pub(crate) const MIXED: Self = Self(&[HERE, THERE, OTHER_THERE]);
    /// The original and another body, on one replica.
    pub(crate) const TWO_BODIES: Self = Self(&[HERE, OTHER_HERE]);
    /// The original, a duplicate and another body in one process.
    pub(crate) const PROCESS: Self = Self(&[HERE, HERE, OTHER_HERE]);
    /// The original, two duplicates and another body in one process.
    pub(crate) const PROCESS_OF_FOUR: Self = Self(&[HERE, HERE, HERE, OTHER_HERE]);
    /// Four of the same, on two replicas.
    pub(crate) const FOUR_SAME: Self = Self(&[HERE, THERE, HERE, THERE]);
    /// Three of the same and another body, on two replicas.
    pub(crate) const FOUR_MIXED: Self = Self(&[HERE, THERE, HERE, OTHER_THERE]);
    /// Two of the same and two of another body, on two replicas.
    pub(crate) const FOUR_PAIRS: Self = Self(&[HERE, THERE, OTHER_HERE, OTHER_THERE]);
    /// The requests with which all general promises are checked.
    pub(crate) const BOTH: [Self; 2] = [Self::SAME, Self::MIXED];

    /// Every request.
    pub(crate) fn everyone(self) -> impl Iterator<Item = Id> {
        Id::ALL.into_iter().take(self.0.len())
    }

    /// Every request but `i`.
    pub(crate) fn others(self, i: Id) -> impl Iterator<Item = Id> {
        self.everyone().filter(move |&j| j != i)
    }

    /// Whether two requests have the same body, and so the same fingerprint.
    pub(crate) fn same_request(self, a: Id, b: Id) -> bool {
        self[a].body == self[b].body
    }

    /// Whether two requests are served by the same replica.
    pub(crate) fn same_replica(self, a: Id, b: Id) -> bool {
        self[a].replica == self[b].replica
    }
}

impl Index<Id> for Cast {
    type Output = Sender;

    #[expect(
        clippy::indexing_slicing,
        reason = "ids come from `everyone`, which ends with the cast"
    )]
    fn index(&self, id: Id) -> &Sender {
        &self.0[id.place()]
    }
}
