//! Operators' methods for tests that know the idempotency key of a request, and not its id.

use idempotent_runtime::{Error, IdempotencyRuntime, Subject, operator::KeyState};

type State = Result<Option<KeyState>, Error>;

/// Calls `id_of`, and then a method with this id.
pub trait ByKey {
    /// Returns the state of the key.
    fn find_key(
        &self,
        caller: Option<&Subject>,
        route: &str,
        key: &str,
    ) -> impl Future<Output = State> + Send;

    /// Removes the record of the key, and returns the state before.
    fn forget_key(
        &self,
        caller: Option<&Subject>,
        route: &str,
        key: &str,
    ) -> impl Future<Output = State> + Send;
}

impl ByKey for IdempotencyRuntime {
    async fn find_key(&self, caller: Option<&Subject>, route: &str, key: &str) -> State {
        match self.operator().id_of(caller, route, key).await? {
            Some(id) => self.operator().find(id).await,
            None => Ok(None),
        }
    }

    async fn forget_key(&self, caller: Option<&Subject>, route: &str, key: &str) -> State {
        match self.operator().id_of(caller, route, key).await? {
            Some(id) => self.operator().forget(id).await,
            None => Ok(None),
        }
    }
}
