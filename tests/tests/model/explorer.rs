//! The search visits every state once, finds the shortest way, and notices cycles.

use crate::cast::Cast;
use crate::explore::{Machine, Question, explore, shortest};
use crate::faults::Faults;
use crate::properties::*;
use crate::rules::Rules;
use crate::state::Protocol;

/// A counter that adds 1 or 3 until it is at `end` or beyond; at `back` it may also return to 0.
struct Counter {
    end: u8,
    back: Option<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Move {
    One,
    Three,
    Back,
}

impl Machine for Counter {
    type State = u8;
    type Action = Move;

    fn start(&self) -> u8 {
        0
    }

    fn actions(&self, state: &u8, into: &mut Vec<Move>) {
        if *state < self.end {
            into.extend([Move::One, Move::Three]);
        }
        if self.back == Some(*state) {
            into.push(Move::Back);
        }
    }

    fn step(&self, state: &u8, action: Move) -> u8 {
        match action {
            Move::One => state + 1,
            Move::Three => state + 3,
            Move::Back => 0,
        }
    }
}

const AT_SEVEN: Question<Counter> = Question {
    name: "at seven",
    hit: |_, state, _| *state == 7,
};
const LAST: Question<Counter> = Question {
    name: "at the end",
    hit: |_, _, last| last,
};
const BEYOND: Question<Counter> = Question {
    name: "beyond the end",
    hit: |counter, state, _| *state > counter.end + 2,
};

#[test]
fn it_visits_every_state_and_finds_shortest_traces() {
    let counter = Counter {
        end: 10,
        back: None,
    };
    let walk = explore(&counter, &[AT_SEVEN, LAST, BEYOND]);
    assert_eq!(walk.states, 13);
    assert!(walk.finite);
    assert_eq!(walk.names(), [AT_SEVEN.name, LAST.name]);
    let traces: Vec<_> = walk.hits.iter().map(|(_, trace)| trace.len()).collect();
    assert_eq!(traces, [3, 4]);
    let trace = shortest(&counter, &AT_SEVEN).map(|trace| trace.len());
    assert_eq!(trace, Some(3));
    assert_eq!(shortest(&counter, &BEYOND), None);
}

/// Each step of the printed way is possible, and the last one leads to the state that was searched.
#[test]
fn a_trace_leads_where_it_says() {
    let protocol = Protocol {
        rules: Rules::plain(),
        faults: Faults::PAUSE,
        cast: Cast::MIXED,
    };
    let trace = shortest(&protocol, &S5_DISAGREE).unwrap_or_default();
    assert!(!trace.is_empty());
    let mut state = protocol.start();
    for action in trace {
        assert!(!(S5_DISAGREE.hit)(&protocol, &state, false));
        let mut offered = Vec::new();
        protocol.actions(&state, &mut offered);
        assert!(offered.contains(&action), "{action:?} in {state:?}");
        state = protocol.step(&state, action);
    }
    assert!((S5_DISAGREE.hit)(&protocol, &state, false));
}

#[test]
fn it_notices_a_cycle() {
    let counter = Counter {
        end: 10,
        back: Some(4),
    };
    let walk = explore(&counter, &[LAST]);
    assert_eq!(walk.states, 13);
    assert!(!walk.finite);
}
