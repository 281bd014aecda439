//! The keys that the provider remembers, and its effects.

use std::{collections::HashMap, io};

use tokio::time::Instant;

use super::{Answer, Call, DAY, Plan};

#[derive(Default)]
pub(super) struct Ledger {
    pub(super) effects: Vec<String>,
    pub(super) effects_by_order: HashMap<String, Vec<String>>,
    pub(super) is_declined: Option<fn(&Call) -> bool>,
    pub(super) never_forgets: bool,
    /// The lifetime of a key begins with its first call, even if this call fails.
    first_seen: HashMap<String, Instant>,
    answers: HashMap<String, Answer>,
}

impl Ledger {
    /// Only the first call with a key has an effect. The later calls get its answer.
    pub(super) fn book(&mut self, call: Call, plan: Plan) -> io::Result<Answer> {
        if plan == Plan::HangBeforeEffect {
            return Ok(None);
        }
        let has_arrived = plan != Plan::RefuseConnection;
        let key = call.key.as_deref().filter(|_| has_arrived);
        let earlier_answer = key.and_then(|key| self.see_key(key));
        plan.fail_before_effect()?;
        if let Some(answer) = earlier_answer {
            return Ok(answer);
        }
        let is_declined = plan == Plan::Decline || self.is_declined.is_some_and(|is| is(&call));
        let answer = (!is_declined).then_some(call.order.amount);
        if let Some(amount) = answer {
            let effect = format!("{} {amount}", call.operation);
            let of_order = self.effects_by_order.entry(call.order.number).or_default();
            of_order.push(effect.clone());
            self.effects.push(effect);
        }
        self.answers.extend(call.key.map(|key| (key, answer)));
        Ok(answer)
    }

    pub(super) fn has_answered(&self, key: &str) -> bool {
        self.answers.contains_key(key)
    }

    /// Returns the answer of an earlier call, unless the key has expired.
    fn see_key(&mut self, key: &str) -> Option<Answer> {
        let now = Instant::now();
        let first_seen = self.first_seen.entry(key.into()).or_insert(now);
        if now - *first_seen >= DAY && !self.never_forgets {
            *first_seen = now;
            self.answers.remove(key);
        }
        self.answers.get(key).copied()
    }
}
