//! Failure detector: decides when an unresponsive member becomes suspect or down.
//!
//! A failed probe or connection starts a liveness check, which pings the member repeatedly and
//! probes it over TCP. Any ack ends the check. Otherwise a suspicion is broadcast for the member to
//! refute, and the member is declared down one suspicion timeout after the first missed ack, or
//! sooner if its host refuses the TCP connection. Other traffic from the member extends the timeout
//! once.
//!
//! Missing acks may be this node's own fault. As in Lifeguard, it therefore broadcasts failures
//! only while *healthy*: other members must have kept acking since the check began. One ack is not
//! enough, because a partition may have only just healed. If this node receives packets but no
//! acks, it waits. If it receives nothing, it marks the member down without gossiping that, and
//! reverts the mark on contact. If its timers fire late, it skips TCP probes, which cost CPU on
//! both sides.
//!
//! When several members fail together, a *sweep* probes extra random members to find the rest
//! sooner.

use std::collections::BTreeMap;
use std::time::Duration;

use foca::{Header, Member, Message, State};
use rand::RngExt;
use starling_ids::{Incarnation, NodeId};

use super::effects::to_peer;
use super::local_health::CONNECTIVITY_TIMEOUT;
use super::member_updates::Rebroadcast;
use super::probe::{PROBE_TIMEOUT, Probe};
use super::{SwimDriver, SwimEffect, TCP_PROBE_TIMEOUT, TcpProbeKind, TcpProbeResult};
use crate::membership::identity::NameKey;
use crate::membership::{Identity, message, tuning};

/// Limit on concurrent liveness checks. Later probes find the rest of a mass failure.
pub(super) const MAX_CHECKS: usize = 64;
/// Ping interval during a liveness check. Allows nine retries within the shortest suspicion
/// timeout.
const PING_INTERVAL: Duration = Duration::from_millis(200);
/// Time from the first missed ack until the suspicion is broadcast.
const SUSPECT_DELAY: Duration = Duration::from_secs(1);
/// Time from the first missed ack until the TCP ping. The delay avoids adding load to a host that
/// is merely busy and acks late.
const TCP_PING_DELAY: Duration = Duration::from_millis(700);
/// How long other members must have been acking before this node broadcasts a down report.
const MIN_HEALTHY_FOR_DOWN: Duration = Duration::from_secs(1);
/// How long other members must have been acking before this node broadcasts a suspicion.
const MIN_HEALTHY_FOR_SUSPECT: Duration = Duration::from_millis(300);
/// A node that receives nothing for this long is isolated. Exceeds the interval at which peers
/// announce to down members.
const ISOLATION_TIMEOUT: Duration = Duration::from_secs(6);
/// Time by which a check is extended while it is unclear whether the member or this node's own
/// connectivity has failed.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Members probed per sweep.
const SWEEP_FANOUT: usize = 8;
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
const MAX_SWEEP_PROBES: usize = 32;
/// Minimum interval between checks of one member triggered by `suspect_hint`.
const HINT_COOLDOWN: Duration = Duration::from_secs(1);
const MAX_HINTS: usize = 64;

#[derive(Debug)]
struct LivenessCheck {
    id: Identity,
    swim_incarnation: u16,
    started_at: Duration,
    deadline: Duration,
    next_ping: Duration,
    /// When to send the TCP ping or, once sent, when it times out.
    tcp_ping_deadline: Duration,
    tcp_ping_sent: bool,
    tcp_result: Option<TcpProbeResult>,
    /// Start of the current streak of acks from other members.
    healthy_since: Option<Duration>,
    suspected: bool,
    packet_received: bool,
    deadline_extended: bool,
}

/// An extra probe outside the regular schedule of the `foca` SWIM library.
#[derive(Debug)]
struct SweepProbe {
    id: Identity,
    started_at: Duration,
    retransmitted: bool,
}

