//! I/O-free SWIM state machine built on the `foca` crate: consumes packets and time, and emits
//! effects.
//!
//! `now` is measured from an arbitrary origin and all randomness comes from one seed, so the driver
//! also runs in deterministic simulations.
//!
//! foca schedules probes, stores the member list, refutes suspicions and rejoins. The driver adds:
//!
//! - Filtering of stale updates, because foca does a linear search for each update.
//! - A prioritized broadcast queue, and push/pull anti-entropy over TCP.
//! - A Lifeguard-style failure detector that replaces foca's suspicion mechanism.
//! - Announcements to seeds and down members, direct leave messages and name conflict resolution.
//! - Pause detection, so that a node that was frozen does not suspect healthy peers.

mod announce;
mod broadcast_queue;
mod confirm_down;
mod effects;
mod failure_detector;
mod foca_runtime;
mod local_health;
mod member_updates;
mod name_conflicts;
mod probe;
mod push_pull;
mod record_broadcast;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::mpsc;
use std::time::Duration;

use confirm_down::PendingDownReports;
pub use effects::{
    MemberView, NameConflict, Peer, SwimEffect, TCP_PROBE_TIMEOUT, TcpProbeKind, TcpProbeResult,
};
use failure_detector::FailureDetector;
use foca::{Foca, Member, PostcardCodec, State, Timer};
use local_health::LocalHealth;
pub use push_pull::MAX_PUSH_PULL_BYTES;
use push_pull::PushPullSchedule;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use starling_ids::{Incarnation, NodeId};

use self::announce::Announcer;
use self::probe::Probe;
use super::identity::{NameKey, address_hash};
use super::member_index::MemberIndex;
use super::message::{ControlMessage, GossipPayload, RecordBroadcast};
use super::{Identity, message, tuning};
use crate::record::RecordDelta;
use crate::security::DropReason;
use foca_runtime::Outbox;
use record_broadcast::RecordBroadcastHandler;

const MAX_TICK_INTERVAL: Duration = Duration::from_millis(100);
/// A gap between ticks this long means that the process was paused. Acks may have been lost
/// meanwhile, so checks of unresponsive members start over.
const PAUSE_THRESHOLD: Duration =
    Duration::from_millis(2 * tuning::PROBE_PERIOD.as_millis() as u64);
/// A gap between ticks this long means that the thread briefly stalled. Failure detection deadlines
/// are extended by the gap.
const STALL_THRESHOLD: Duration = Duration::from_millis(3 * MAX_TICK_INTERVAL.as_millis() as u64);
/// If a tick is this late, the node assumes that it is overloaded and skips TCP probes for
/// [`LAG_COOLDOWN`].
const LAG_THRESHOLD: Duration = Duration::from_millis(50);
const LAG_COOLDOWN: Duration = Duration::from_secs(1);
/// Maximum number of members notified directly of a graceful leave.
const LEAVE_FANOUT: usize = 256;
/// Gossip rounds, of three packets each, that spread a graceful leave to the members not notified
/// directly.
const LEAVE_GOSSIP_ROUNDS: usize = 3;

/// SWIM state machine of one node.
#[derive(derive_more::Debug)]
#[debug("SwimDriver({:?}, {} members)", self.foca.identity(), self.index.num_active())]
pub struct SwimDriver {
    foca: Foca<Identity, PostcardCodec, StdRng, RecordBroadcastHandler>,
    outbox: Outbox,
    record_broadcasts: mpsc::Receiver<RecordBroadcast>,
    rng: StdRng,
    announcer: Announcer,
    index: MemberIndex,
    /// Name hashes of members that this node marked down while it was isolated. They may well be
    /// alive, so their state is not gossiped.
    locally_down: BTreeSet<u64>,
    probe: Option<Probe>,
    detector: FailureDetector,
    down_reports: PendingDownReports,
    lagging_until: Duration,
    local_health: LocalHealth,
    push_pull: PushPullSchedule,
    size_class: usize,
    now: Duration,
    next_gossip: Duration,
    rejoins: VecDeque<Duration>,
    last_duplicate_notice: Duration,
    stopped: bool,
    effects: Vec<SwimEffect>,
}

