//! Only the documented cases explain a second run.

use super::*;
use crate::history::{Attempt, FaultRecord, Operation, Order, ProcessRecord};

/// Two replicas that have run since 0. Both have written an order with the same key, at 10 s and at
/// 12 s.
fn two_runs(mode: Mode) -> Results {
    let row = |id, address: &str, created_ms| Row {
        id,
        key: Some("k".into()),
        guarded: true,
        address: address.into(),
        created_ms,
    };
    let process = |replica, address: &str| ProcessRecord {
        replica,
        address: address.into(),
        started: 0,
        killed: None,
    };
    let operation = Operation {
        order: Order {
            quantity: 1,
            delay_ms: 100,
            fail_times: 0,
        },
        attempts: vec![response(1)],
        replays: vec![response(1), response(1)],
    };
    Results {
        mode,
        events: Events {
            operations: BTreeMap::from([("k".into(), operation)]),
            faults: Vec::new(),
            processes: vec![process(0, "zero"), process(1, "one")],
        },
        rows: vec![row(1, "zero", 10_000), row(2, "one", 12_000)],
        counts: Counts {
            failed_claims: HashMap::from([("zero".into(), 1), ("one".into(), 1)]),
            double_effects: 1,
        },
    }
}

fn response(id: u64) -> Attempt {
    Attempt {
        replica: 0,
        from: 9900,
        until: 10_010,
        outcome: Outcome::Created {
            is_replay: false,
            body: format!(r#"{{"id":{id}}}"#),
        },
    }
}

fn fault(effect: Effect, replica: usize, from: Ms, until: Ms) -> FaultRecord {
    FaultRecord {
        description: "a fault".into(),
        effect,
        replica: Some(replica),
        from,
        until,
    }
}

/// The names of the broken promises.
fn broken(results: &Results) -> Vec<String> {
    let broken = results.check().broken.into_iter();
    broken
        .map(|found| found.split(':').next().unwrap().to_owned())
        .collect()
}

#[test]
fn two_runs_without_a_fault_break_the_promise() {
    assert_eq!(broken(&two_runs(Mode::Open)), ["two runs"]);
    assert_eq!(broken(&two_runs(Mode::Closed)), ["two runs"]);
}

#[test]
fn a_fault_explains_only_runs_of_its_replica_and_its_time() {
    for (effect, replica, from, until, explains) in [
        (Effect::Frozen, 0, 9950, 11_900, true),
        (Effect::Frozen, 1, 11_000, 11_950, true),
        (Effect::Disconnected, 0, 10_100, 13_000, true),
        (Effect::DataLost, 1, 11_000, 11_000, true),
        // Too early, too late, at the other replica, or too weak.
        (Effect::Frozen, 0, 8000, 9500, false),
        (Effect::Frozen, 0, 10_400, 12_000, false),
        (Effect::Disconnected, 1, 10_000, 11_500, false),
        (Effect::DataLost, 1, 9000, 9000, false),
        (Effect::DataLost, 1, 12_100, 12_100, false),
        (Effect::Disturbed, 0, 9950, 11_900, false),
        (Effect::None, 0, 9950, 11_900, false),
        (Effect::Killed, 0, 10_001, 10_001, false),
    ] {
        let mut results = two_runs(Mode::Open);
        results
            .events
            .faults
            .push(fault(effect, replica, from, until));
        let case = format!("{effect:?} of {replica} from {from} to {until}");
        assert_eq!(broken(&results).is_empty(), explains, "{case}");
    }
}

#[test]
fn a_kill_explains_a_second_run_only_before_the_response_is_stored() {
    for (killed, explains) in [(10_001, true), (9000, false), (10_400, false)] {
        let mut results = two_runs(Mode::Open);
        results.events.processes[0].killed = Some(killed);
        assert_eq!(broken(&results).is_empty(), explains, "killed at {killed}");
    }
}

#[test]
fn a_run_without_protection_needs_a_fault_and_the_open_mode() {
    for (mode, has_fault, is_allowed) in [
        (Mode::Open, true, true),
        (Mode::Open, false, false),
        (Mode::Closed, true, false),
    ] {
        let mut results = two_runs(mode);
        results.rows[1].guarded = false;
        if has_fault {
            results
                .events
                .faults
                .push(fault(Effect::Disturbed, 1, 11_800, 11_900));
        }
        assert_eq!(
            broken(&results).is_empty(),
            is_allowed,
            "{mode}, {has_fault}"
        );
    }
}

#[test]
fn missing_counts_and_wrong_responses_are_found() {
    let frozen = || {
        let mut results = two_runs(Mode::Open);
        results
            .events
            .faults
            .push(fault(Effect::Frozen, 0, 9950, 11_900));
        results
    };
    let operation = |results: &mut Results, change: fn(&mut Operation)| {
        change(results.events.operations.get_mut("k").unwrap());
    };
    assert_eq!(broken(&frozen()), [""; 0]);

    let mut results = frozen();
    results.counts.double_effects = 0;
    assert_eq!(broken(&results).len(), 1);

    let mut results = frozen();
    results.rows[0].guarded = false;
    results.counts.failed_claims.insert("zero".into(), 0);
    assert_eq!(broken(&results).len(), 1);

    let mut results = frozen();
    operation(&mut results, |operation| {
        operation.attempts[0].outcome = Outcome::NoResponse("the client gave up");
        operation.replays.clear();
    });
    assert_eq!(
        broken(&results),
        ["no response", "different replays after the faults"]
    );

    let mut results = frozen();
    operation(&mut results, |operation| {
        operation.attempts.push(response(2));
    });
    assert_eq!(broken(&results), ["two responses"]);

    let mut results = frozen();
    operation(&mut results, |operation| operation.replays[1] = response(2));
    assert_eq!(
        broken(&results),
        ["two responses", "different replays after the faults"]
    );

    let mut results = frozen();
    results.rows.remove(0);
    assert_eq!(
        broken(&results),
        [
            "a response without an order",
            "different replays after the faults"
        ]
    );
}
