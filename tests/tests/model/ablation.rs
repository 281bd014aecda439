//! Each rule of the engine is needed: without it, a promise is broken.
//!
//! Each mistake of an implementation also breaks a promise. This shows that the tests in
//! `promises.rs` can fail.

use crate::cast::Cast;
use crate::check::{never, reaches, walk};
use crate::explore::Question;
use crate::faults::Faults;
use crate::properties::*;
use crate::rules::{Complete, Mistake, Rule, Rules};
use crate::state::Protocol;

const RETENTION_REPLY_LOST: Faults = Faults {
    retention: 1,
    ..Faults::REPLY_LOST
};

/// Checks that the answer to `question` is "never" with this rule. Without the rule, `length` steps
/// lead to such a state.
#[track_caller]
fn needed(rules: Rules, rule: Rule, faults: Faults, question: Question<Protocol>, length: usize) {
    let broken = rules.without(rule);
    replaced(rules, broken, faults, question, length);
}

/// Checks that the answer to `question` is "never" in the design `sound`, but not in the design
/// `broken`.
#[track_caller]
fn replaced(
    sound: Rules,
    broken: Rules,
    faults: Faults,
    question: Question<Protocol>,
    length: usize,
) {
    let questions = [question];
    never(sound, faults, &questions);
    let [question] = questions;
    reaches(broken, faults, Cast::MIXED, &question, length);
}

/// The engine with both values of `on_store_failure`.
fn both() -> [Rules; 2] {
    [Rules::engine(), Rules::engine().closed()]
}

/// Without rule 1, a request waits for itself if the answer to its claim was lost.
#[test]
fn rule_1_one_token() {
    for rules in both() {
        let broken = rules.without(Rule::OneToken);
        for cast in Cast::BOTH {
            assert!(walk(rules, Faults::REPLY_LOST, cast, &[]).finite);
            assert!(!walk(broken, Faults::REPLY_LOST, cast, &[]).finite);
        }
    }
}

/// Without rule 2, the store can ignore a record, and the handler runs again. After a lost lease,
/// two clients can get different answers.
#[test]
fn rule_2_first_success() {
    for rules in both() {
        let rule = Rule::FirstSuccess;
        for faults in [Faults::PAUSE, Faults::LOSS, Faults::FAILOVER] {
            needed(rules, rule, faults, A1_AFTER_TOLD, 11);
        }
        for faults in [Faults::PAUSE, Faults::PAUSE_CRASH] {
            needed(rules, rule, faults, S5_DISAGREE, 9);
        }
    }
}

/// It is not enough if a record is stored where there is no entry, or only a duplicate's claim. A
/// request with another body may have claimed the key.
#[test]
fn rule_2_over_anybodys_claim() {
    for rules in both() {
        let strict = rules.completing(Complete::Strict);
        replaced(rules, strict, Faults::PAUSE, A1_AFTER_TOLD, 7);
        replaced(rules, strict, Faults::PAUSE, S5_DISAGREE, 9);
        let duplicates = rules.completing(Complete::OverDuplicate);
        replaced(rules, duplicates, Faults::PAUSE, A1_AFTER_TOLD, 11);
        replaced(rules, duplicates, Faults::PAUSE, S5_DISAGREE, 13);
    }
}

/// Without rule 3, the client of a second run gets a response that differs from the record.
#[test]
fn rule_3_answer_from_record() {
    for rules in both() {
        let rule = Rule::AnswerFromRecord;
        for faults in [Faults::PAUSE, Faults::PAUSE_CRASH] {
            needed(rules, rule, faults, S5_DISAGREE, 9);
        }
        for faults in [Faults::PAUSE, Faults::LOSS, Faults::FAILOVER] {
            needed(rules, rule, faults, S7_FAILED_BESIDE, 9);
        }
    }
}

/// Without rule 4, a running request does not get its claim back after the store has lost it.
#[test]
fn rule_4_renew_restores() {
    for rules in both() {
        for faults in [Faults::PAUSE, Faults::LOSS, Faults::FAILOVER] {
            needed(rules, Rule::RenewRestores, faults, A2_AFTER_RENEWAL, 6);
        }
    }
}

/// Without rule 5, one lost packet is enough for a second run.
#[test]
fn rule_5_report_kept() {
    let (rule, unreachable) = (Rule::ReportKept, Faults::UNREACHABLE);
    for (rules, unreported) in both().into_iter().zip([8, 9]) {
        needed(rules, rule, unreachable, BY_UNDELIVERED, 10);
        needed(rules, rule, unreachable, A5_UNREPORTED, unreported);
        needed(rules, rule, unreachable, ORPHAN, 5);
    }
    let closed = Rules::engine().closed();
    needed(closed, rule, unreachable, S1_TWO_SUCCESSES, 10);
}

/// If a record is sent again after its retention, it is stored a second time.
#[test]
fn rule_5_ends_with_the_retention() {
    for rules in both() {
        let broken = rules.mistaken(Mistake::ReportOutlivesRetention);
        replaced(rules, broken, RETENTION_REPLY_LOST, R1_RESURRECTED, 7);
    }
}

/// Without rule 6, a request can release its key after a success, if it got no answer to its
/// record. Then a duplicate runs.
#[test]
fn rule_6_report_once() {
    for rules in both() {
        needed(
            rules,
            Rule::ReportOnce,
            Faults::UNREACHABLE,
            S6_UNEXPLAINED,
            8,
        );
        let strict = rules.completing(Complete::Strict);
        needed(
            strict,
            Rule::ReportOnce,
            Faults::UNREACHABLE,
            S6_UNEXPLAINED,
            8,
        );
    }
    let closed = Rules::engine().closed();
    needed(closed, Rule::ReportOnce, Faults::LATE, S6_UNEXPLAINED, 8);
}