impl SwimDriver {
    /// Creates a driver with an empty member list.
    pub fn new(identity: Identity, seed: u64, now: Duration) -> Self {
        let (broadcast_tx, record_broadcasts) = mpsc::channel();
        let mut rng = StdRng::seed_from_u64(seed);
        let foca_rng = StdRng::seed_from_u64(rng.random());
        let size_class = tuning::size_class(1, 0);

        Self {
            foca: Foca::with_custom_broadcast(
                identity,
                tuning::foca_config(size_class),
                foca_rng,
                PostcardCodec,
                RecordBroadcastHandler::new(broadcast_tx),
            ),
            outbox: Outbox::default(),
            record_broadcasts,
            rng,
            announcer: Announcer::new(now),
            index: MemberIndex::default(),
            locally_down: BTreeSet::new(),
            probe: None,
            detector: FailureDetector::default(),
            down_reports: PendingDownReports::default(),
            lagging_until: Duration::ZERO,
            local_health: LocalHealth::default(),
            push_pull: PushPullSchedule::default(),
            size_class,
            now,
            next_gossip: now,
            rejoins: VecDeque::new(),
            last_duplicate_notice: Duration::ZERO,
            stopped: false,
            effects: Vec::new(),
        }
    }

    /// This node's current identity, which changes whenever the node rejoins after being declared
    /// down.
    pub fn identity(&self) -> &Identity {
        self.foca.identity()
    }

    /// Builds a map of the alive and suspect members, excluding this node.
    pub fn members(&self) -> BTreeMap<NodeId, MemberView> {
        self.foca.iter_members().filter_map(member_view).collect()
    }

    /// Number of alive and suspect members, excluding this node. O(1).
    pub fn member_count(&self) -> usize {
        self.index.num_active()
    }

    /// Hash of the names and incarnations of all active members, including this node. O(1).
    pub fn fingerprint(&self) -> u64 {
        self.index.fingerprint(self.foca.identity())
    }

    /// Returns a known member's incarnation and whether it is down. O(1).
    pub fn member_status(&self, node: &NodeId) -> Option<(Incarnation, bool)> {
        let local = self.foca.identity();
        if local.node.as_ref() == Some(node) {
            return Some((local.incarnation, false));
        }
        self.index
            .get(NameKey::from_name(node).as_u64())
            .map(|entry| (entry.incarnation(), !entry.is_active()))
    }

    /// Drains the pending effects.
    pub fn take_effects(&mut self) -> Vec<SwimEffect> {
        std::mem::take(&mut self.effects)
    }

    /// Deadline for the next call to [`Self::tick`].
    pub fn next_tick(&self) -> Duration {
        let latest = self.now + MAX_TICK_INTERVAL;
        let gossip = self.has_pending_broadcasts().then_some(self.next_gossip);
        let probe = self.probe.as_ref().and_then(Probe::next_deadline);
        let due = [
            self.outbox.timers.next_deadline(),
            gossip,
            probe,
            self.detector.next_deadline(),
            self.push_pull.next_deadline(),
            self.down_reports.next_deadline(),
        ];
        due.into_iter().flatten().fold(latest, Duration::min)
    }

    /// Replaces the seed addresses. A node without peers announces to them on the next tick.
    pub fn set_seeds(&mut self, seeds: Vec<SocketAddr>) {
        self.announcer.set_seeds(seeds);
        if self.index.num_active() == 0 {
            self.announcer.schedule_seeds(self.now);
        }
    }

    /// Runs all timers that are due.
    pub fn tick(&mut self, now: Duration) {
        self.advance_clock(now);
        self.poll_probe();
        while let Some(timer) = self.outbox.timers.pop_due(now) {
            match &timer {
                Timer::ProbeRandomMember(_) => self.end_probe_period(),
                Timer::RemoveDown(id) => self.reap_member(id),
                _ => {}
            }
            let result = self.foca.handle_timer(timer, &mut self.outbox);
            Self::log_foca_error("timer", result);
            self.track_new_probe();
        }
        self.run_checks();
        self.poll_down_reports();
        self.announce_when_due();
        self.push_pull_when_due();
        self.gossip_when_due();
        self.flush_outbox();
    }

