//! Storage traits through which a host loads and saves durable actors.

use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use starling_cluster::transport::stream::RpcError;
use starling_ids::LabelSelector;

use super::protocol::ActorInfo;
use crate::actor::reminders::Reminders;

/// How often a host looks in the store for reminders.
pub(super) const REMINDER_SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// An actor is kept active this long before a reminder, which spans several scans.
pub(crate) const REMINDER_HORIZON: Duration = Duration::from_secs(15);

pub(crate) type Operation<'a, T = ()> = BoxFuture<'a, Result<T, RpcError>>;
pub(crate) type KeyFilter<'a> = dyn Fn(&str, &LabelSelector) -> bool + Send + Sync + 'a;

/// The saved states of one kind.
pub(crate) trait KindStorage<A>: Send + Sync {
    fn open(&self, key: &str, selector: &LabelSelector) -> Box<dyn Persistence<A>>;

    /// Finds the owned keys that have a reminder within [`REMINDER_HORIZON`].
    fn due_keys<'a>(
        &'a self,
        owns: &'a KeyFilter<'a>,
    ) -> BoxStream<'a, Result<(String, LabelSelector), RpcError>>;

    /// Describes the state of `key`, or all states.
    fn list(&self, key: Option<String>) -> BoxStream<'static, Result<ActorInfo, RpcError>>;
}

/// Tracks the version of the saved state that one activation has seen. After an error, a write may
/// or may not have happened.
pub(crate) trait Persistence<A>: Send {
    /// Gives `actor` the saved state, if there is any.
    fn load<'a>(&'a mut self, actor: &'a mut A) -> Operation<'a>;

    /// Returns the reminders of the last load or save.
    fn reminders(&self) -> &Reminders;

    /// Returns whether no other activation has saved since.
    fn is_current(&mut self) -> Operation<'_, bool>;

    /// Saves the state and the reminders in one write, if either has changed.
    fn save<'a>(&'a mut self, actor: &'a mut A, reminders: Reminders) -> Operation<'a>;

    /// Replaces the reminders, and keeps the saved state.
    fn save_reminders(&mut self, reminders: Reminders) -> Operation<'_>;

    /// Erases the state and the reminders.
    fn delete(&mut self) -> Operation<'_>;

    /// Undoes the changes since the last load or save.
    fn roll_back(&mut self, actor: &mut A) -> Result<(), RpcError>;
}