impl SweepProbe {
    /// Time of the retransmission or, after it, of the timeout.
    fn deadline(&self) -> Duration {
        if self.retransmitted {
            self.started_at + PROBE_TIMEOUT
        } else {
            self.started_at + PROBE_TIMEOUT / 2
        }
    }
}

/// Liveness checks and sweep probes in progress.
#[derive(Debug, Default)]
pub(super) struct FailureDetector {
    checks: BTreeMap<u64, LivenessCheck>,
    sweep_probes: Vec<SweepProbe>,
    next_sweep: Duration,
    hints: Vec<(u64, Duration)>,
}

impl FailureDetector {
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        let checks = self
            .checks
            .values()
            .map(|check| check.next_ping.min(check.deadline));
        let sweep_probes = self.sweep_probes.iter().map(SweepProbe::deadline);
        checks.chain(sweep_probes).min()
    }

    /// Start time of the member's liveness check, if any.
    pub(super) fn started_at(&self, key: u64) -> Option<Duration> {
        self.checks.get(&key).map(|check| check.started_at)
    }

    /// Extends the deadlines after a local stall, since acks may be waiting in the socket buffer.
    pub(super) fn postpone(&mut self, delay: Duration) {
        self.checks
            .values_mut()
            .for_each(|check| check.deadline += delay);
        self.sweep_probes.clear();
    }

    pub(super) fn on_packet(&mut self, key: u64) {
        if let Some(check) = self.checks.get_mut(&key) {
            check.packet_received = true;
        }
    }

    pub(super) fn on_ack(&mut self, id: &Identity) {
        self.sweep_probes.retain(|probe| probe.id != *id);
        if let Some(check) = self.checks.get(&id.key())
            && check.id == *id
        {
            self.checks.remove(&id.key());
        }
    }

    /// Cancels a check if the member is down, has a new identity or has refuted the suspicion.
    pub(super) fn cancel_if_superseded(&mut self, update: &Member<Identity>) {
        let id = update.id();
        let is_superseded = |check: &LivenessCheck| {
            check.id != *id
                || update.state() == State::Down
                || update.incarnation() > check.swim_incarnation
        };
        if self.checks.get(&id.key()).is_some_and(is_superseded) {
            self.checks.remove(&id.key());
        }
    }
}

impl SwimDriver {
    /// Starts a liveness check on evidence from outside gossip, such as a broken connection or a
    /// failed dial.
    pub fn suspect_hint(&mut self, node: &NodeId, incarnation: Incarnation, now: Duration) {
        self.advance_clock(now);
        let key = NameKey::from_name(node).as_u64();
        let hints = &mut self.detector.hints;
        hints.retain(|(_, at)| now.saturating_sub(*at) < HINT_COOLDOWN);
        let in_cooldown = hints.iter().any(|(hinted, _)| *hinted == key);
        let target = self
            .find_member(key)
            .map(|member| member.id().clone())
            .filter(|id| id.incarnation == incarnation);
        if let Some(id) = target.filter(|_| !in_cooldown) {
            if self.detector.hints.len() < MAX_HINTS {
                self.detector.hints.push((key, now));
            }
            self.begin_check(id, self.now);
            self.run_checks();
        }
        self.flush_outbox();
    }

    /// Handles the result of a TCP probe that the driver requested.
    pub fn on_tcp_probe_result(
        &mut self,
        node: &NodeId,
        incarnation: Incarnation,
        tcp_result: TcpProbeResult,
        now: Duration,
    ) {
        self.advance_clock(now);
        let key = NameKey::from_name(node).as_u64();
        if let Some(check) = self.detector.checks.get_mut(&key)
            && check.id.incarnation == incarnation
        {
            check.tcp_result = Some(tcp_result);
            if tcp_result == TcpProbeResult::Alive {
                let id = check.id.clone();
                self.on_ack(&id);
            }
        }
        self.run_checks();
        self.flush_outbox();
    }

