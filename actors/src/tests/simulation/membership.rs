//! A model of SWIM and service discovery: each node learns of changes late and independently.
//!
//! `tests/membership_scale` tests the protocols themselves.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use starling_ids::Incarnation;
use starling_protocol::model::VersionedModel;
use starling_router::catalog::{Catalog, CatalogModel, CatalogWorker};

use super::engine::{ENGINE_TYPES, model_card};
use super::executor::{chance, now};
use super::history::record;
use super::mesh::View;
use super::network::{Network, NodeIndex};
use super::node::Node;
use super::scenario::Role;

pub(super) const GOSSIP_INTERVAL: Duration = Duration::from_millis(200);

const SUSPECT_AFTER: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Liveness {
    Alive,
    Suspect,
    /// The node refuses connections.
    Unreachable,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Member {
    incarnation: Incarnation,
    liveness: Liveness,
    /// Whether the node's worker is ready.
    is_serving: bool,
}

/// What an observer knows about one other node.
#[derive(Debug, Clone, Default)]
struct Observation {
    member: Option<Member>,
    silent_since: Option<Duration>,
    partitioned_until: Duration,
}

pub(super) struct Membership {
    nodes: Vec<Rc<Node>>,
    network: Arc<Network>,
    down_after: Duration,
    /// Indexed by observer, then by subject.
    observations: Vec<Vec<Observation>>,
    /// The incarnation of each observer that its observations belong to.
    observers: Vec<Option<Incarnation>>,
}

impl Membership {
    pub(super) fn new(nodes: &[Rc<Node>], network: &Arc<Network>, down_after: Duration) -> Self {
        Self {
            nodes: nodes.to_vec(),
            network: network.clone(),
            down_after,
            observations: vec![vec![Observation::default(); nodes.len()]; nodes.len()],
            observers: vec![None; nodes.len()],
        }
    }

    /// Stops gossip and streams between two nodes.
    pub(super) fn partition(&mut self, a: NodeIndex, b: NodeIndex, duration: Duration) {
        for (from, to) in [(a, b), (b, a)] {
            let until = &mut self.observations[from][to].partitioned_until;
            *until = (now() + duration).max(*until);
            self.network.link(from, to).blocked.extend(duration);
        }
    }

    /// Runs one gossip round, in which each change reaches an observer with probability `percent`.
    /// Returns whether every view was already up to date.
    pub(super) fn gossip(&mut self, percent: u64) -> bool {
        let now = now();
        let running: Vec<_> = self.nodes.iter().map(|node| node.running()).collect();
        let responsive = running.iter().map(|running| {
            let running = running.as_ref().filter(|running| !running.is_frozen())?;
            Some(Member {
                incarnation: running.incarnation,
                liveness: Liveness::Alive,
                is_serving: running.worker.borrow().is_some(),
            })
        });
        let responsive: Vec<_> = responsive.collect();

        let mut is_converged = true;
        for (observer, node) in running.iter().enumerate() {
            let Some(node) = node.as_ref().filter(|node| !node.is_frozen()) else {
                continue;
            };

            let mut has_changed = self.observers[observer] != Some(node.incarnation);
            if has_changed {
                self.observers[observer] = Some(node.incarnation);
                for observation in &mut self.observations[observer] {
                    observation.member = None;
                }
            }

            for (subject, observation) in self.observations[observer].iter_mut().enumerate() {
                let is_partitioned = now < observation.partitioned_until;
                let mut member = responsive[subject];
                if member.is_some() && !is_partitioned {
                    observation.silent_since = None;
                } else {
                    let silence = now - *observation.silent_since.get_or_insert(now);
                    member = observation.member.filter(|_| silence < self.down_after);
                    if let Some(member) = &mut member {
                        if running[subject].is_none() && !is_partitioned {
                            member.liveness = Liveness::Unreachable;
                        } else if silence >= SUSPECT_AFTER {
                            member.liveness = Liveness::Suspect;
                        }
                    }
                }

                if member == observation.member {
                    continue;
                }
                is_converged = false;
                if chance(percent) {
                    if member.is_none() {
                        let name = &self.nodes[subject].name;
                        let by = &self.nodes[observer].name;
                        record("declared down", format_args!("{name} by {by}"));
                        self.network.disconnect(observer, subject);
                    }
                    observation.member = member;
                    has_changed = true;
                }
            }

            if has_changed {
                node.view.send_replace(self.build_view(observer));
            }
        }

        is_converged
    }

    fn build_view(&self, observer: NodeIndex) -> View {
        let card = model_card();
        let mut view = View::default();
        let mut catalog = Catalog::default();
        let mut workers = Vec::new();

        for (node, observation) in self.nodes.iter().zip(&self.observations[observer]) {
            let Some(member) = observation.member else {
                continue;
            };
            let name = node.name.clone();
            view.members.insert(name.clone(), member.incarnation);
            match (node.role, member.liveness) {
                (Role::Router, Liveness::Alive) => catalog.routers.push(name),
                (Role::Router, Liveness::Suspect) => catalog.suspect_routers.push(name),
                (Role::Worker { role, engine_type }, liveness) => {
                    catalog.announced.insert(card.id.clone());
                    let id = node.worker_id();
                    if member.is_serving && liveness == Liveness::Unreachable {
                        catalog.pending_models.insert(card.id.clone());
                        catalog.disconnected.insert((id, member.incarnation));
                    } else if member.is_serving {
                        workers.push(CatalogWorker {
                            id,
                            incarnation: member.incarnation,
                            limits: ENGINE_TYPES[engine_type].limits.clone(),
                            role,
                            suspect: liveness == Liveness::Suspect,
                            labels: Arc::default(),
                        });
                    }
                }
                _ => {}
            }
        }

        if !workers.is_empty() {
            let model = CatalogModel {
                card: card.clone(),
                bundle: None,
                workers,
            };
            catalog
                .models
                .insert(VersionedModel::from_card(card), model);
        }

        view.catalog = Arc::new(catalog);
        view
    }
}
