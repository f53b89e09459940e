//! The interface through which a host finds the saved states and the reminders of a kind.

use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use starling_cluster::transport::stream::RpcError;
use starling_ids::LabelSelector;

use super::protocol::ActorInfo;
use crate::actor::persistence::Persistence;

/// How often a host looks in the store for reminders.
pub(super) const REMINDER_SCAN_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) type KeyFilter<'a> = dyn Fn(&str, &LabelSelector) -> bool + Send + Sync + 'a;

/// The saved states of one kind.
pub(crate) trait KindStorage<A>: Send + Sync {
    fn open(&self, key: &str, selector: &LabelSelector) -> Box<dyn Persistence<A>>;

    /// Finds the owned keys that have a reminder within the
    /// [horizon](crate::actor::reminders::REMINDER_HORIZON).
    fn due_keys<'a>(
        &'a self,
        owns: &'a KeyFilter<'a>,
    ) -> BoxStream<'a, Result<(String, LabelSelector), RpcError>>;

    /// Updates the node's report of whether the store can write.
    fn check_health(&self) -> BoxFuture<'_, ()>;

    /// Describes the state of `key`, or all states.
    fn list(&self, key: Option<String>) -> BoxStream<'static, Result<ActorInfo, RpcError>>;
}
