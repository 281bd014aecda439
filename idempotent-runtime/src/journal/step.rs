//! The steps in a journal.

use std::{
    ops::Deref,
    sync::{Arc, OnceLock},
};

use serde::{Deserialize, Deserializer, Serialize, Serializer, ser::SerializeSeq as _};
use serde_json::value::{RawValue, to_raw_value};

use crate::{clock::UnixMillis, store::format::is_default};

/// The kinds of steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum StepKind {
    /// A call to another service: [`Steps::call`](crate::workflow::Steps::call).
    Call,
    /// A database transaction: `Steps::transaction`.
    Transaction,
    /// A value that was read: [`Steps::value`](crate::workflow::Steps::value).
    Value,
    /// A wait: [`Steps::wait`](crate::workflow::Steps::wait) or
    /// [`Steps::wait_for_payment`](crate::workflow::Steps::wait_for_payment).
    Wait,
    /// A handler without a workflow, whose outcome is unknown. Operators see it as one step with
    /// the name `run`.
    Run,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(Debug))]
pub(crate) struct Step {
    pub(crate) kind: StepKind,
    pub(crate) name: String,
    /// Empty in a closed journal, and if an earlier version has stored a step that is no call.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) input_digest: String,
    /// The salt that the journal had at the first try.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) salt: Option<u128>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) first_try: Option<UnixMillis>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) last_try: Option<UnixMillis>,
    /// How long the provider remembers the key. 0 once the step has ended, like the margin.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) key_lifetime_ms: i64,
    /// How long a try can still take effect after it began.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) margin_ms: i64,
    /// The time from the first try of a wait until its checks are late.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) late_after_ms: i64,
    pub(crate) state: StepState,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(test, derive(Debug))]
pub(crate) enum StepState {
    InDoubt,
    Waiting,
    Skipped,
    /// JSON in a string, so that no result can make the journal unreadable.
    Result(String),
}

impl Step {
    /// The key lifetime of a call that is idempotent by itself.
    pub(crate) const SAFE_TO_REPEAT: i64 = i64::MAX;

    pub(crate) fn new(kind: StepKind, name: &str) -> Self {
        Self {
            kind,
            name: name.to_owned(),
            input_digest: String::new(),
            salt: None,
            first_try: None,
            last_try: None,
            key_lifetime_ms: 0,
            margin_ms: 0,
            late_after_ms: 0,
            state: StepState::InDoubt,
        }
    }

    pub(crate) fn is_in_doubt(&self) -> bool {
        self.state == StepState::InDoubt
    }

    pub(crate) fn has_ended(&self) -> bool {
        matches!(self.state, StepState::Skipped | StepState::Result(_))
    }
}

/// A step that the copies of a journal share. Each write stores the whole journal, but changes only
/// its last step. So a step keeps its JSON, and is neither cloned nor serialized again.
#[derive(Clone, Deserialize)]
#[serde(from = "Step")]
#[cfg_attr(test, derive(Debug))]
pub(crate) struct SharedStep(Arc<CachedStep>);

#[derive(Clone)]
#[cfg_attr(test, derive(Debug))]
struct CachedStep {
    step: Step,
    /// The JSON for any position but the last.
    json: OnceLock<Box<RawValue>>,
    summary: OnceLock<SharedStep>,
}

impl SharedStep {
    pub(crate) fn make_mut(&mut self) -> &mut Step {
        let cached = Arc::make_mut(&mut self.0);
        cached.json.take();
        cached.summary.take();
        &mut cached.step
    }

    pub(super) fn result_bytes(&self) -> usize {
        match &self.state {
            StepState::Result(json) => json.len(),
            _ => 0,
        }
    }

    /// The same step with an empty result.
    pub(super) fn summary(&self) -> &Self {
        self.0.summary.get_or_init(|| {
            let mut step = Step::clone(self);
            if let StepState::Result(json) = &mut step.state {
                *json = String::new();
            }
            step.into()
        })
    }

    /// Leaves out a `last_try` that equals its `first_try`.
    fn json(&self) -> &RawValue {
        self.0.json.get_or_init(|| {
            let mut step = Step::clone(self);
            step.last_try.take_if(|last| Some(*last) == step.first_try);
            // Serializing strings and integers cannot fail.
            to_raw_value(&step).unwrap_or_default()
        })
    }
}

impl From<Step> for SharedStep {
    fn from(step: Step) -> Self {
        Self(Arc::new(CachedStep {
            step,
            json: OnceLock::new(),
            summary: OnceLock::new(),
        }))
    }
}

impl Deref for SharedStep {
    type Target = Step;

    fn deref(&self) -> &Step {
        &self.0.step
    }
}

impl PartialEq for SharedStep {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

/// The last step keeps its `last_try`, because there a missing time means "now".
pub(super) fn write_steps<S: Serializer>(
    steps: &[SharedStep],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let mut list = serializer.serialize_seq(Some(steps.len()))?;
    if let Some((last, earlier)) = steps.split_last() {
        for step in earlier {
            list.serialize_element(step.json())?;
        }
        list.serialize_element::<Step>(last)?;
    }
    list.end()
}

pub(super) fn read_steps<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<SharedStep>, D::Error> {
    let mut steps = Vec::<SharedStep>::deserialize(deserializer)?;
    for step in steps.iter_mut().rev().skip(1).map(SharedStep::make_mut) {
        step.last_try = step.last_try.or(step.first_try);
    }
    Ok(steps)
}
