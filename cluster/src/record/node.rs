//! Node records, their instances, and cluster snapshots.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use starling_ids::{EndpointName, Incarnation, ModelId, NodeId};
use twox_hash::XxHash3_64;

use super::{BlobDigest, Lifecycle, UnknownVariant};

/// The kind of service that an instance provides.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "u8", try_from = "u8")]
pub enum InstanceKind {
    /// Runs inference.
    Worker,
    /// Routes requests to workers.
    Router,
    /// Serves the HTTP API.
    Gateway,
    /// Application service registered through the SDK.
    Service,
}

impl InstanceKind {
    /// All kinds, in wire order.
    pub const ALL: [Self; 4] = [Self::Worker, Self::Router, Self::Gateway, Self::Service];
}

impl From<InstanceKind> for u8 {
    fn from(kind: InstanceKind) -> Self {
        kind as Self
    }
}

impl TryFrom<u8> for InstanceKind {
    type Error = UnknownVariant;

    fn try_from(number: u8) -> Result<Self, UnknownVariant> {
        Self::ALL
            .get(usize::from(number))
            .copied()
            .ok_or(UnknownVariant("instance kind"))
    }
}

/// A service endpoint on a node. The endpoint, kind, lifecycle and model form its summary, which a
/// joining node fetches before the other fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instance {
    /// Endpoint name, unique within the node.
    pub endpoint: EndpointName,
    /// Kind of service.
    pub kind: InstanceKind,
    /// Current lifecycle state.
    pub lifecycle: Lifecycle,
    /// Served model, for workers.
    pub model: Option<ModelId>,
    /// Record version at which the instance last changed. Set automatically when the record is
    /// published.
    pub modified_version: u64,
    /// Free-form labels, such as `zone`.
    pub labels: BTreeMap<String, String>,
    /// Metadata blob that is opaque to discovery, such as a worker's model card.
    pub card: Option<BlobDigest>,
    /// Blob that clients fetch on demand, such as a worker's tokenizer.
    pub bundle: Option<BlobDigest>,
    /// Maximum number of concurrent requests.
    pub capacity: Option<u32>,
    /// Hash of the KV cache layout. Block transfers require equal layouts.
    pub layout: Option<u64>,
    /// State of the service that is opaque to discovery, such as a worker's phase.
    pub status: Bytes,
}

impl Instance {
    /// Creates an instance with all optional fields unset.
    pub const fn new(endpoint: EndpointName, kind: InstanceKind, lifecycle: Lifecycle) -> Self {
        Self {
            endpoint,
            kind,
            lifecycle,
            model: None,
            modified_version: 0,
            labels: BTreeMap::new(),
            card: None,
            bundle: None,
            capacity: None,
            layout: None,
            status: Bytes::new(),
        }
    }
}

/// Returns the compact endpoint ID used in deltas and removal logs.
pub fn endpoint_hash(endpoint: &EndpointName) -> u64 {
    XxHash3_64::oneshot(endpoint.as_str().as_bytes())
}

/// Recently removed instances, kept so that an incremental record update can list what to delete.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovalLog {
    /// Up to [`Self::MAX_ENTRIES`] pairs of endpoint hash and removal version, oldest first.
    pub recent: Vec<(u64, u64)>,
    /// Highest version dropped from the log. A peer whose copy of the record is older may have
    /// missed a removal, so it must fetch the entire record.
    pub truncated_version: u64,
}

impl RemovalLog {
    /// Maximum length of the log.
    pub const MAX_ENTRIES: usize = 32;

    pub(crate) fn add(&mut self, endpoint: u64, version: u64) {
        self.recent.retain(|(hash, _)| *hash != endpoint);
        self.recent.push((endpoint, version));
        while self.recent.len() > Self::MAX_ENTRIES {
            self.truncated_version = self.truncated_version.max(self.recent.remove(0).1);
        }
    }
}

