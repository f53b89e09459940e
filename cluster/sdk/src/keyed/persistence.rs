//! The interface between an activation and its saved state.

use futures::future::BoxFuture;
use starling_cluster::transport::stream::RpcError;

/// Creates the persistence of the activation with the given key.
pub(crate) type PersistenceFactory<A> = dyn Fn(&str) -> Box<dyn Persistence<A>> + Send + Sync;

/// Tracks the version of the saved state that one activation has seen.
pub(crate) trait Persistence<A>: Send {
    /// Gives `actor` the saved state, if there is any.
    fn load<'a>(&'a mut self, actor: &'a mut A) -> BoxFuture<'a, Result<(), RpcError>>;

    /// Returns whether no other activation has saved since.
    fn is_current(&mut self) -> BoxFuture<'_, Result<bool, RpcError>>;

    /// Saves the state if it has changed. After an error, the write may or may not have happened.
    fn save<'a>(&'a mut self, actor: &'a mut A) -> BoxFuture<'a, Result<(), RpcError>>;

    /// Undoes the changes since the last load or save.
    fn roll_back(&mut self, actor: &mut A) -> Result<(), RpcError>;
}
