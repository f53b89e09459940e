//! Assigns keys to hosts by rendezvous hashing (Thaler and Ravishankar, 1998), so that a host that
//! joins or leaves moves only its own keys.

use std::cmp::Reverse;
use std::sync::Arc;

use itertools::Itertools;
use parking_lot::Mutex;
use starling_cluster::discovery::{Lifecycle, NodeState, NodeView, Snapshot};
use starling_ids::{EndpointName, LabelSelector, NodeId};
use twox_hash::XxHash3_64;

/// The label of a durable kind's instances that identifies their store.
pub(super) const STORE_LABEL: &str = "store";
/// The label of a host that still runs keys that it no longer owns.
pub(super) const HANDOVER_LABEL: &str = "handing-over";

/// A node that hosts a kind.
#[derive(Debug, Clone)]
pub(super) struct Host {
    pub(super) view: NodeView,
    is_serving: bool,
    is_handing_over: bool,
    store_id: Option<String>,
}

impl Host {
    pub(super) fn node(&self) -> &NodeId {
        &self.view.record.node
    }

    /// Part of the protocol: all nodes must compute the same weight.
    fn weight(&self, key: &str) -> u64 {
        let seed = XxHash3_64::oneshot(self.node().as_str().as_bytes());
        XxHash3_64::oneshot_with_seed(seed, key.as_bytes())
    }
}

/// The hosts of one kind. A suspected host keeps its keys until it is declared down, because nodes
/// disagree about suspicions.
#[derive(Debug, Default)]
pub(super) struct Placement(Vec<Host>);

impl Placement {
    fn new(snapshot: &Snapshot, endpoint: &EndpointName) -> Self {
        let host = |view: &NodeView| {
            let instance = view.record.instance(endpoint)?;
            Some(Host {
                is_serving: instance.lifecycle == Lifecycle::Serving,
                is_handing_over: instance.labels.contains_key(HANDOVER_LABEL),
                store_id: instance.labels.get(STORE_LABEL).cloned(),
                view: view.clone(),
            })
        };
        Self(snapshot.nodes.iter().filter_map(host).collect())
    }

    pub(super) fn owner(&self, key: &str, selector: &LabelSelector) -> Option<&Host> {
        let serving = self.matching(selector).filter(|host| host.is_serving);
        serving.min_by_key(|host| Reverse(host.weight(key)))
    }

    /// Returns the serving hosts: the owner, and then each one's successor.
    pub(super) fn ranked(&self, key: &str, selector: &LabelSelector) -> Vec<&Host> {
        let mut ranked = self.ranked_with_draining(key, selector);
        ranked.retain(|host| host.is_serving);
        ranked
    }

    /// Returns the live hosts that may still run `key` of `owner`: draining ones that outrank it, and
    /// those that are handing keys over. A new owner may not have heard of the latter, so it asks all.
    pub(super) fn previous_owners(
        &self,
        key: &str,
        selector: &LabelSelector,
        owner: &NodeId,
        is_new: bool,
    ) -> Vec<&Host> {
        let mut ranked = self.ranked_with_draining(key, selector).into_iter();
        let above = ranked.by_ref().take_while(|host| host.node() != owner);
        let mut previous: Vec<_> = above.collect();
        previous.extend(ranked.filter(|host| is_new || host.is_handing_over));

        previous.retain(|host| host.view.state == NodeState::Alive);
        previous
    }

    pub(super) fn is_serving(&self, node: &NodeId) -> bool {
        self.0
            .iter()
            .any(|host| host.is_serving && host.node() == node)
    }

    pub(super) fn host_with_other_store(&self, store_id: Option<&str>) -> Option<&NodeId> {
        let differs = |host: &&Host| host.is_serving && host.store_id.as_deref() != store_id;
        self.0.iter().find(differs).map(Host::node)
    }

    /// Returns whether both assign every key to the same node.
    pub(super) fn has_same_owners(&self, other: &Self) -> bool {
        let serving = |placement: &Self| {
            let hosts = placement.0.iter().filter(|host| host.is_serving);
            let records = hosts.map(|host| &host.view.record);
            records
                .map(|record| (record.node.clone(), record.incarnation, record.partial))
                .collect_vec()
        };
        serving(self) == serving(other)
    }