/// Versioned description of a node and its instances. Only that node writes the record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// Node that the record describes.
    pub node: NodeId,
    /// Incarnation (boot counter) of that node.
    pub incarnation: Incarnation,
    /// Incremented on every change within an incarnation; 0 until the record has been received.
    pub version: u64,
    /// Advertised address, used for both UDP gossip and TCP connections.
    pub address: SocketAddr,
    /// Gateway address, if the node runs one.
    pub http: Option<SocketAddr>,
    /// Sorted names of the roles that the node runs: `gateway`, `router` or `worker`.
    pub roles: Vec<String>,
    /// Software name and version.
    pub software: String,
    /// Lowest and highest supported protocol version. `None` until the record has been received.
    pub protocol: Option<(u16, u16)>,
    /// Free-form node labels, such as `zone` and `rack`.
    pub labels: BTreeMap<String, String>,
    /// Instances, sorted by endpoint.
    pub instances: Vec<Instance>,
    /// Recently removed instances.
    pub removals: RemovalLog,
    /// Set if only the summary has arrived: labels, statuses, cards, bundles, capacities and
    /// layouts are missing.
    pub partial: bool,
    /// Whether the node authenticates HTTP clients with API keys.
    pub uses_api_keys: bool,
    /// State of the node that is opaque to discovery.
    pub status: Bytes,
    /// The error of each store on the node whose last write has failed.
    pub write_errors: BTreeMap<String, String>,
}

impl NodeRecord {
    /// Creates an empty record at version 0.
    pub fn new(node: NodeId, incarnation: Incarnation, address: SocketAddr) -> Self {
        Self {
            node,
            incarnation,
            version: 0,
            address,
            http: None,
            roles: Vec::new(),
            software: String::new(),
            protocol: None,
            labels: BTreeMap::new(),
            instances: Vec::new(),
            removals: RemovalLog::default(),
            partial: false,
            uses_api_keys: false,
            status: Bytes::new(),
            write_errors: BTreeMap::new(),
        }
    }

    /// Returns whether the record has arrived with its labels and statuses.
    pub fn is_complete(&self) -> bool {
        self.version > 0 && !self.partial
    }

    /// Returns the state of the most active instance. A node without instances counts as serving
    /// once its record has arrived.
    pub fn lifecycle(&self) -> Lifecycle {
        let rank = |state: &Lifecycle| match state {
            Lifecycle::Serving => 5,
            Lifecycle::Warming => 4,
            Lifecycle::Joining => 3,
            Lifecycle::Draining => 2,
            Lifecycle::Drained => 1,
            Lifecycle::Gone => 0,
        };
        let most_active = self
            .instances
            .iter()
            .map(|instance| instance.lifecycle)
            .max_by_key(rank);
        most_active.unwrap_or(if self.version == 0 {
            Lifecycle::Joining
        } else {
            Lifecycle::Serving
        })
    }

    /// Looks up an instance by endpoint.
    pub fn instance(&self, endpoint: &EndpointName) -> Option<&Instance> {
        let index = self
            .instances
            .binary_search_by(|instance| instance.endpoint.cmp(endpoint))
            .ok()?;
        Some(&self.instances[index])
    }
}

/// Health of a member according to gossip and this node's own connection to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum NodeState {
    /// No failure has been detected.
    Alive,
    /// Failed a SWIM probe and may still refute the suspicion.
    Suspect,
    /// The connection to the member failed, or revealed a restart that gossip has not reported yet.
    Unreachable,
}

impl NodeState {
    /// Returns the name used in tables and logs.
    pub const fn label(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Suspect => "suspect",
            Self::Unreachable => "unreachable",
        }
    }
}

/// Whether requests may be routed to an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Routability {
    /// Serving on an alive node.
    Yes,
    /// Serving on a suspect node. Used only if there is no alternative.
    LastResort,
    /// Not serving, or unreachable.
    No,
}

impl Routability {
    /// Combines instance lifecycle and node health.
    ///
    /// Suspect nodes stay routable because most suspicions are refuted within a second, and trying
    /// a hung node costs only one retry.
    pub const fn from_state(lifecycle: Lifecycle, state: NodeState) -> Self {
        match (lifecycle, state) {
            (Lifecycle::Serving, NodeState::Alive) => Self::Yes,
            (Lifecycle::Serving, NodeState::Suspect) => Self::LastResort,
            _ => Self::No,
        }
    }
}

