//! Tells the client and the outbox that they are called by code that this library runs again after a
//! failure.

tokio::task_local! {
    static CURRENT: TaskContext;
}

/// What the library is running in the current task. A spawned task doesn't inherit it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum TaskContext {
    /// The workflow step with this name.
    Step(String),
    /// A handler of the consumer with this name.
    Consumer(String),
}

impl TaskContext {
    pub(crate) fn scope<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, future)
    }

    pub(crate) fn current() -> Option<Self> {
        CURRENT.try_with(Self::clone).ok()
    }
}