    /// Starts checking a member that has been unresponsive since `started_at`.
    pub(super) fn begin_check(&mut self, id: Identity, started_at: Duration) {
        let key = id.key();
        let Some(entry) = self.index.get_exact(&id).filter(|entry| entry.is_active()) else {
            return;
        };
        if self.detector.checks.contains_key(&key) || self.detector.checks.len() >= MAX_CHECKS {
            return;
        }

        let suspicion_timeout = self
            .local_health
            .scale_timeout(tuning::settings(self.size_class).suspicion_timeout);
        if !self.is_lagging() {
            self.effects
                .extend(to_peer(&id).map(|peer| SwimEffect::TcpProbe(peer, TcpProbeKind::Connect)));
        }

        let check = LivenessCheck {
            swim_incarnation: entry.swim_incarnation,
            started_at,
            deadline: started_at + suspicion_timeout,
            next_ping: self.now,
            tcp_ping_deadline: started_at + TCP_PING_DELAY,
            tcp_ping_sent: false,
            tcp_result: None,
            healthy_since: None,
            suspected: entry.state() == State::Suspect,
            packet_received: false,
            deadline_extended: false,
            id,
        };
        self.detector.checks.insert(key, check);
    }

    /// Takes over a suspicion that foca has raised itself, because it missed the ack of a probe.
    /// Only a member that the index lists as suspect is asked to refute, so the index must follow.
    pub(super) fn adopt_suspicion(&mut self, id: Identity) {
        let member = self.find_member(id.key()).cloned();
        self.begin_check(id, self.now);

        if let Some(member) = member.filter(|member| member.state() == State::Suspect) {
            self.index.set(&member);
            self.outbox.members_changed = true;
        }
    }

    /// Restarts every check with a full timeout, after a pause or a rejoin.
    pub(super) fn restart_checks(&mut self) {
        self.detector.sweep_probes.clear();
        for check in std::mem::take(&mut self.detector.checks).into_values() {
            self.begin_check(check.id, self.now);
        }
    }

    pub(super) fn run_checks(&mut self) {
        let keys: Vec<u64> = self.detector.checks.keys().copied().collect();
        for key in keys {
            self.run_check(key);
        }
        self.run_sweep();
    }

    fn run_check(&mut self, key: u64) {
        let healthy_for = self.healthy_duration(key);
        let receiving = self
            .local_health
            .last_packet_excluding(key)
            .is_some_and(|at| at + ISOLATION_TIMEOUT > self.now);
        let suspicion_timeout = tuning::settings(self.size_class).suspicion_timeout;
        let now = self.now;
        let lagging = self.is_lagging();
        let Some(check) = self.detector.checks.get_mut(&key) else {
            return;
        };

        if check.tcp_result == Some(TcpProbeResult::Refused)
            && now >= check.started_at + PROBE_TIMEOUT
        {
            // A refused connection proves that this node's network works, so the failure can be
            // broadcast. The `PROBE_TIMEOUT` wait above lets a live member ack a ping first, in
            // case a firewall caused the refusal.
            return self.declare_down(key, Rebroadcast::Yes);
        }

        if now >= check.deadline {
            if check.packet_received && !check.deadline_extended {
                check.deadline_extended = true;
                check.deadline = now + suspicion_timeout;
            } else if healthy_for.is_some_and(|healthy_for| healthy_for >= MIN_HEALTHY_FOR_DOWN) {
                return self.declare_down(key, Rebroadcast::Yes);
            } else if healthy_for.is_none() && !receiving && !check.packet_received {
                return self.declare_down(key, Rebroadcast::No);
            } else {
                check.deadline = now + RECHECK_INTERVAL;
            }
        }

        if now >= check.tcp_ping_deadline && !check.tcp_ping_sent && !lagging {
            check.tcp_ping_sent = true;
            check.tcp_ping_deadline = now + TCP_PROBE_TIMEOUT;
            self.effects.extend(
                to_peer(&check.id).map(|peer| SwimEffect::TcpProbe(peer, TcpProbeKind::Ping)),
            );
        }

        let tcp_failed = check.tcp_result == Some(TcpProbeResult::NoResponse)
            || (check.tcp_ping_sent && now >= check.tcp_ping_deadline);
        let may_suspect = healthy_for
            .is_some_and(|healthy_for| healthy_for >= MIN_HEALTHY_FOR_SUSPECT)
            && !check.suspected;
        if may_suspect && (tcp_failed || now >= check.started_at + SUSPECT_DELAY) {
            self.broadcast_suspicion(key);
        }

        if let Some(check) = self.detector.checks.get_mut(&key)
            && check.next_ping <= now
        {
            check.next_ping = now + PING_INTERVAL;
            let id = check.id.clone();
            let suspicion = Member::new(id.clone(), check.swim_incarnation, State::Suspect);
            let update = check.suspected.then_some(suspicion);
            self.ping(&id, 0, update);
        }
    }

