//! Applies member updates: new ones go to the `foca` SWIM library and are rebroadcast, stale ones
//! are dropped.

use foca::{Header, Member, Message, State, Timer};

use super::SwimDriver;
use super::confirm_down::MAX_CONFIRM_CLUSTER_SIZE;
use super::probe::PROBE_TIMEOUT;
use crate::membership::member_index::UpdateStatus;
use crate::membership::message::is_active;
use crate::membership::{Identity, tuning};

/// Maximum number of new updates from one member list exchange (push/pull) that are rebroadcast.
/// More suggest that only this node was out of date, so peers do not need them.
const MAX_REBROADCAST_BATCH: usize = 32;

/// Whether applied updates are gossiped to other members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rebroadcast {
    Yes,
    No,
    /// Only if at most [`MAX_REBROADCAST_BATCH`] updates are new.
    IfFew,
}

impl SwimDriver {
    /// Records that a packet's sender is alive and applies the piggybacked member updates.
    pub(super) fn handle_swim_packet(
        &mut self,
        header: &Header<Identity>,
        updates: Vec<Member<Identity>>,
    ) {
        let key = header.dst.key();
        if key != 0 && key != self.foca.identity().key() {
            return;
        }

        let src = &header.src;
        self.local_health.record_packet(src.key(), self.now);
        self.detector.on_packet(src.key());
        self.down_reports.remove(src.key());
        self.revert_local_down(src);

        let sender = Member::new(src.clone(), header.src_incarnation, State::Alive);
        self.apply_updates(vec![sender], Rebroadcast::Yes);

        // Updates from a down member may be stale. foca notifies the sender that it is down.
        if !self.index.is_active(src) {
            return;
        }

        if self.local_health.is_connected(self.now) {
            self.reconcile_local_down(&updates);
        }
        let updates = self.defer_down_reports(src.key(), updates);
        self.apply_updates(updates, Rebroadcast::Yes);

        match &header.message {
            Message::Ack(_) => self.on_ack(src),
            Message::ForwardedAck { origin, .. } => {
                self.local_health.record_ack(src.key(), self.now);
                self.on_ack(origin);
            }
            _ => {}
        }
    }

    /// Applies another node's state without rebroadcasting it.
    #[cfg(test)]
    pub(super) fn import(&mut self, members: Vec<Member<Identity>>, now: std::time::Duration) {
        self.advance_clock(now);
        self.apply_updates(members, Rebroadcast::No);
        self.flush_outbox();
    }

    /// Passes new updates to foca and returns their count.
    pub(super) fn apply_updates(
        &mut self,
        updates: Vec<Member<Identity>>,
        rebroadcast: Rebroadcast,
    ) -> usize {
        let mut accepted: Vec<Member<Identity>> = Vec::new();
        for update in updates {
            let id = update.id();
            if id.node.is_none() {
                continue;
            }
            if id.key() == self.foca.identity().key() {
                self.apply_self_update(update);
                continue;
            }

            let is_new = match self.index.classify(&update) {
                UpdateStatus::New => true,
                UpdateStatus::Stale => false,
                UpdateStatus::Conflict => self
                    .find_member(id.key())
                    .is_some_and(|current| id.supersedes(current.id())),
            };
            if is_new {
                self.index_update(&update);
                accepted.push(update);
            }
        }

        let count = accepted.len();
        if count == 0 {
            return 0;
        }

        let settings = tuning::settings(self.size_class);
        if rebroadcast == Rebroadcast::Yes
            || (rebroadcast == Rebroadcast::IfFew && count <= MAX_REBROADCAST_BATCH)
        {
            for update in &accepted {
                let is_join = update.state() == State::Alive && update.incarnation() == 0;
                let limit = if is_join {
                    settings.max_join_transmits
                } else {
                    settings.max_transmits
                };
                self.outbox.broadcasts.add(update, limit);
            }
        }

        let result = self
            .foca
            .apply_many(accepted.into_iter(), false, &mut self.outbox);
        Self::log_foca_error("member updates", result);
        count
    }

    /// Keeps the index and the failure detector consistent with foca.
    fn index_update(&mut self, update: &Member<Identity>) {
        let key = update.id().key();
        let was_suspect = self
            .index
            .get(key)
            .is_some_and(|current| current.state() == State::Suspect);
        self.index.set(update);
        self.locally_down.remove(&key);
        self.down_reports.remove(key);
        // foca emits no notification when a suspicion is raised or cleared.
        self.outbox.members_changed |= was_suspect || update.state() == State::Suspect;
        if update.state() != State::Suspect {
            self.detector.cancel_if_superseded(update);
        }
    }

