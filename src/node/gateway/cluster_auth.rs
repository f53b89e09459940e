//! Tracks whether the cluster or one of its engines uses API keys.
//!
//! Every node that learns of API keys republishes the fact and never retracts it, so the failure of
//! the last node with a key file does not open the cluster, even on nodes that join later.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use starling_actors::node_status::update_node_status;
use starling_cluster::discovery::{NodeState, NodeView, Snapshot};
use starling_cluster::mesh::Mesh;
use starling_ids::NodeId;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::admin::{MISSING_KEY_FILE, UNGUARDED_ENGINE, has_keyed_engine};
use crate::config::Config;

/// Maximum wait for the records of members that gossip has just reported.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);

/// Decides whether a node that has no API keys may serve the API and the dashboard's data.
#[derive(Debug)]
pub(crate) struct KeyPolicy {
    has_key_file: bool,
    allows_unauthenticated: bool,
    is_public: bool,
    /// Whether the last snapshot that was checked has a keyed engine. Saves requests from decoding
    /// the status of every node.
    last_check: Mutex<(Weak<Snapshot>, bool)>,
}

impl KeyPolicy {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            has_key_file: config.api_keys_file.is_some(),
            allows_unauthenticated: config.allow_unauthenticated,
            is_public: config.has_public_http(),
            last_check: Mutex::default(),
        }
    }

    /// Returns why the node may not serve. The opt-out does not open a cluster that has API keys.
    pub(crate) fn find_obstacle(&self, snapshot: &Arc<Snapshot>) -> Option<&'static str> {
        if self.has_key_file {
            None
        } else if uses_api_keys(snapshot) {
            Some(MISSING_KEY_FILE)
        } else if self.allows_unauthenticated {
            None
        } else if self.is_public {
            Some("the node's HTTP address is public")
        } else {
            self.has_keyed_engine(snapshot).then_some(UNGUARDED_ENGINE)
        }
    }

    fn has_keyed_engine(&self, snapshot: &Arc<Snapshot>) -> bool {
        let mut last_check = self.last_check.lock();
        if last_check.0.as_ptr() != Arc::as_ptr(snapshot) {
            *last_check = (Arc::downgrade(snapshot), has_keyed_engine(snapshot));
        }
        last_check.1
    }
}

/// Holds back the requests of a joining node until it knows whether the cluster uses API keys.
#[derive(Debug)]
pub(crate) struct JoinBarrier {
    /// Stays set, so that later members do not delay requests.
    is_open: AtomicBool,
}

impl JoinBarrier {
    pub(crate) fn new(is_open: bool) -> Self {
        Self {
            is_open: is_open.into(),
        }
    }

    /// Returns whether [`uses_api_keys`] is conclusive.
    pub(crate) async fn wait(
        &self,
        snapshots: watch::Receiver<Arc<Snapshot>>,
        local: &NodeId,
    ) -> bool {
        if self.is_open.load(Ordering::Relaxed) {
            return true;
        }

        let has_peers = snapshots.borrow().nodes.len() > 1;
        let is_known = wait_for_auth_state(snapshots, local).await;
        self.is_open
            .fetch_or(is_known && has_peers, Ordering::Relaxed);
        is_known
    }
}

/// Publishes whether the node's engine has a key, and that the cluster uses API keys: at once if the
/// node has them, and otherwise when any member does. Dropping the result stops the watch.
pub(crate) fn publish_api_key_use(mesh: &Mesh, config: &Config) -> JoinSet<()> {
    update_node_status(mesh, |status| {
        status.has_keyed_engine = config.has_engine_key;
        status.allows_unauthenticated = config.roles.gateway && config.allow_unauthenticated;
    });

    let mut task = JoinSet::new();
    if config.api_keys_file.is_some() {
        announce(mesh);
    } else {
        let mesh = mesh.clone();
        task.spawn(async move {
            let mut snapshots = mesh.watch();
            let found = snapshots
                .wait_for(|snapshot| uses_api_keys(snapshot))
                .await
                .is_ok();
            if found {
                announce(&mesh);
            }
        });
    }
    task
}

