//! Assertions about all states of the model. If one fails, it prints the question and the shortest
//! way to such a state.

use super::cast::Cast;
use super::explore::{Question, Walk, explore, shortest};
use super::faults::Faults;
use super::rules::Rules;
use super::state::Protocol;
use super::steps::Action;

/// Walks every state and answers `questions`.
pub(crate) fn walk(
    rules: Rules,
    faults: Faults,
    cast: Cast,
    questions: &[Question<Protocol>],
) -> Walk<Action> {
    let protocol = Protocol {
        rules,
        faults,
        cast,
    };
    explore(&protocol, questions)
}

/// Checks that the answer to each question is "never", and that every path ends.
///
/// # Panics
///
/// A question has the answer "yes", or a path does not end.
#[track_caller]
pub(crate) fn never_among(
    casts: &[Cast],
    rules: Rules,
    faults: Faults,
    questions: &[Question<Protocol>],
) {
    for &cast in casts {
        let walk = walk(rules, faults, cast, questions);
        let hit = walk.hits.first();
        assert!(
            hit.is_none(),
            "{hit:?} with {cast:?}, {faults:?}, {rules:?}"
        );
        assert!(
            walk.finite,
            "a path does not end: {cast:?}, {faults:?}, {rules:?}"
        );
    }
}

/// The same with the two usual sets of requests.
///
/// # Panics
///
/// A question has the answer "yes", or a path does not end.
#[track_caller]
pub(crate) fn never(rules: Rules, faults: Faults, questions: &[Question<Protocol>]) {
    never_among(&Cast::BOTH, rules, faults, questions);
}

/// Checks that the situation of `question` can be reached, and that the shortest way has `length`
/// steps.
///
/// # Panics
///
/// The situation cannot be reached, or the way has another length.
#[track_caller]
pub(crate) fn reaches(
    rules: Rules,
    faults: Faults,
    cast: Cast,
    question: &Question<Protocol>,
    length: usize,
) {
    let protocol = Protocol {
        rules,
        faults,
        cast,
    };
    let trace = shortest(&protocol, question);
    let steps = trace.as_ref().map(Vec::len);
    assert_eq!(
        steps,
        Some(length),
        "{question:?} under {faults:?}: {trace:?}"
    );
}
