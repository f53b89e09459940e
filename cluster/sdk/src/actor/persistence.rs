//! The interface through which a durable actor is loaded and saved.

use futures::future::BoxFuture;
use starling_cluster::transport::stream::RpcError;

use super::reminders::Reminders;

pub(crate) type Operation<'a, T = ()> = BoxFuture<'a, Result<T, RpcError>>;

/// Tracks the version of the saved state that one activation has seen.
///
/// A write whose future is dropped is finished by the next operation. A failed write may or may not
/// have happened, so every later save of the state fails too.
pub(crate) trait Persistence<A>: Send + Sync {
    /// Gives `actor` the saved state, if there is any.
    fn load<'a>(&'a mut self, actor: &'a mut A) -> Operation<'a>;

    /// Returns the reminders of the last load or save.
    fn reminders(&self) -> &Reminders;

    /// Returns whether no other activation has saved since.
    fn is_current(&mut self) -> Operation<'_, bool>;

    /// Returns whether the state of `actor` differs from that of the last load or save.
    fn is_changed(&self, actor: &mut A) -> Result<bool, RpcError>;

    /// Saves the state and the reminders in one write, if either has changed.
    fn save<'a>(&'a mut self, actor: &'a mut A, reminders: Reminders) -> Operation<'a>;

    /// Like [`Self::save`], but detects another activation even if nothing has changed.
    fn checkpoint<'a>(&'a mut self, actor: &'a mut A, reminders: Reminders) -> Operation<'a>;

    /// Replaces the reminders, and keeps the saved state.
    fn save_reminders(&mut self, reminders: Reminders) -> Operation<'_>;

    /// Erases the state and the reminders.
    fn delete(&mut self) -> Operation<'_>;

    /// Finishes a write whose future was dropped, and fails if the last write has failed.
    fn flush(&mut self) -> Operation<'_>;

    /// Undoes the changes since the last load or finished save.
    fn roll_back(&mut self, actor: &mut A) -> Result<(), RpcError>;
}