/// One member as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeView {
    /// The member's record. `instances` is empty until the record has been pulled.
    pub record: Arc<NodeRecord>,
    /// Locally observed health.
    pub state: NodeState,
}

impl NodeView {
    /// Returns whether requests may be routed to one of this member's instances; see
    /// [`Routability::from_state`].
    pub const fn routable(&self, instance: &Instance) -> Routability {
        Routability::from_state(instance.lifecycle, self.state)
    }
}

/// Point-in-time view of all members that are not down, including this node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// Members, sorted by node name.
    pub nodes: Vec<NodeView>,
}

impl Snapshot {
    /// Looks up a member by ID.
    pub fn node(&self, node: &NodeId) -> Option<&NodeView> {
        self.nodes
            .binary_search_by(|view| view.record.node.cmp(node))
            .ok()
            .map(|index| &self.nodes[index])
    }

    /// All instances of a kind with their node, in order of (node, endpoint).
    pub fn instances(&self, kind: InstanceKind) -> impl Iterator<Item = (&NodeView, &Instance)> {
        self.nodes
            .iter()
            .flat_map(|view| {
                let instances = view.record.instances.iter();
                instances.map(move |instance| (view, instance))
            })
            .filter(move |(_, instance)| instance.kind == kind)
    }

    /// Returns the routable instances of a kind, including [`Routability::LastResort`] ones.
    pub fn routable(
        &self,
        kind: InstanceKind,
    ) -> impl Iterator<Item = (&NodeView, &Instance, Routability)> {
        let classified = self
            .instances(kind)
            .map(|(view, instance)| (view, instance, view.routable(instance)));
        classified.filter(|(.., routable)| *routable != Routability::No)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(state: NodeState, lifecycle: Lifecycle) -> NodeView {
        let node = NodeId::new("w").expect("name");
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let mut record = NodeRecord::new(node, Incarnation(1), address);
        let endpoint = EndpointName::new("a/b/c").expect("name");
        record
            .instances
            .push(Instance::new(endpoint, InstanceKind::Worker, lifecycle));
        NodeView {
            record: Arc::new(record),
            state,
        }
    }

    #[test]
    fn routability_follows_lifecycle_and_node_state() {
        for lifecycle in Lifecycle::ALL {
            for state in [NodeState::Alive, NodeState::Suspect, NodeState::Unreachable] {
                let view = view(state, lifecycle);
                let expected = match (lifecycle, state) {
                    (Lifecycle::Serving, NodeState::Alive) => Routability::Yes,
                    (Lifecycle::Serving, NodeState::Suspect) => Routability::LastResort,
                    _ => Routability::No,
                };
                assert_eq!(view.routable(&view.record.instances[0]), expected);
                let snapshot = Snapshot { nodes: vec![view] };
                let listed = snapshot.routable(InstanceKind::Worker).count();
                assert_eq!(listed, usize::from(expected != Routability::No));
            }
        }
    }

    #[test]
    fn node_lifecycle_follows_most_active_instance() {
        let mut record = NodeRecord::clone(&view(NodeState::Alive, Lifecycle::Drained).record);
        assert_eq!(record.lifecycle(), Lifecycle::Drained);
        let endpoint = EndpointName::new("a/b/d").expect("name");
        record.instances.push(Instance::new(
            endpoint,
            InstanceKind::Worker,
            Lifecycle::Warming,
        ));
        assert_eq!(record.lifecycle(), Lifecycle::Warming);
        record.instances.clear();
        assert_eq!(record.lifecycle(), Lifecycle::Joining);
        record.version = 1;
        assert_eq!(record.lifecycle(), Lifecycle::Serving);
    }

    #[test]
    fn removal_log_truncates_oldest_entries() {
        let mut removals = RemovalLog::default();
        for version in 1..=RemovalLog::MAX_ENTRIES as u64 + 2 {
            removals.add(version, version);
        }
        assert_eq!(
            (removals.recent.len(), removals.truncated_version),
            (RemovalLog::MAX_ENTRIES, 2)
        );
        removals.add(5, 99);
        assert_eq!(
            removals.recent.last(),
            Some(&(5, 99)),
            "one entry for an endpoint"
        );
        assert_eq!(removals.recent.len(), RemovalLog::MAX_ENTRIES);
    }
}
