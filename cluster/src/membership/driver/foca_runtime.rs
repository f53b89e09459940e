//! Implements the `Runtime` trait of the `foca` SWIM library by buffering packets, timers and
//! notifications for the SWIM driver.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use foca::{Codec, Header, Message, Notification, PostcardCodec, Runtime, Timer};
use starling_ids::NodeId;

use super::broadcast_queue::BroadcastQueue;
use crate::membership::{Identity, message};

#[derive(Debug, Default)]
pub(crate) struct Outbox {
    pub(crate) now: Duration,
    pub(crate) sends: Vec<(SocketAddr, Vec<u8>)>,
    pub(crate) timers: Timers,
    pub(crate) members_changed: bool,
    /// Members that joined or went down.
    pub(crate) changed_nodes: Vec<NodeId>,
    pub(crate) rejoined: bool,
    /// Member updates to piggyback on outgoing packets.
    pub(crate) broadcasts: BroadcastQueue,
    /// This node's SWIM incarnation (the counter that it increments to refute a suspicion), read
    /// from foca's outgoing packets.
    pub(crate) swim_incarnation: u16,
    /// Target and sequence number of the probe that foca just started.
    pub(crate) probe: Option<(Identity, u8)>,
    /// Members for which foca requested a suspicion timer. The timer is never set: the driver's own
    /// failure detector decides whether they are down.
    pub(crate) suspects: Vec<Identity>,
}

impl Outbox {
    pub(crate) fn send(&mut self, to: SocketAddr, payload: Vec<u8>) {
        self.sends.push((to, payload));
    }

    /// Queues a foca packet with piggybacked member updates.
    fn send_swim(&mut self, to: &Identity, packet: &[u8]) {
        let mut rest = packet;
        let header: Header<Identity> = match PostcardCodec.decode_header(&mut rest) {
            Ok(header) => header,
            Err(error) => return tracing::error!(%error, "failed to decode outgoing gossip packet"),
        };
        self.swim_incarnation = header.src_incarnation;
        if let Message::Ping(seq) = header.message {
            self.probe = Some((header.dst, seq));
        }
        let payload = if message::carries_updates(&header.message) {
            let broadcasts = &mut self.broadcasts;
            message::encode_swim_with_updates(
                packet,
                packet.len() - rest.len(),
                |max_bytes, out| broadcasts.fill(max_bytes, out),
            )
        } else {
            message::encode_swim(packet)
        };
        self.send(to.address(), payload);
    }
}

impl Runtime<Identity> for Outbox {
    fn notify(&mut self, notification: Notification<'_, Identity>) {
        match notification {
            Notification::MemberUp(id)
            | Notification::MemberDown(id)
            | Notification::Rename(_, id) => {
                self.members_changed = true;
                self.changed_nodes.extend(id.node.clone());
            }
            Notification::Rejoin(_) => self.rejoined = true,
            Notification::Active | Notification::Idle | Notification::Defunct => {}
        }
    }

    fn send_to(&mut self, to: Identity, data: &[u8]) {
        self.send_swim(&to, data);
    }

    fn submit_after(&mut self, event: Timer<Identity>, after: Duration) {
        match event {
            Timer::ChangeSuspectToDown { member_id, .. } => self.suspects.push(member_id),
            event => self.timers.add(self.now + after, event),
        }
    }
}

/// Timers ordered by deadline. On a tie, an indirect probe fires before the next probe.
#[derive(Debug, Default)]
pub(crate) struct Timers {
    due: BTreeMap<(Duration, bool, u64), Timer<Identity>>,
    last_seq: u64,
}

impl Timers {
    fn add(&mut self, at: Duration, timer: Timer<Identity>) {
        let later_stage = !matches!(timer, Timer::SendIndirectProbe { .. });
        self.last_seq += 1;
        self.due.insert((at, later_stage, self.last_seq), timer);
    }

    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.due.first_key_value().map(|((at, ..), _)| *at)
    }

    pub(crate) fn pop_due(&mut self, now: Duration) -> Option<Timer<Identity>> {
        if self.next_deadline()? > now {
            return None;
        }
        self.due.pop_first().map(|(_, timer)| timer)
    }

    /// Delays all timers by `delay`, after the process was paused for that long.
    pub(crate) fn postpone(&mut self, delay: Duration) {
        let due = std::mem::take(&mut self.due);
        self.due = due
            .into_iter()
            .map(|((at, stage, order), timer)| ((at + delay, stage, order), timer))
            .collect();
    }
}
