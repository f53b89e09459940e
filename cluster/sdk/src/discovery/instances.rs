//! Lists the instances in a directory snapshot and diffs two such lists.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use starling_cluster::discovery::{InstanceKind, Lifecycle, NodeState, Routability, Snapshot};
use starling_ids::{EndpointName, Incarnation, NodeId};

/// Namespace of Starling's internal endpoints.
pub(crate) const RESERVED_NAMESPACE: &str = "starling";

/// Identifies an endpoint on one node incarnation. Restarting the node yields a new instance.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InstanceId {
    /// The endpoint's full name.
    pub endpoint: EndpointName,
    /// The hosting node.
    pub node: NodeId,
    /// The node's incarnation, which increases on restart.
    pub incarnation: Incarnation,
}

impl std::fmt::Display for InstanceId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}@{}.{}", self.endpoint, self.node, self.incarnation)
    }
}

/// An instance as recorded in the local directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstanceView {
    /// Endpoint, node and incarnation.
    pub id: InstanceId,
    /// The type of service that the instance provides.
    pub kind: InstanceKind,
    /// Published state, such as serving or draining.
    pub lifecycle: Lifecycle,
    /// Health of the hosting node, according to membership and local links.
    pub state: NodeState,
    /// Labels published by the instance.
    pub labels: BTreeMap<String, String>,
}

impl InstanceView {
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
    let views = snapshot.nodes.iter().flat_map(|view| {
        view.record
            .instances
            .iter()
            .map(move |instance| InstanceView {
                id: InstanceId {
                    endpoint: instance.endpoint.clone(),
                    node: view.record.node.clone(),
                    incarnation: view.record.incarnation,
                },
                kind: instance.kind,
                lifecycle: instance.lifecycle,
                state: view.state,
                labels: instance.labels.clone(),
            })
    });
    let mut list: Vec<InstanceView> = views.filter(filter).collect();
    list.sort_by(|a, b| a.id.cmp(&b.id));
    list
}

/// Instances of one endpoint, sorted by node; cheaper than [`list`] on a large directory.
pub(crate) fn for_endpoint(snapshot: &Snapshot, endpoint: &EndpointName) -> Vec<InstanceView> {
    let find_instance = |view: &starling_cluster::discovery::NodeView| {
        let index = view
            .record
            .instances
            .binary_search_by(|instance| instance.endpoint.cmp(endpoint))
            .ok()?;
        let instance = &view.record.instances[index];
        let node = view.record.node.clone();
        let incarnation = view.record.incarnation;
        Some(InstanceView {
            id: InstanceId {
                endpoint: endpoint.clone(),
                node,
                incarnation,
            },
            kind: instance.kind,
            lifecycle: instance.lifecycle,
            state: view.state,
            labels: instance.labels.clone(),
        })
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
    let mut left = old.iter().peekable();
    let mut right = new.iter().peekable();
    loop {
        let order = match (left.peek(), right.peek()) {
            (None, None) => break,
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some(previous), Some(current)) => previous.id.cmp(&current.id),
        };
        let previous = if order.is_le() { left.next() } else { None };
        let current = if order.is_ge() { right.next() } else { None };
        match (previous, current) {
            (Some(previous), Some(current)) if previous != current => {
                events.push(InstanceEvent::Changed(current.clone()))
            }
            (Some(previous), None) => events.push(InstanceEvent::Removed(previous.id.clone())),
            (None, Some(current)) => events.push(InstanceEvent::Added(current.clone())),
            _ => {}
        }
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
