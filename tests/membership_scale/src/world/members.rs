//! Copies changes to each simulated node's member list (its *view*) into the view tracker, and
//! checks invariants on them.
//!
//! A `slot` is the index of a simulated process, and a `name` is the index of a node name.

use starling_ids::{Incarnation, NodeId};

use super::World;
use crate::convergence::{SimIncarnation, ViewChange};

impl World {
    /// Returns the index in a node's name, such as 7 for `n7`.
    pub(super) fn name_index(&self, node: &NodeId) -> Option<usize> {
        let name: usize = node.as_str().strip_prefix('n')?.parse().ok()?;
        (name < self.names.len()).then_some(name)
    }

    pub(super) fn on_members_changed(&mut self, slot: usize, changed: &[NodeId]) {
        for node in changed {
            let Some(driver) = self.nodes[slot].driver.as_ref() else {
                return;
            };
            let incarnation = driver
                .member_status(node)
                .filter(|(_, down)| !down)
                .map(|(incarnation, _)| incarnation);
            self.update_view(slot, node, incarnation);
        }
    }

    /// Records a violation for each driver whose member list differs from its tracked view.
    pub fn verify_views(&mut self) {
        for slot in 0..self.nodes.len() {
            let Some(driver) = self.nodes[slot].driver.as_ref() else {
                continue;
            };
            let members = driver.members();
            let incarnation_matches = |name: usize| {
                members.get(&self.names[name]).is_some_and(|member| {
                    member.incarnation.0 == u64::from(self.views.listed_incarnation(slot, name))
                })
            };
            if members.len() != self.views.num_listed(slot)
                || !self.views.names_listed(slot).all(incarnation_matches)
            {
                self.invariants.record_violation(self.now, || {
                    format!("member list of node {slot} differs from its reported changes")
                });
            }
        }
    }

    /// Records the incarnation of `node` that `slot` lists, or `None` if unlisted.
    fn update_view(&mut self, slot: usize, node: &NodeId, incarnation: Option<Incarnation>) {
        let Some(name) = self.name_index(node) else {
            self.invariants.record_violation(self.now, || {
                format!("node {slot} lists nonexistent node {node}")
            });
            return;
        };
        if name == self.nodes[slot].name {
            self.invariants
                .record_violation(self.now, || format!("node {slot} lists itself"));
            return;
        }

        let incarnation = incarnation.map_or(0, |incarnation| {
            SimIncarnation::try_from(incarnation.0).unwrap_or(SimIncarnation::MAX)
        });
        if incarnation > self.latest_incarnations[name] {
            self.invariants.record_violation(self.now, || {
                format!("node {slot} lists nonexistent incarnation {incarnation} of {node}")
            });
        }

        match self.views.set_listed(slot, name, incarnation, self.now) {
            ViewChange::Normal => self.resolve_false_positive(name),
            ViewChange::Stale => {
                self.invariants.record_violation(self.now, || {
                    format!("node {slot} regressed {node} to incarnation {incarnation}")
                });
            }
            ViewChange::Dropped => {
                let victim = self
                    .nodes
                    .iter()
                    .position(|node| node.name == name && node.is_live());
                if self.nodes[slot].healthy
                    && victim.is_some_and(|victim| self.nodes[victim].healthy)
                {
                    self.invariants.record_false_positive(slot, name, self.now);
                }
            }
        }
    }

    /// Ends a false positive once no node considers `name` down.
    pub(super) fn resolve_false_positive(&mut self, name: usize) {
        if self.views.dropped_by(name) == 0 {
            self.invariants.end_false_positive(name, self.now);
        }
    }
}