/// Without rule 7, a request can run beside another one that it has seen.
#[test]
fn rule_7_seen_stays_guarded() {
    let rules = Rules::engine();
    for faults in [Faults::REPLY_LOST, Faults::UNREACHABLE] {
        needed(rules, Rule::SeenStaysGuarded, faults, A3_AFTER_BUSY, 9);
    }
}

/// Without rule 8, two requests of one process can run without a claim at the same time, also with
/// different bodies.
#[test]
fn rule_8_once_per_process() {
    let rules = Rules::engine();
    let broken = rules.without(Rule::OncePerProcess);
    for faults in [Faults::REPLY_LOST, Faults::UNREACHABLE] {
        never(rules, faults, &[A4_IN_REPLICA]);
        reaches(broken, faults, Cast::SAME, &A4_IN_REPLICA, 5);
    }
    let once = Faults {
        unreachable: 1,
        ..Faults::NONE
    };
    let beside = walk(rules, once, Cast::TWO_BODIES, &[S3_RAN_OVER]);
    assert!(beside.hits.is_empty());
    reaches(broken, once, Cast::TWO_BODIES, &S3_RAN_OVER, 5);
}

/// Without rule 9, the success of a run without a claim is never stored. If its claim reached the
/// store late, it stays there.
#[test]
fn rule_9_unguarded_reports() {
    let (rules, rule) = (Rules::engine(), Rule::UnguardedReports);
    needed(rules, rule, Faults::UNREACHABLE, A5_UNREPORTED, 6);
    needed(rules, rule, Faults::REPLY_LOST, A5_UNREPORTED, 8);
    needed(rules, rule, Faults::REPLY_LOST, ORPHAN, 4);
}

/// Without rule 10, the claim of a rejected request can block the key.
#[test]
fn rule_10_rejection_releases() {
    for (rules, steps) in both().into_iter().zip([7, 3]) {
        needed(
            rules,
            Rule::RejectionReleases,
            Faults::REPLY_LOST,
            ORPHAN,
            steps,
        );
    }
}

/// Without rule 11, the handler runs twice without any fault.
#[test]
fn rule_11_claim_again() {
    for rules in both() {
        needed(rules, Rule::ClaimAgain, Faults::NONE, S1_TWO_SUCCESSES, 8);
        needed(rules, Rule::ClaimAgain, Faults::NONE, S6_UNEXPLAINED, 7);
    }
}

/// Without rule 12, a renewal that arrives after the release claims the key again.
#[test]
fn rule_12_in_order() {
    let closed = Rules::engine().closed().with(Rule::InOrder);
    let late = Faults::LATE_CRASH;
    needed(closed, Rule::InOrder, late, ORPHAN, 6);
    let unknown = closed.with(Rule::UnknownOutcome);
    needed(unknown, Rule::InOrder, late, T1_FALSE_UNKNOWN, 10);
}

/// Without rule 13, a retry can run a second time after a crash or a lost lease.
#[test]
fn rule_13_unknown_outcome() {
    let rules = Rules::engine().closed().with(Rule::UnknownOutcome);
    let rule = Rule::UnknownOutcome;
    needed(rules, rule, Faults::CRASH, S1_TWO_SUCCESSES, 9);
    needed(rules, rule, Faults::PAUSE, S1_TWO_SUCCESSES, 7);
}

/// Each mistake of an implementation breaks a promise that is kept without the mistake.
#[test]
fn every_mistake_breaks_a_promise() {
    let plain = Faults::NONE;
    let pause = Faults::PAUSE;
    for rules in both() {
        for (mistake, faults, question, length) in [
            (Mistake::ReleaseFreesAny, plain, S4_TOUCHED, 9),
            (Mistake::ReleaseFreesAny, plain, S6_UNEXPLAINED, 7),
            (Mistake::RenewTakesAny, pause, S4_TOUCHED, 6),
            (Mistake::CompleteOverRecord, pause, S4_TOUCHED, 9),
            (Mistake::CompleteOverRecord, pause, S5_DISAGREE, 9),
            (Mistake::ClaimIgnoresBody, plain, S2_WRONG_REPLAY, 6),
            (Mistake::CompleteAfterFailure, plain, S2_WRONG_REPLAY, 4),
        ] {
            replaced(rules, rules.mistaken(mistake), faults, question, length);
        }
    }
}

/// If a waiting request has no time limit, its client gets no answer.
#[test]
fn a_waiter_that_never_times_out_is_noticed() {
    for rules in both() {
        for cast in Cast::BOTH {
            let busy = |rules| walk(rules, Faults::NONE, cast, &[REACHED_BUSY]).names();
            assert_eq!(busy(rules), [REACHED_BUSY.name]);
            assert!(busy(rules.mistaken(Mistake::WaitForEver)).is_empty());
        }
    }
}

/// An engine that stops sending a record has one more cause of second runs.
#[test]
fn giving_up_is_a_cause_of_its_own() {
    let broken = Rules::engine().closed().without(Rule::ReportKept);
    let walk = walk(broken, Faults::UNREACHABLE, Cast::SAME, &DOUBLE_RUNS);
    assert_eq!(walk.names(), [BY_UNDELIVERED.name]);
}