    /// Handles a decrypted datagram.
    pub fn receive(
        &mut self,
        from: SocketAddr,
        payload: &[u8],
        now: Duration,
    ) -> Result<(), DropReason> {
        self.advance_clock(now);
        match message::decode(payload)? {
            GossipPayload::Control(control) => self.handle_control(from, control),
            GossipPayload::Swim {
                header,
                updates,
                header_bytes,
                broadcast_bytes,
            } => {
                if self.check_name_claims(from, &header.src, &updates) {
                    self.handle_swim_packet(&header, updates);
                    let stripped =
                        message::without_updates(header_bytes, broadcast_bytes, &header.message);
                    let result = self.foca.handle_data(&stripped, &mut self.outbox);
                    Self::log_foca_error("packet", result);
                }
            }
        }

        self.flush_outbox();
        Ok(())
    }

    /// Broadcasts a new version of this node's service discovery record, with the changes (`delta`)
    /// if they fit in a gossip message.
    pub fn announce_version(&mut self, version: u64, delta: Option<RecordDelta>) {
        let local = self.foca.identity();
        let Some(node) = local.node.clone() else {
            return;
        };

        let broadcast = RecordBroadcast {
            node,
            incarnation: local.incarnation,
            addr_hash: address_hash(local.address()),
            version,
            delta,
            sender: None,
        };
        match rmp_serde::to_vec(&broadcast) {
            Ok(bytes) => Self::log_foca_error(
                "record broadcast",
                self.foca.add_broadcast(&bytes).map(|_added| ()),
            ),
            Err(error) => tracing::error!(%error, "failed to encode record broadcast"),
        }

        // foca also delivers the broadcast to this node's own handler. Discard that copy.
        while self.record_broadcasts.try_recv().is_ok() {}

        // Send to the first three peers without waiting for the next gossip round.
        let result = self.foca.broadcast(&mut self.outbox);
        Self::log_foca_error("record broadcast", result);
        self.flush_outbox();
    }

    /// Returns the state that this node shares with peers, including down members.
    #[cfg(test)]
    fn export(&self) -> Vec<Member<Identity>> {
        let members = self
            .foca
            .iter_membership_state()
            .filter(|member| !self.locally_down.contains(&member.id().key()));
        members.cloned().chain([self.local_member()]).collect()
    }

    /// Leaves the cluster gracefully. The driver sends nothing afterwards.
    ///
    /// Notifies members directly, because the random members that foca gossips to may all have just
    /// failed.
    pub fn leave(&mut self, now: Duration) {
        self.advance_clock(now);
        let members = self.foca.iter_members();
        let mut targets: Vec<_> = members
            .map(|member| (member.state() == State::Suspect, member.id().address()))
            .collect();
        // Prefer alive members to suspects.
        targets.sort_by_key(|(suspect, _)| *suspect);
        let leave_message = ControlMessage::Leave(self.foca.identity().clone());
        for (_, address) in targets.into_iter().take(LEAVE_FANOUT) {
            self.send_control(address, &leave_message);
        }
        let result = self.foca.leave_cluster(&mut self.outbox);
        Self::log_foca_error("leave", result);
        for _ in 0..LEAVE_GOSSIP_ROUNDS {
            let result = self.foca.gossip(&mut self.outbox);
            Self::log_foca_error("leave", result);
        }
        self.flush_outbox();
        self.stopped = true;
    }

    fn local_member(&self) -> Member<Identity> {
        let identity = self.identity().clone();
        Member::new(identity, self.outbox.swim_incarnation, State::Alive)
    }