    /// Returns how long other members have been acking, or `None` without a recent ack. Acks from
    /// before the check do not count, because this node may have been isolated since.
    fn healthy_duration(&mut self, key: u64) -> Option<Duration> {
        let last_ack = self.local_health.last_ack_excluding(key);
        let check = self.detector.checks.get_mut(&key)?;
        let healthy = last_ack
            .is_some_and(|at| at > check.started_at && at + CONNECTIVITY_TIMEOUT >= self.now);
        check.healthy_since = check.healthy_since.or(last_ack).filter(|_| healthy);
        check
            .healthy_since
            .map(|since| self.now.saturating_sub(since))
    }

    fn broadcast_suspicion(&mut self, key: u64) {
        let Some(check) = self.detector.checks.get_mut(&key) else {
            return;
        };
        check.suspected = true;
        // Ping immediately so that the next ack carries a refutation.
        check.next_ping = self.now;
        let suspect = Member::new(check.id.clone(), check.swim_incarnation, State::Suspect);
        self.apply_updates(vec![suspect], Rebroadcast::Yes);
    }

    fn declare_down(&mut self, key: u64, rebroadcast: Rebroadcast) {
        let Some(check) = self.detector.checks.remove(&key) else {
            return;
        };
        self.local_health.record_member_down(self.now);
        let down = Member::new(check.id.clone(), check.swim_incarnation, State::Down);
        self.apply_updates(vec![down.clone()], rebroadcast);
        if rebroadcast == Rebroadcast::No {
            self.locally_down.insert(key);
        } else if check.tcp_result != Some(TcpProbeResult::Refused) {
            // If the member is alive, the down report makes it rejoin sooner.
            self.ping(&check.id, 0, Some(down));
        }
        self.next_gossip = self.now;
    }

    /// Whether one probe per period is too slow: several members are failing, or none acks.
    fn should_sweep(&self) -> bool {
        let num_checks = self.detector.checks.len();
        let multiple_failures = num_checks + self.local_health.recent_failures(self.now) >= 2;
        multiple_failures || (num_checks > 0 && !self.local_health.is_connected(self.now))
    }

    fn run_sweep(&mut self) {
        let is_due = |probe: &mut SweepProbe| self.now >= probe.deadline();
        let due: Vec<_> = self.detector.sweep_probes.extract_if(.., is_due).collect();
        for mut probe in due {
            if probe.retransmitted {
                self.begin_check(probe.id, probe.started_at);
            } else {
                self.ping(&probe.id, 0, None);
                probe.retransmitted = true;
                self.detector.sweep_probes.push(probe);
            }
        }

        if self.now < self.detector.next_sweep || !self.should_sweep() {
            return;
        }

        self.detector.next_sweep = self.now + SWEEP_INTERVAL;
        for id in self.sample_members(SWEEP_FANOUT) {
            let probes = &self.detector.sweep_probes;
            let in_progress = self.detector.checks.contains_key(&id.key())
                || probes.iter().any(|probe| probe.id == id);
            if !in_progress && probes.len() < MAX_SWEEP_PROBES {
                self.ping(&id, 0, None);
                self.detector.sweep_probes.push(SweepProbe {
                    id,
                    started_at: self.now,
                    retransmitted: false,
                });
            }
        }
    }

