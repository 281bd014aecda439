//! Visits every state that can be reached, the nearest ones first. So the first trace to a state is
//! a shortest one.

use std::{collections::hash_map::Entry, fmt, hash::Hash, iter::successors, ops::Range};

use foldhash::HashMap;

/// A finite transition system.
pub(crate) trait Machine {
    /// Everything that can differ between two moments: the store, the requests and the faults that
    /// are left.
    type State: Copy + Eq + Hash;
    /// A step from one state to the next.
    type Action: Copy + fmt::Debug;

    /// The first state.
    fn start(&self) -> Self::State;
    /// Adds every step that is possible in `state` to `into`.
    fn actions(&self, state: &Self::State, into: &mut Vec<Self::Action>);
    /// The state after `action`.
    fn step(&self, state: &Self::State, action: Self::Action) -> Self::State;
}

/// A question about single states.
pub(crate) struct Question<M: Machine> {
    /// The text of the question.
    pub(crate) name: &'static str,
    /// True if the walk has found what it looks for: a broken promise, or a situation worth a
    /// trace. The last argument is true if no step is left.
    pub(crate) hit: fn(&M, &M::State, bool) -> bool,
}

impl<M: Machine> fmt::Debug for Question<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

/// What a walk has found.
#[derive(Debug)]
pub(crate) struct Walk<A> {
    /// The number of states.
    pub(crate) states: usize,
    /// For each question that was hit: its name and a shortest trace.
    pub(crate) hits: Vec<(&'static str, Vec<A>)>,
    /// True if every path ends. Then "in every last state" means "in the end, always".
    pub(crate) finite: bool,
}

impl<A> Walk<A> {
    /// The names of the questions that were hit.
    pub(crate) fn names(&self) -> Vec<&'static str> {
        self.hits.iter().map(|(name, _)| *name).collect()
    }
}

/// Visits all states of `machine`, and answers `questions`.
pub(crate) fn explore<M: Machine>(machine: &M, questions: &[Question<M>]) -> Walk<M::Action> {
    let mut graph = Graph::new(machine);
    let mut open: Vec<_> = questions.iter().collect();
    let mut hits = Vec::new();
    let mut at = 0;
    while let Some((state, is_last)) = graph.expand(machine, at) {
        open.retain(|question| {
            let hit = (question.hit)(machine, &state, is_last);
            if hit {
                hits.push((question.name, graph.trace(at)));
            }
            !hit
        });
        at += 1;
    }
    Walk {
        states: at,
        hits,
        finite: graph.is_acyclic(),
    }
}

/// Returns a shortest way to a state in which the answer to `question` is "yes".
pub(crate) fn shortest<M: Machine>(machine: &M, question: &Question<M>) -> Option<Vec<M::Action>> {
    let mut graph = Graph::new(machine);
    let mut at = 0;
    while let Some((state, is_last)) = graph.expand(machine, at) {
        if (question.hit)(machine, &state, is_last) {
            return Some(graph.trace(at));
        }
        at += 1;
    }
    None
}

/// The states that are known so far, by their numbers.
struct Graph<M: Machine> {
    states: Vec<M::State>,
    numbers: HashMap<M::State, usize>,
    /// The step that has led to each state first.
    parents: Vec<Option<(usize, M::Action)>>,
    /// Where the steps lead to, in the order of the states they start from.
    steps: Vec<usize>,
    /// For each visited state, its place in `steps`.
    places: Vec<Range<usize>>,
    /// The steps of the state at hand. Kept, because an allocation for each state takes long.
    actions: Vec<M::Action>,
}

impl<M: Machine> Graph<M> {
    fn new(machine: &M) -> Self {
        let start = machine.start();
        Self {
            states: vec![start],
            numbers: HashMap::from_iter([(start, 0)]),
            parents: vec![None],
            steps: Vec::new(),
            places: Vec::new(),
            actions: Vec::new(),
        }
    }

    /// Takes every step from a state. Returns the state, and whether there was no step.
    fn expand(&mut self, machine: &M, at: usize) -> Option<(M::State, bool)> {
        let state = *self.states.get(at)?;
        self.actions.clear();
        machine.actions(&state, &mut self.actions);
        let first = self.steps.len();
        for &action in &self.actions {
            let next = machine.step(&state, action);
            self.steps.push(match self.numbers.entry(next) {
                Entry::Occupied(known) => *known.get(),
                Entry::Vacant(new) => {
                    self.states.push(next);
                    self.parents.push(Some((at, action)));
                    *new.insert(self.states.len() - 1)
                }
            });
        }
        self.places.push(first..self.steps.len());
        Some((state, self.actions.is_empty()))
    }

    fn trace(&self, at: usize) -> Vec<M::Action> {
        let parent = |at: usize| self.parents.get(at).copied().flatten();
        let steps = successors(parent(at), |&(before, _)| parent(before));
        let mut trace: Vec<_> = steps.map(|(_, action)| action).collect();
        trace.reverse();
        trace
    }

    /// Removes the states that no step leads to, until none can be removed. Only the states of a
    /// cycle are left.
    #[expect(clippy::indexing_slicing, reason = "every number is that of a state")]
    fn is_acyclic(&self) -> bool {
        let mut incoming = vec![0_u32; self.places.len()];
        for &to in &self.steps {
            incoming[to] += 1;
        }
        // Steps lead to every state but the first.
        let mut free = Vec::from_iter((incoming[0] == 0).then_some(0));
        let mut taken = 0;
        while let Some(at) = free.pop() {
            taken += 1;
            for &to in &self.steps[self.places[at].clone()] {
                incoming[to] -= 1;
                if incoming[to] == 0 {
                    free.push(to);
                }
            }
        }
        taken == incoming.len()
    }
}
