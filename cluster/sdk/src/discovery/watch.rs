//! Streams instance changes by diffing service discovery snapshots.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use starling_cluster::discovery::Snapshot;
use starling_cluster::mesh::Mesh;
use tokio::sync::watch;

use crate::discovery::instances::{self, InstanceEvent, InstanceView};

/// Larger diffs are replaced by a resync.
const MAX_PENDING_EVENTS: usize = 256;

type InstanceFilter = dyn Fn(&InstanceView) -> bool + Send + Sync;

/// A [`Stream`] of [`InstanceEvent`]s that starts with a `Resync` and ends when the local node
/// shuts down.
///
/// A reader that applies every event to a map keyed by [`crate::InstanceId`] can rely on the
/// following:
///
/// - Once no event is ready, the map matches the watched subset of [`crate::Mesh::list_instances`].
/// - `Added` is emitted only for absent keys, `Changed` and `Removed` only for present ones. A node
///   restart removes the node's old instances.
/// - Changes are coalesced while the reader is busy, so a slow reader builds no backlog.
/// - More than 256 changes at once arrive as one `Resync`, which replaces the map.
/// - Views are eventually consistent: nodes see a change within one or two gossip rounds of each
///   other.
#[derive(derive_more::Debug)]
#[debug("InstanceWatch")]
pub struct InstanceWatch {
    events: BoxStream<'static, InstanceEvent>,
}

struct WatchState {
    mesh: Mesh,
    snapshots: watch::Receiver<Arc<Snapshot>>,
    filter: Box<InstanceFilter>,
    reported: Option<Vec<InstanceView>>,
    pending: VecDeque<InstanceEvent>,
}

impl InstanceWatch {
    pub(crate) fn new(
        mesh: &Mesh,
        filter: impl Fn(&InstanceView) -> bool + Send + Sync + 'static,
    ) -> Self {
        let state = WatchState {
            mesh: mesh.clone(),
            snapshots: mesh.watch(),
            filter: Box::new(filter),
            reported: None,
            pending: VecDeque::new(),
        };
        let events = futures::stream::unfold(state, |mut state| async move {
            let event = state.next().await?;
            Some((event, state))
        });
        Self {
            events: events.boxed(),
        }
    }

    /// Returns the next event, or `None` once the node has shut down.
    pub async fn next(&mut self) -> Option<InstanceEvent> {
        self.events.next().await
    }
}

impl Stream for InstanceWatch {
    type Item = InstanceEvent;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<InstanceEvent>> {
        self.events.poll_next_unpin(cx)
    }
}

impl WatchState {
    async fn next(&mut self) -> Option<InstanceEvent> {
        loop {
            if let Some(event) = self.pending.pop_front() {
                return Some(event);
            }
            if self.reported.is_some() {
                tokio::select! {
                    changed = self.snapshots.changed() => changed.ok()?,
                    () = self.mesh.stopped() => return None,
                }
            }
            let snapshot = self.snapshots.borrow_and_update().clone();
            let current = instances::list(&snapshot, &self.filter);
            let Some(previous) = self.reported.replace(current.clone()) else {
                return Some(InstanceEvent::Resync(current));
            };
            self.pending = instances::diff(&previous, &current, MAX_PENDING_EVENTS).into();
        }
    }
}