    fn ranked_with_draining(&self, key: &str, selector: &LabelSelector) -> Vec<&Host> {
        let hosts = self.matching(selector);
        hosts
            .sorted_by_cached_key(|host| Reverse(host.weight(key)))
            .collect()
    }

    fn matching<'a>(&'a self, selector: &LabelSelector) -> impl Iterator<Item = &'a Host> {
        let hosts = self.0.iter();
        hosts.filter(|host| selector.matches(&host.view.record.labels))
    }
}

/// Keeps the placement of the latest snapshot, so that a call does not scan the whole cluster.
#[derive(Debug)]
pub(super) struct PlacementCache {
    endpoint: EndpointName,
    latest: Mutex<(Arc<Snapshot>, Arc<Placement>)>,
}

impl PlacementCache {
    pub(super) fn new(endpoint: EndpointName) -> Self {
        Self {
            endpoint,
            latest: Mutex::default(),
        }
    }

    pub(super) fn get(&self, snapshot: Arc<Snapshot>) -> Arc<Placement> {
        let mut latest = self.latest.lock();
        if !Arc::ptr_eq(&latest.0, &snapshot) {
            let placement = Placement::new(&snapshot, &self.endpoint);
            *latest = (snapshot, Arc::new(placement));
        }
        latest.1.clone()
    }
}

#[cfg(test)]
mod tests {
    use starling_cluster::discovery::NodeRecord;
    use starling_golden::Fixtures;
    use starling_ids::Incarnation;

    use super::*;

    fn placement(serving: &str, draining: &str) -> Placement {
        let host = |name: char| {
            let node = NodeId::new(&name.to_string()).unwrap();
            let record = NodeRecord::new(node, Incarnation(1), ([127, 0, 0, 1], 1).into());
            Host {
                view: NodeView {
                    record: Arc::new(record),
                    state: NodeState::Alive,
                },
                is_serving: serving.contains(name),
                is_handing_over: false,
                store_id: None,
            }
        };
        Placement(serving.chars().chain(draining.chars()).map(host).collect())
    }

    fn owner(placement: &Placement, key: &str) -> NodeId {
        let owner = placement.owner(key, &LabelSelector::default());
        owner.unwrap().node().clone()
    }

    fn keys() -> impl Iterator<Item = String> {
        (0..5_000).map(|number| format!("user-{number}"))
    }

    #[test]
    fn golden_weights() {
        let weight = placement("a", "").0[0].weight("key");
        Fixtures::check("placement", |fixtures| {
            fixtures.exact("weight", weight.to_be_bytes())
        });
    }

    #[test]
    fn keys_spread_evenly() {
        let hosts = placement("abcde", "");
        let counts = keys().counts_by(|key| owner(&hosts, &key));

        assert!(counts.values().all(|count| (900..1_100).contains(count)));
    }

    #[test]
    fn a_key_moves_only_from_a_host_that_the_new_owner_asks() {
        let before = placement("abcd", "");
        for after in [placement("abcde", ""), placement("abce", "d")] {
            for key in keys() {
                let old = owner(&before, &key);
                let new = owner(&after, &key);
                let is_new = new.as_str() == "e";
                let asked = after.previous_owners(&key, &LabelSelector::default(), &new, is_new);

                assert!(old == new || asked.iter().any(|host| *host.node() == old));
                assert!(old == new || is_new || old.as_str() == "d");
            }
        }
    }

    #[test]
    fn host_with_a_backlog_is_asked_after_several_joins_however_long_ago() {
        for is_new in [true, false] {
            let mut hosts = placement("abcd", "");
            hosts.0[0].is_handing_over = !is_new;

            for key in keys().take(100) {
                let new = owner(&hosts, &key);
                let asked = hosts.previous_owners(&key, &LabelSelector::default(), &new, is_new);

                let asks_a = asked.iter().any(|host| host.node().as_str() == "a");
                assert_eq!(asks_a, new.as_str() != "a");
                assert!(is_new || asked.len() <= 1);
            }
        }
    }
}