    /// Advances the clock and compensates for any stall or pause since the previous call.
    fn advance_clock(&mut self, now: Duration) {
        let gap = now.saturating_sub(self.now);
        self.now = self.now.max(now);
        self.outbox.now = self.now;

        if gap >= MAX_TICK_INTERVAL + LAG_THRESHOLD {
            self.lagging_until = self.now + LAG_COOLDOWN;
        }
        if gap < STALL_THRESHOLD {
            return;
        }

        self.down_reports.postpone(gap);
        if gap < PAUSE_THRESHOLD {
            self.local_health.record_stall();
            self.detector.postpone(gap);
            return;
        }

        tracing::warn!(
            paused_ms = gap.as_millis(),
            "gossip thread was paused; postponing timers"
        );
        self.outbox.timers.postpone(gap);
        self.probe = None;
        self.restart_checks();
        self.announcer.schedule_seeds(self.now);
        self.announcer.schedule_down_members(self.now);

        let result = self.foca.gossip(&mut self.outbox);
        Self::log_foca_error("gossip after a pause", result);
    }

    /// Whether this node's timers recently fired late.
    fn is_lagging(&self) -> bool {
        self.now < self.lagging_until
    }

    fn has_pending_broadcasts(&self) -> bool {
        self.outbox.broadcasts.len() > 0
            || self.foca.updates_backlog() > 0
            || self.foca.custom_broadcast_backlog() > 0
    }

    fn announce_when_due(&mut self) {
        let alone = self.index.num_active() == 0;
        let members = || self.foca.iter_membership_state();
        for target in self.announcer.poll(members, alone, &mut self.rng, self.now) {
            Self::log_foca_error("announcement", self.foca.announce(target, &mut self.outbox));
        }
    }

    /// Gossips pending broadcasts to three random members.
    fn gossip_when_due(&mut self) {
        if self.now >= self.next_gossip && self.has_pending_broadcasts() {
            self.next_gossip = self.now + tuning::settings(self.size_class).gossip_interval;
            let result = self.foca.gossip(&mut self.outbox);
            Self::log_foca_error("gossip", result);
        }
    }

    /// Converts foca's buffered output into effects.
    fn flush_outbox(&mut self) {
        if std::mem::take(&mut self.outbox.rejoined) {
            self.on_rejoin();
        }
        self.track_new_probe();
        for suspect in std::mem::take(&mut self.outbox.suspects) {
            self.adopt_suspicion(suspect);
        }
        if std::mem::take(&mut self.outbox.members_changed) {
            self.on_cluster_size_changed();
            let changed = std::mem::take(&mut self.outbox.changed_nodes);
            self.effects.push(SwimEffect::MembersChanged(changed));
        }
        for broadcast in self.record_broadcasts.try_iter() {
            self.effects.push(SwimEffect::RecordBroadcast(broadcast));
        }
        let sends = std::mem::take(&mut self.outbox.sends);
        if !self.stopped {
            for (to, payload) in sends {
                self.effects.push(SwimEffect::Send { to, payload });
            }
        }
    }

    fn on_cluster_size_changed(&mut self) {
        self.push_pull
            .set_member_count(self.index.num_active(), self.now);
        let size_class = tuning::size_class(self.index.num_active() + 1, self.size_class);
        if size_class != self.size_class {
            self.size_class = size_class;
            let result = self.foca.set_config(tuning::foca_config(size_class));
            Self::log_foca_error("reconfigure", result);
        }
    }

    /// Logs at debug level because foca routinely rejects input such as late packets.
    fn log_foca_error(operation: &str, result: Result<(), foca::Error>) {
        if let Err(error) = result {
            tracing::debug!(%error, operation, "foca rejected operation");
        }
    }
}

fn member_view(member: &Member<Identity>) -> Option<(NodeId, MemberView)> {
    let id = member.id();
    let view = MemberView {
        node: id.node.clone()?,
        incarnation: id.incarnation,
        address: id.address(),
        suspect: member.state() == State::Suspect,
    };
    Some((view.node.clone(), view))
}

#[cfg(test)]
mod tests;