    /// Handles an update about this node: foca refutes a suspicion, or rejoins if declared down.
    /// Updates from before the last rejoin are ignored.
    fn apply_self_update(&mut self, update: Member<Identity>) {
        let local = self.foca.identity();
        if update.id() == local {
            let result = self
                .foca
                .apply_many(std::iter::once(update), false, &mut self.outbox);
            Self::log_foca_error("update about local node", result);
        } else {
            let down = !is_active(update.state());
            self.yield_name_to(update.id(), down);
        }
    }

    /// Looks up a member in foca's list. O(n).
    pub(super) fn find_member(&self, key: u64) -> Option<&Member<Identity>> {
        self.index.get(key)?;
        self.foca
            .iter_membership_state()
            .find(|member| member.id().key() == key)
    }

    /// Reverts a down state that this node assigned while it was isolated.
    fn revert_local_down(&mut self, id: &Identity) {
        if self.locally_down.contains(&id.key()) && self.index.get_exact(id).is_some() {
            self.locally_down.remove(&id.key());
            self.reap_member(id);
            let result = self
                .foca
                .handle_timer(Timer::RemoveDown(id.clone()), &mut self.outbox);
            Self::log_foca_error("revert local down state", result);
        }
    }

    /// Reverts down states that this node assigned while isolated, for members that a peer reports
    /// as active.
    pub(super) fn reconcile_local_down(&mut self, updates: &[Member<Identity>]) {
        if !self.locally_down.is_empty() {
            updates
                .iter()
                .filter(|update| is_active(update.state()))
                .for_each(|update| self.revert_local_down(update.id()));
        }
    }

    /// Removes a down member that foca is about to reap.
    pub(super) fn reap_member(&mut self, id: &Identity) {
        if let Some(current) = self.index.get_exact(id)
            && !current.is_active()
        {
            self.index.remove(id.key());
            self.outbox.broadcasts.remove(id.key());
        }
    }

    /// Holds back reports that a member is down until this node has pinged that member itself.
    /// Returns the updates to apply now.
    pub(super) fn defer_down_reports(
        &mut self,
        sender: u64,
        mut updates: Vec<Member<Identity>>,
    ) -> Vec<Member<Identity>> {
        if self.index.num_active() < MAX_CONFIRM_CLUSTER_SIZE {
            updates.retain(|update| !self.try_defer_down_report(sender, update));
        }
        updates
    }

    fn try_defer_down_report(&mut self, sender: u64, update: &Member<Identity>) -> bool {
        let id = update.id();
        let key = update.id().key();
        if update.state() != State::Down || key == sender || !self.index.is_active(id) {
            return false;
        }
        if self.down_reports.contains(key) {
            return true;
        }
        let corroborated = self
            .detector
            .started_at(key)
            .is_some_and(|started_at| started_at + PROBE_TIMEOUT <= self.now);
        if corroborated || !self.down_reports.try_insert(update, self.now) {
            return false;
        }
        // Forward the report now so that peers confirm it in parallel.
        self.outbox
            .broadcasts
            .add(update, tuning::settings(self.size_class).max_transmits);
        self.poll_down_reports();
        true
    }

    /// Applies confirmed down reports and pings the members whose reports are pending.
    pub(super) fn poll_down_reports(&mut self) {
        for down in self.down_reports.take_confirmed(self.now) {
            self.apply_updates(vec![down], Rebroadcast::No);
        }
        for down in self.down_reports.poll_pings(self.now) {
            let id = down.id().clone();
            self.ping(&id, 0, Some(down));
        }
    }

    /// Handles a graceful leave. Ignores messages from another process or from before the member's
    /// last rejoin.
    pub(super) fn on_leave(&mut self, id: &Identity) {
        if let Some(current) = self.find_member(id.key())
            && current.id().same_process(id)
            && is_active(current.state())
            && !current.id().supersedes(id)
        {
            let down = Member::new(current.id().clone(), current.incarnation(), State::Down);
            self.apply_updates(vec![down], Rebroadcast::Yes);
        }
    }
}
