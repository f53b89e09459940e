//! Lists the endpoint instances in a service discovery snapshot and diffs two such lists.

use std::collections::BTreeMap;

use bytes::Bytes;
use itertools::{EitherOrBoth, merge_join_by};
use starling_cluster::discovery::{
    Instance, InstanceKind, Lifecycle, NodeState, NodeView, Routability, Snapshot,
};
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::{Context, OpenedStream, StreamError};
use starling_ids::{EndpointName, Incarnation, NodeId};

/// Namespace of Starling's internal endpoints.
pub(crate) const RESERVED_NAMESPACE: &str = "starling";

/// Identifies an endpoint on one node incarnation. Restarting the node yields a new instance.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display)]
#[display("{endpoint}@{node}.{incarnation}")]
pub struct InstanceId {
    /// The endpoint's full name.
    pub endpoint: EndpointName,
    /// The hosting node.
    pub node: NodeId,
    /// The node's incarnation, which increases on restart.
    pub incarnation: Incarnation,
}

impl InstanceId {
    /// Opens a raw stream to this instance.
    pub(crate) fn open(
        &self,
        mesh: &Mesh,
        context: Context,
        body: Bytes,
    ) -> impl Future<Output = Result<OpenedStream, StreamError>> {
        mesh.open(&self.node, self.incarnation, &self.endpoint, context, body)
    }
}

/// Returns a node's current incarnation, or `None` if it is not a member.
pub(crate) fn node_incarnation(snapshot: &Snapshot, node: &NodeId) -> Option<Incarnation> {
    snapshot.node(node).map(|view| view.record.incarnation)
}

/// An instance as recorded in this node's service discovery snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstanceView {
    /// Endpoint, node and incarnation.
    pub id: InstanceId,
    /// The type of service that the instance provides.
    pub kind: InstanceKind,
    /// Published state, such as serving or draining.
    pub lifecycle: Lifecycle,
    /// Health of the hosting node, according to gossip and this node's connections to it.
    pub state: NodeState,
    /// Labels published by the instance.
    pub labels: BTreeMap<String, String>,
}

impl InstanceView {
    fn new(node: &NodeView, instance: &Instance) -> Self {
        Self {
            id: InstanceId {
                endpoint: instance.endpoint.clone(),
                node: node.record.node.clone(),
                incarnation: node.record.incarnation,
            },
            kind: instance.kind,
            lifecycle: instance.lifecycle,
            state: node.state,
            labels: instance.labels.clone(),
        }
    }

    /// Returns whether the instance is serving and its node is not known to be unreachable.
    pub fn is_callable(&self) -> bool {
        Routability::from_state(self.lifecycle, self.state) != Routability::No
    }
}

/// Returns the instances that match `filter`, sorted by (endpoint, node).
pub(crate) fn list(
    snapshot: &Snapshot,
    filter: impl Fn(&InstanceView) -> bool,
) -> Vec<InstanceView> {
    let views = snapshot.nodes.iter().flat_map(|node| {
        let instances = node.record.instances.iter();
        instances.map(move |instance| InstanceView::new(node, instance))
    });
    let mut list: Vec<InstanceView> = views.filter(filter).collect();
    list.sort_by(|a, b| a.id.cmp(&b.id));
    list
}

/// Returns the instances of one endpoint, sorted by node. Cheaper than [`list`] in a large cluster.
pub(crate) fn for_endpoint(snapshot: &Snapshot, endpoint: &EndpointName) -> Vec<InstanceView> {
    let find_instance = |node: &NodeView| {
        let instances = &node.record.instances;
        let index = instances.binary_search_by(|instance| instance.endpoint.cmp(endpoint));
        Some(InstanceView::new(node, &instances[index.ok()?]))
    };
    snapshot.nodes.iter().filter_map(find_instance).collect()
}

/// A change to a watched set of instances.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InstanceEvent {
    /// The complete sorted set, which replaces all earlier state. Emitted first and after a burst
    /// of changes.
    Resync(Vec<InstanceView>),
    /// An instance was registered.
    Added(InstanceView),
    /// An instance's lifecycle, node state or labels changed.
    Changed(InstanceView),
    /// An instance was unregistered, or its node went down or restarted.
    Removed(InstanceId),
}

/// Returns the events that turn `old` into `new`, both sorted by ID, or a single resync if there
/// would be more than `max_events`.
pub(crate) fn diff(
    old: &[InstanceView],
    new: &[InstanceView],
    max_events: usize,
) -> Vec<InstanceEvent> {
    let mut events = Vec::new();
    for pair in merge_join_by(old, new, |previous, current| previous.id.cmp(&current.id)) {
        events.push(match pair {
            EitherOrBoth::Both(previous, current) if previous == current => continue,
            EitherOrBoth::Both(_, current) => InstanceEvent::Changed(current.clone()),
            EitherOrBoth::Left(previous) => InstanceEvent::Removed(previous.id.clone()),
            EitherOrBoth::Right(current) => InstanceEvent::Added(current.clone()),
        });
        if events.len() > max_events {
            return vec![InstanceEvent::Resync(new.to_vec())];
        }
    }
    events
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn view(node: u8, lifecycle: Lifecycle) -> InstanceView {
        InstanceView {
            id: InstanceId {
                endpoint: EndpointName::new("a/b/c").unwrap(),
                node: NodeId::new(&format!("n{node}")).unwrap(),
                incarnation: Incarnation(1),
            },
            kind: InstanceKind::Service,
            lifecycle,
            state: NodeState::Alive,
            labels: BTreeMap::new(),
        }
    }

    fn views() -> impl Strategy<Value = Vec<InstanceView>> {
        let lifecycle = prop_oneof![Just(Lifecycle::Serving), Just(Lifecycle::Draining)];
        proptest::collection::btree_map(0..20u8, lifecycle, 0..20).prop_map(|map| {
            let mut views: Vec<_> = map
                .into_iter()
                .map(|(node, lifecycle)| view(node, lifecycle))
                .collect();
            views.sort_by(|a, b| a.id.cmp(&b.id));
            views
        })
    }

    fn apply(list: &mut BTreeMap<InstanceId, InstanceView>, event: InstanceEvent) {
        match event {
            InstanceEvent::Resync(all) => {
                *list = all
                    .into_iter()
                    .map(|view| (view.id.clone(), view))
                    .collect()
            }
            InstanceEvent::Added(view) => assert!(list.insert(view.id.clone(), view).is_none()),
            InstanceEvent::Changed(view) => assert!(list.insert(view.id.clone(), view).is_some()),
            InstanceEvent::Removed(id) => assert!(list.remove(&id).is_some()),
        }
    }

    proptest! {
        #[test]
        fn applying_diff_yields_the_new_list(old in views(), new in views(), max_events in 0..30usize) {
            let mut list: BTreeMap<_, _> = old.iter().map(|view| (view.id.clone(), view.clone())).collect();
            let events = diff(&old, &new, max_events);
            prop_assert!(events.len() <= max_events.max(1));
            events.into_iter().for_each(|event| apply(&mut list, event));
            prop_assert_eq!(list.into_values().collect::<Vec<_>>(), new.clone());
            prop_assert!(diff(&new, &new, max_events).is_empty());
        }
    }
}