/// Whether any member, including this node, has published that the cluster uses API keys.
pub(crate) fn uses_api_keys(snapshot: &Snapshot) -> bool {
    snapshot.nodes.iter().any(|node| node.record.uses_api_keys)
}

/// Waits for the records of live members, and returns whether [`uses_api_keys`] is conclusive.
/// Gossip reports a member's name before its record says whether the cluster uses API keys.
pub(crate) async fn wait_for_auth_state(
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    local: &NodeId,
) -> bool {
    let has_record = |node: &NodeView| node.record.version > 0;
    // Nodes republish the use of API keys, so one peer's record suffices if others do not arrive.
    let is_known = |snapshot: &Snapshot| {
        let nodes = snapshot.nodes.iter();
        let mut peers = nodes.filter(|node| node.record.node != *local).peekable();
        uses_api_keys(snapshot) || peers.peek().is_none() || peers.any(has_record)
    };
    let is_synced = |snapshot: &Arc<Snapshot>| {
        let mut live = snapshot
            .nodes
            .iter()
            .filter(|node| node.state == NodeState::Alive);
        uses_api_keys(snapshot) || (is_known(snapshot) && live.all(has_record))
    };
    let syncing = async { snapshots.wait_for(is_synced).await.is_ok() };
    tokio::time::timeout(SYNC_TIMEOUT, syncing).await == Ok(true) || is_known(&snapshots.borrow())
}

fn announce(mesh: &Mesh) {
    if let Err(error) = mesh.publish(|record| record.uses_api_keys = true) {
        tracing::error!(%error, "failed to announce that the cluster uses API keys");
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use starling_cluster::discovery::NodeRecord;
    use starling_ids::Incarnation;

    use super::*;

    /// Builds a snapshot from node names and record versions.
    fn snapshot(members: &[(&str, u64)]) -> Arc<Snapshot> {
        let view = |(name, version): &(&str, u64)| {
            let address = "127.0.0.1:7400".parse().unwrap();
            let mut record = NodeRecord::new(NodeId::new(name).unwrap(), Incarnation(1), address);
            record.version = *version;
            NodeView {
                record: Arc::new(record),
                state: NodeState::Alive,
            }
        };
        let nodes = members.iter().map(view).collect();
        Arc::new(Snapshot { nodes })
    }

    #[tokio::test(start_paused = true)]
    async fn api_key_use_is_unknown_until_records_of_members_arrive() {
        let local = NodeId::new("a").unwrap();
        let snapshots = watch::Sender::new(snapshot(&[("a", 1)]));
        let is_known = || wait_for_auth_state(snapshots.subscribe(), &local);
        assert_eq!(is_known().now_or_never(), Some(true));

        snapshots.send_replace(snapshot(&[("a", 1), ("b", 0), ("c", 0)]));
        assert!(!is_known().await);

        snapshots.send_replace(snapshot(&[("a", 1), ("b", 1), ("c", 0)]));
        let mut waiting = Box::pin(is_known());
        assert_eq!((&mut waiting).now_or_never(), None);
        snapshots.send_replace(snapshot(&[("a", 1), ("b", 1), ("c", 1)]));
        assert_eq!(waiting.now_or_never(), Some(true));
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_first_contact_with_peers_holds_requests_back() {
        let local = NodeId::new("a").unwrap();
        let barrier = JoinBarrier::new(false);
        let pass = |members: &[(&str, u64)]| {
            let snapshots = watch::Sender::new(snapshot(members));
            barrier.wait(snapshots.subscribe(), &local).now_or_never()
        };

        assert_eq!(pass(&[("a", 1)]), Some(true));
        assert_eq!(pass(&[("a", 1), ("b", 0)]), None);
        assert_eq!(pass(&[("a", 1), ("b", 1)]), Some(true));
        assert_eq!(pass(&[("a", 1), ("b", 1), ("c", 0)]), Some(true));
    }
}
