//! The points at which a service is killed: all log lines of one request, in their order.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// How the handlers are protected against duplicates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Mode {
    Transactional,
    Leased,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct KillPoint {
    /// The last log line of the service.
    pub(crate) line: &'static str,
    /// Whether the response is stored when this line is logged.
    pub(crate) is_stored: bool,
}

const EXTRACTION: [&str; 4] = [
    "received a request",
    "extracting from the head",
    "extracting from the body",
    "extracted everything",
];

const HANDLER: [&str; 10] = [
    "the handler begins",
    "the handler has begun a part",
    "the handler has written a row",
    "the handler has written its answer",
    "the handler ends its part",
    "the handler has ended its part",
    "the handler returns",
    "making the response",
    "judging the response",
    "reading the response",
];

const RESPONSE: [&str; 2] = ["sending the response", "sent half of the response"];

impl Mode {
    pub(crate) fn points(self) -> Vec<KillPoint> {
        let (claim, store, stored): (&[_], &[_], _) = match self {
            Self::Transactional => (
                &[
                    "beginning a transaction",
                    "claiming in the transaction",
                    "claimed in the transaction",
                ],
                &["recording in the transaction", "committing the transaction"],
                "committed the transaction",
            ),
            Self::Leased => (
                &["claim: sent to the store", "claim: answered by the store"],
                &["complete: sent to the store"],
                "complete: answered by the store",
            ),
        };
        let before = [&EXTRACTION[..], claim, &HANDLER, store].concat();
        let after = [&[stored][..], &RESPONSE].concat();
        let before = before.into_iter().map(|line| KillPoint {
            line,
            is_stored: false,
        });
        before
            .chain(after.into_iter().map(|line| KillPoint {
                line,
                is_stored: true,
            }))
            .collect()
    }

    /// The lease of the requests. A retry after a transaction must not wait for it.
    pub(crate) fn lease(self) -> Duration {
        match self {
            Self::Transactional => Duration::from_hours(1),
            Self::Leased => Duration::from_secs(1),
        }
    }
}
