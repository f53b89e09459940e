//! Load-balancing policies for endpoint clients.

use std::ops::Deref;
use std::sync::Arc;

use starling_balance::PickStrategy;
use starling_cluster::discovery::Routability;

use crate::discovery::instances::InstanceView;

/// An instance that is eligible for a request.
#[derive(Debug, Clone)]
pub struct Candidate {
    /// The instance's ID, state and labels.
    pub instance: Arc<InstanceView>,
    /// Requests in flight to the instance from clients that share this [`crate::Endpoint`].
    pub in_flight: usize,
}

type PickFn = dyn Fn(&[Candidate]) -> Option<usize> + Send + Sync;

/// A load-balancing policy.
#[derive(Clone, Default, derive_more::Debug)]
pub enum Picker {
    /// Cycles through the instances.
    #[default]
    RoundRobin,
    /// Picks uniformly at random.
    Random,
    /// Picks the lowest [`Candidate::in_flight`], breaking ties by round robin.
    LeastInFlight,
    /// Calls a function that returns a candidate's index, or `None` to fail the call.
    #[debug("Custom")]
    Custom(Arc<PickFn>),
}

impl Picker {
    /// Returns the index of the selected candidate. `counter` increases by one per call.
    pub(crate) fn pick(
        &self,
        candidates: &[Candidate],
        counter: usize,
        random: u64,
    ) -> Option<usize> {
        if candidates.is_empty() {
            return None;
        }
        let count = candidates.len();
        let strategy = match self {
            Self::RoundRobin => PickStrategy::RoundRobin(counter),
            Self::Random => PickStrategy::Random(random),
            Self::LeastInFlight => PickStrategy::LeastLoaded(counter),
            Self::Custom(choose) => return choose(candidates).filter(|index| *index < count),
        };
        strategy.pick(count, |index| candidates[index].in_flight)
    }
}

/// Keeps serving instances on healthy nodes. If there are none, keeps those on nodes that are
/// suspected of having failed.
pub(crate) fn filter_callable<V: Deref<Target = InstanceView>>(
    instances: impl Iterator<Item = V>,
) -> Vec<V> {
    let mut callable: Vec<V> = instances.filter(|view| view.is_callable()).collect();
    let alive = |view: &V| Routability::from_state(view.lifecycle, view.state) == Routability::Yes;
    if callable.iter().any(alive) {
        callable.retain(alive);
    }
    callable
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use starling_cluster::discovery::{InstanceKind, Lifecycle, NodeState};
    use starling_ids::{EndpointName, Incarnation, NodeId};

    use super::*;
    use crate::discovery::instances::InstanceId;

    fn instance(node: &str, lifecycle: Lifecycle, state: NodeState) -> InstanceView {
        InstanceView {
            id: InstanceId {
                endpoint: EndpointName::new("a/b/c").unwrap(),
                node: NodeId::new(node).unwrap(),
                incarnation: Incarnation(1),
            },
            kind: InstanceKind::Service,
            lifecycle,
            state,
            labels: BTreeMap::new(),
        }
    }

    fn candidates(loads: &[usize]) -> Vec<Candidate> {
        let candidate = |(index, load): (usize, &usize)| Candidate {
            instance: Arc::new(instance(
                &format!("n{index}"),
                Lifecycle::Serving,
                NodeState::Alive,
            )),
            in_flight: *load,
        };
        loads.iter().enumerate().map(candidate).collect()
    }

    #[test]
    fn pickers_select_expected_candidates() {
        let three = candidates(&[2, 1, 1]);
        let picks = |picker: &Picker| {
            (0..6)
                .map(|counter| picker.pick(&three, counter, 0).unwrap())
                .collect::<Vec<_>>()
        };

        assert_eq!(picks(&Picker::RoundRobin), [0, 1, 2, 0, 1, 2]);
        assert_eq!(picks(&Picker::LeastInFlight), [1, 1, 2, 1, 1, 2]);
        assert_eq!(
            Picker::Random.pick(&three, 0, u64::MAX),
            Some((u64::MAX % 3) as usize)
        );

        let last = Picker::Custom(Arc::new(|candidates| candidates.len().checked_sub(1)));
        assert_eq!(last.pick(&three, 0, 0), Some(2));
        let out_of_range = Picker::Custom(Arc::new(|_| Some(99)));
        assert_eq!(out_of_range.pick(&three, 0, 0), None);

        for picker in [
            Picker::RoundRobin,
            Picker::Random,
            Picker::LeastInFlight,
            last,
        ] {
            assert_eq!(picker.pick(&[], 3, 7), None);
        }
    }

    #[test]
    fn suspect_instances_are_used_only_as_fallback() {
        use Lifecycle::{Draining, Serving};
        let all = vec![
            instance("a", Draining, NodeState::Alive),
            instance("b", Serving, NodeState::Suspect),
            instance("c", Serving, NodeState::Unreachable),
        ];
        let names = |all: &[InstanceView]| {
            filter_callable(all.iter())
                .iter()
                .map(|view| view.id.node.to_string())
                .collect::<Vec<_>>()
        };
        assert_eq!(names(&all), ["b"]);
        let with_alive = [all, vec![instance("d", Serving, NodeState::Alive)]].concat();
        assert_eq!(names(&with_alive), ["d"]);
    }
}
