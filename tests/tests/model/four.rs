//! Four requests with one key in two processes, with several faults at the same time.
//!
//! The two smallest walks always run. The others visit up to 4.5 million states each, take a minute
//! and up to 2 GB of memory together, and find nothing that three requests do not show. Run them
//! with `cargo test --test model -- --ignored`.

use crate::cast::Cast;
use crate::check::walk;
use crate::explore::Question;
use crate::faults::Faults;
use crate::properties::*;
use crate::rules::Rules;
use crate::state::Protocol;

const NONE: Faults = Faults::NONE;
const TWO_PAUSES_CRASH: Faults = Faults {
    pause: 2,
    ..Faults::CRASH
};
const UNRELIABLE: Faults = Faults {
    reply_lost: 1,
    unreachable: 1,
    late: 1,
    ..NONE
};
const PAUSE_CRASH_UNREACHABLE: Faults = Faults {
    unreachable: 1,
    ..Faults::PAUSE_CRASH
};

/// Second runs after which two clients get different answers.
const DISAGREEMENT: [Question<Protocol>; 5] = [
    S1_TWO_SUCCESSES,
    S4_CONVERTED,
    S5_DISAGREE,
    BY_PAUSE,
    BY_CRASH,
];

fn questions() -> Vec<Question<Protocol>> {
    let mut all = vec![S1_TWO_SUCCESSES, S3_RAN_OVER, S4_CONVERTED];
    all.extend([S5_DISAGREE, S5_REPLAYS_DISAGREE, L1_BLOCKED, ORPHAN]);
    all.extend(ALWAYS);
    all.extend(DOUBLE_RUNS);
    all.extend(AVOIDABLE);
    all
}

/// Checks that exactly these questions have the answer "yes", and that every path ends.
#[track_caller]
fn finds<const N: usize>(
    rules: Rules,
    faults: Faults,
    cast: Cast,
    expected: [Question<Protocol>; N],
) {
    let walk = walk(rules, faults, cast, &questions());
    let mut found = walk.names();
    let mut expected = expected.map(|question| question.name);
    found.sort_unstable();
    expected.sort_unstable();
    assert_eq!(found, expected, "{faults:?} {cast:?} {:#?}", walk.hits);
    assert!(walk.finite, "{faults:?} {cast:?}");
}

/// After a lost lease and a crash there are second runs, but all clients get the same answer.
#[test]
fn lost_leases_cost_runs_but_not_answers() {
    let closed = Rules::engine().closed();
    let runs = [S1_TWO_SUCCESSES, S4_CONVERTED, BY_PAUSE, BY_CRASH];
    finds(closed, Faults::PAUSE_CRASH, Cast::FOUR_SAME, runs);
}

/// If one request has another body, and two leases are lost, two clients can get different answers.
/// Three requests are enough for this.
#[test]
fn two_lost_leases_and_another_body() {
    let closed = Rules::engine().closed();
    finds(closed, TWO_PAUSES_CRASH, Cast::FOUR_MIXED, DISAGREEMENT);
}

#[test]
#[ignore = "long run: pass `--ignored`"]
fn lost_leases_and_two_pairs_or_a_lost_reply() {
    let closed = Rules::engine().closed();
    finds(closed, TWO_PAUSES_CRASH, Cast::FOUR_PAIRS, DISAGREEMENT);
    // If the answer to a record is lost, one lost lease is enough.
    let faults = Faults {
        reply_lost: 1,
        ..Faults::PAUSE_CRASH
    };
    finds(closed, faults, Cast::FOUR_MIXED, DISAGREEMENT);
}

/// If no handler runs without a claim, an unreliable network causes no second run. The plain design
/// runs twice.
#[test]
#[ignore = "long run: pass `--ignored`"]
fn an_unreliable_network() {
    let closed = Rules::engine().closed();
    let faults = Faults {
        unreachable: 2,
        ..UNRELIABLE
    };
    finds(closed, faults, Cast::FOUR_MIXED, [ORPHAN]);
    finds(closed, UNRELIABLE, Cast::FOUR_SAME, [ORPHAN]);
    let plain = [
        S1_TWO_SUCCESSES,
        S5_DISAGREE,
        L1_BLOCKED,
        ORPHAN,
        BY_UNDELIVERED,
        A1_AFTER_TOLD,
        A5_UNREPORTED,
    ];
    let rules = Rules::plain().closed();
    finds(rules, UNRELIABLE, Cast::FOUR_MIXED, plain);
}

/// If handlers run without a claim, only those second runs are left that nothing can prevent.
#[test]
#[ignore = "long run: pass `--ignored`"]
fn fail_open_leaves_nothing_avoidable() {
    let (open, cast) = (Rules::engine(), Cast::FOUR_MIXED);
    let inherent = [
        S1_TWO_SUCCESSES,
        S3_RAN_OVER,
        S4_CONVERTED,
        S5_DISAGREE,
        BY_FAIL_OPEN,
        BY_PAUSE,
        BY_CRASH,
    ];
    finds(open, PAUSE_CRASH_UNREACHABLE, cast, inherent);
    let loss = Faults {
        loss: 1,
        ..Faults::PAUSE_UNREACHABLE
    };
    let inherent = [
        S1_TWO_SUCCESSES,
        S3_RAN_OVER,
        S4_CONVERTED,
        S5_DISAGREE,
        BY_FAIL_OPEN,
        BY_PAUSE,
        BY_LOSS,
    ];
    finds(open, loss, cast, inherent);
    let failover = Faults {
        reply_lost: 1,
        ..Faults::FAILOVER
    };
    let inherent = [
        S1_TWO_SUCCESSES,
        S3_RAN_OVER,
        S4_CONVERTED,
        S5_DISAGREE,
        ORPHAN,
        BY_FAIL_OPEN,
        BY_LOSS,
    ];
    finds(open, failover, cast, inherent);
    let unreachable = Faults {
        unreachable: 3,
        ..NONE
    };
    let inherent = [
        S1_TWO_SUCCESSES,
        S4_CONVERTED,
        S5_DISAGREE,
        S5_REPLAYS_DISAGREE,
        BY_FAIL_OPEN,
    ];
    finds(open, unreachable, Cast::FOUR_SAME, inherent);
}

/// The plain design has every second run and wrong answer that the rules prevent.
#[test]
#[ignore = "long run: pass `--ignored`"]
fn the_plain_design_has_every_avoidable_case() {
    let mut expected = [
        S1_TWO_SUCCESSES,
        S3_RAN_OVER,
        S5_DISAGREE,
        ORPHAN,
        BY_FAIL_OPEN,
        BY_PAUSE,
        BY_CRASH,
        BY_UNDELIVERED,
    ]
    .map(|question| question.name)
    .to_vec();
    expected.extend(AVOIDABLE.iter().map(|question| question.name));
    let plain = Rules::plain();
    let walk = walk(
        plain,
        PAUSE_CRASH_UNREACHABLE,
        Cast::FOUR_MIXED,
        &questions(),
    );
    let mut found = walk.names();
    found.sort_unstable();
    expected.sort_unstable();
    assert_eq!(found, expected);
}
