//! The content of a journal, while it is open and in the record that closes it.

use proptest::{collection::vec, option, prelude::*, sample::select};

use super::{damaged, fingerprint, token};
use crate::{
    clock,
    journal::{
        ClosedContent, Journal, JournalLabel, Owner, Step, StepKind, StepState, StoredWorkflow,
    },
};

const TEXT: &str = r#"(?s).{0,9}|["\\\x00{}]{0,3}"#;
const KINDS: &[StepKind] = &[
    StepKind::Call,
    StepKind::Transaction,
    StepKind::Value,
    StepKind::Wait,
    StepKind::Run,
];

/// Times and durations that the library can write.
fn valid() -> BoxedStrategy<i64> {
    prop_oneof![Just(0), Just(i64::MAX), 0..i64::MAX].boxed()
}

fn hostile() -> BoxedStrategy<i64> {
    prop_oneof![9 => valid(), 1 => Just(i64::MIN), 1 => i64::MIN..0].boxed()
}

prop_compose! {
    fn step(millis: &BoxedStrategy<i64>)(
        kind in select(KINDS),
        name in TEXT,
        salt: Option<u128>,
        times in vec(millis.clone(), 4),
        was_tried_once: bool,
        state in prop_oneof![
            Just(StepState::InDoubt),
            Just(StepState::Skipped),
            Just(StepState::Waiting),
            TEXT.prop_map(StepState::Result),
        ],
    ) -> Step {
        Step {
            salt,
            first_try: Some(times[0]),
            last_try: Some(if was_tried_once { times[0] } else { times[1] }),
            key_lifetime_ms: times[2],
            margin_ms: times[3],
            state,
            ..Step::new(kind, &name)
        }
    }
}

prop_compose! {
    fn journal(millis: &BoxedStrategy<i64>)(
        fingerprint in fingerprint(),
        owner in option::of(token()),
        salt: Option<u128>,
        (route, subject, reference) in (TEXT, option::of(TEXT), option::of(TEXT)),
        workflow in option::of((TEXT, TEXT, any::<bool>())),
        steps in vec(step(millis), 0..3),
        times in vec(millis.clone(), 5),
    ) -> Journal {
        let mut journal = Journal::new(fingerprint);
        journal.opened_at = Some(times[0]);
        journal.written_at = times[1];
        journal.read_at = clock::unix_millis();
        let content = &mut journal.content;
        content.owner = owner.map(|token| Owner::new(token, clock::from_millis(times[2])));
        content.salt = salt;
        content.label = JournalLabel { route, subject, reference, start_id: None };
        content.workflow = workflow.map(|(name, input, is_paused)| StoredWorkflow {
            name,
            input,
            backoff_ms: times[3],
            idle_ms: times[4],
            is_paused,
            ..StoredWorkflow::default()
        });
        content.steps = steps.into_iter().map(Into::into).collect();
        journal
    }
}

/// Calls the methods that calculate with stored numbers.
fn calculate(journal: &Journal) {
    let _times = (journal.age(), journal.lease_left(), journal.due_at());
    let _idle = (journal.active_time(), journal.stuck_since());
    let _decisions = (journal.is_quiet(), journal.needs_decision());
}

proptest! {
    #[test]
    fn a_journal_is_read_as_it_was_written(journal in journal(&valid())) {
        let read = Journal::read(&journal.to_stored())?;
        prop_assert_eq!(read.to_stored(), journal.to_stored());
        prop_assert!(read.content.steps == journal.content.steps);
    }

    #[test]
    fn a_closed_journal_is_read_as_it_was_written(journal in journal(&valid())) {
        let closed = ClosedContent::read(&journal.to_closed())?;
        prop_assert_eq!(closed.label, journal.content.label);
        prop_assert_eq!(Some(closed.opened_at), journal.opened_at);
        prop_assert!(closed.steps == journal.content.steps);
    }

    #[test]
    fn no_stored_time_causes_a_panic(journal in journal(&hostile()), lease in hostile()) {
        let mut entry = journal.to_stored();
        let content = str::from_utf8(&entry.content)?;
        let lease = format!(r#""lease_ms":{lease}"#);
        entry.content = content.replace(r#""lease_ms":0"#, &lease).into();
        if let Ok(journal) = Journal::read(&entry) {
            calculate(&journal);
        }
    }

    #[test]
    fn damaged_content_causes_no_panic(
        content in damaged(journal(&valid()).prop_map(|it| serde_json::to_vec(&it.content).unwrap())),
        fingerprint in fingerprint(),
    ) {
        drop(ClosedContent::read(&String::from_utf8_lossy(&content)));
        let mut entry = Journal::new(fingerprint).to_stored();
        entry.content = content.into();
        if let Ok(journal) = Journal::read(&entry) {
            calculate(&journal);
        }
    }
}