    /// Reservoir-samples active members, excluding those with a liveness check in progress.
    pub(super) fn sample_members(&mut self, count: usize) -> Vec<Identity> {
        let mut sample: Vec<Identity> = Vec::with_capacity(count);
        let mut seen = 0;
        for member in self.foca.iter_members() {
            if self.detector.checks.contains_key(&member.id().key()) {
                continue;
            }
            seen += 1;
            if sample.len() < count {
                sample.push(member.id().clone());
            } else {
                let index = self.rng.random_range(0..seen);
                if index < count {
                    sample[index] = member.id().clone();
                }
            }
        }
        sample
    }

    /// Tracks the probe that foca just started, if any.
    pub(super) fn track_new_probe(&mut self) {
        if let Some((id, seq)) = self.outbox.probe.take() {
            self.probe = Some(Probe::new(id, seq, self.now));
        }
    }

    pub(super) fn poll_probe(&mut self) {
        while let Some(probe) = &mut self.probe
            && probe.next_deadline().is_some_and(|at| at <= self.now)
        {
            if probe.try_retransmit() {
                let id = probe.id.clone();
                let seq = probe.seq;
                self.ping(&id, seq, None);
            } else {
                self.fail_probe();
            }
        }
    }

    /// Ends the SWIM protocol period. If the probe is still unacked, a liveness check takes over,
    /// and foca is given a fake ack so that it does not raise a suspicion itself.
    pub(super) fn end_probe_period(&mut self) {
        self.fail_probe();
        self.probe = None;
    }

    fn fail_probe(&mut self) {
        let Some(probe) = &mut self.probe else { return };
        if !probe.finish() {
            return;
        }
        let id = probe.id.clone();
        let seq = probe.seq;
        let started_at = probe.started_at;
        let Some(entry) = self.index.get_exact(&id).filter(|entry| entry.is_active()) else {
            return;
        };
        self.local_health.probe_failed();
        self.begin_check(id.clone(), started_at);
        let ack = Header {
            src: id,
            src_incarnation: entry.swim_incarnation,
            dst: self.foca.identity().clone(),
            message: Message::Ack(seq),
        };
        if let Some(packet) = message::build_packet(&ack, None) {
            let result = self.foca.handle_data(&packet, &mut self.outbox);
            Self::log_foca_error("probe", result);
        }
    }

    /// Handles a direct, indirect or TCP ack.
    pub(super) fn on_ack(&mut self, id: &Identity) {
        self.local_health.record_ack(id.key(), self.now);
        if self
            .probe
            .as_mut()
            .is_some_and(|probe| probe.id == *id && probe.finish())
        {
            self.local_health.probe_succeeded();
        }
        self.detector.on_ack(id);
        // The member may not know that it is suspected. Send the suspicion so that it can refute.
        if let Some(entry) = self.index.get_exact(id)
            && entry.state() == State::Suspect
        {
            let suspicion = Member::new(id.clone(), entry.swim_incarnation, State::Suspect);
            self.ping(id, 0, Some(suspicion));
        }
    }

    /// Sends a ping outside foca's schedule. The receiver applies `update` before it acks.
    pub(super) fn ping(&mut self, to: &Identity, seq: u8, update: Option<Member<Identity>>) {
        let header = Header {
            src: self.foca.identity().clone(),
            src_incarnation: self.outbox.swim_incarnation,
            dst: to.clone(),
            message: Message::Ping(seq),
        };
        match message::build_packet(&header, update.as_ref()) {
            Some(packet) => self
                .outbox
                .send(to.address(), message::encode_swim(&packet)),
            None => tracing::error!("failed to encode ping"),
        }
    }
}
