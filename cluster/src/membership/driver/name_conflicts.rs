//! Detects and resolves conflicts between processes that use the same node name.
//!
//! The process whose identity takes precedence is the *owner* and keeps the name. The other stops.

use std::net::SocketAddr;
use std::time::Duration;

use foca::Member;
use starling_ids::NodeId;

use super::{NameConflict, SwimDriver, SwimEffect};
use crate::membership::identity::NameKey;
use crate::membership::message::{ControlMessage, is_active};
use crate::membership::{Identity, message};

/// This many rejoins within [`REJOIN_WINDOW`] indicate a name conflict rather than network trouble.
const MAX_REJOINS: usize = 6;
const REJOIN_WINDOW: Duration = Duration::from_secs(10);
/// Minimum interval between duplicate-name notices from this node.
const DUPLICATE_NOTICE_INTERVAL: Duration = Duration::from_millis(200);
/// Copies of the notice that the losing process sends to the owner, to tolerate packet loss.
const DUPLICATE_NOTICE_COPIES: usize = 3;

impl SwimDriver {
    pub(super) fn handle_control(&mut self, from: SocketAddr, control: ControlMessage) {
        match control {
            ControlMessage::NameLookup(node) => {
                let owner = self.name_owner(&node);
                self.send_control(from, &ControlMessage::NameOwner(node, owner));
            }
            ControlMessage::NameClaimRejected(owner, down) => self.yield_name_to(&owner, down),
            ControlMessage::Leave(id) => self.on_leave(&id),
            ControlMessage::DuplicateName(duplicate) => self.on_duplicate_name(duplicate),
            // Lookup responses matter only before joining.
            ControlMessage::NameOwner(..) => {}
        }
    }

    pub(super) fn send_control(&mut self, to: SocketAddr, control: &ControlMessage) {
        match message::encode_control(control) {
            Ok(payload) => self.outbox.send(to, payload),
            Err(error) => tracing::error!(%error, "failed to encode gossip control message"),
        }
    }

    /// Returns the process registered under a node name, and whether it is down.
    pub(super) fn name_owner(&self, node: &NodeId) -> Option<(Identity, bool)> {
        let local = self.foca.identity();
        if local.node.as_ref() == Some(node) {
            return Some((local.clone(), false));
        }
        let member = self.find_member(NameKey::from_name(node).as_u64())?;
        Some((member.id().clone(), !is_active(member.state())))
    }

    /// Resolves any name conflict that a packet reveals. Returns `false` if the packet must be
    /// dropped.
    pub(super) fn check_name_claims(
        &mut self,
        from: SocketAddr,
        src: &Identity,
        updates: &[Member<Identity>],
    ) -> bool {
        let local = self.foca.identity().clone();
        let claims = std::iter::once((src, false))
            .chain(updates.iter().map(|m| (m.id(), !is_active(m.state()))));
        for (claim, down) in claims {
            if claim.key() == local.key() && !claim.same_process(&local) && claim.supersedes(&local)
            {
                self.yield_name_to(claim, down);
                return false;
            }
        }

        if src.same_process(&local) {
            return false;
        }

        // Fast path: a known sender needs no linear search.
        if self.index.get_exact(src).is_some() {
            return true;
        }

        let owner = src.node.as_ref().and_then(|node| self.name_owner(node));
        match owner {
            Some((owner, down)) if !owner.same_process(src) && owner.supersedes(src) => {
                self.notify_name_owner(&owner, down, src);
                self.send_control(from, &ControlMessage::NameClaimRejected(owner, down));
                false
            }
            _ => true,
        }
    }

    /// Notifies `owner` that `duplicate` tried to use its name. Skipped if both have the same
    /// address: that is only a delayed packet from before the owner restarted.
    fn notify_name_owner(&mut self, owner: &Identity, down: bool, duplicate: &Identity) {
        if down || owner.address() == duplicate.address() {
            return;
        }
        if owner.key() == self.foca.identity().key() {
            self.on_duplicate_name(duplicate.clone());
        } else if self.now >= self.last_duplicate_notice + DUPLICATE_NOTICE_INTERVAL {
            self.last_duplicate_notice = self.now;
            let notice = ControlMessage::DuplicateName(duplicate.clone());
            self.send_control(owner.address(), &notice);
        }
    }

    /// Reports that another process was rejected for using this node's name. Precedence is not
    /// checked, because a starting process that finds its name in use gives up even if it has
    /// precedence.
    fn on_duplicate_name(&mut self, duplicate: Identity) {
        let local = self.foca.identity();
        if duplicate.key() == local.key() && duplicate.address() != local.address() {
            self.effects.push(SwimEffect::DuplicateName(duplicate));
        }
    }

    /// Stops the driver if `owner` has precedence for this node's name. Notifies the owner
    /// directly, because no other member may have seen the conflict.
    pub(super) fn yield_name_to(&mut self, owner: &Identity, down: bool) {
        let local = self.foca.identity();
        if self.stopped
            || owner.key() != local.key()
            || owner.same_process(local)
            || !owner.supersedes(local)
        {
            return;
        }

        if !down && owner.address() != local.address() {
            match message::encode_control(&ControlMessage::DuplicateName(local.clone())) {
                Ok(payload) => {
                    let notice = SwimEffect::Send {
                        to: owner.address(),
                        payload,
                    };
                    self.effects
                        .extend(std::iter::repeat_n(notice, DUPLICATE_NOTICE_COPIES));
                }
                Err(error) => tracing::error!(%error, "failed to encode gossip control message"),
            }
        }

        self.stop_on_conflict(NameConflict {
            owner: Some(owner.clone()),
            down,
        });
    }

    fn stop_on_conflict(&mut self, conflict: NameConflict) {
        if !self.stopped {
            self.stopped = true;
            self.effects.push(SwimEffect::NameConflict(conflict));
        }
    }

    /// Stops gossiping failures after a rejoin. This node was isolated or paused, so its reports
    /// are unreliable.
    fn discard_failure_reports(&mut self) {
        self.outbox.broadcasts.remove_failure_reports();
        self.down_reports.clear();
        let down = self
            .foca
            .iter_membership_state()
            .filter(|member| !is_active(member.state()));
        self.locally_down
            .extend(down.map(|member| member.id().key()));
    }

    /// Handles this node rejoining the cluster after being declared down.
    pub(super) fn on_rejoin(&mut self) {
        self.announcer.schedule_seeds(self.now);
        self.outbox.swim_incarnation = 0;
        self.outbox.members_changed = true;
        self.discard_failure_reports();
        self.restart_checks();
        self.expedite_push_pull();
        // Apply an empty batch, because foca re-evaluates whether it has peers only when applying
        // updates.
        let result = self
            .foca
            .apply_many(std::iter::empty(), false, &mut self.outbox);
        Self::log_foca_error("rejoin", result);
        self.rejoins.push_back(self.now);
        self.rejoins
            .retain(|at| self.now.saturating_sub(*at) <= REJOIN_WINDOW);
        if self.rejoins.len() >= MAX_REJOINS {
            self.stop_on_conflict(NameConflict {
                owner: None,
                down: false,
            });
        }
    }
}
