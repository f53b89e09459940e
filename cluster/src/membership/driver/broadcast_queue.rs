//! Transmit-limited queue of member updates to piggyback on outgoing packets.
//!
//! Replaces the queue of the `foca` SWIM library, which is scanned in full for every packet and has
//! no priorities. Down reports, suspicions and refutations are sent before joins. A full queue
//! evicts the most transmitted update, joins first.

use std::collections::{HashMap, VecDeque};

use foca::{Codec, Member, PostcardCodec, State};

use crate::membership::Identity;

/// Queue capacity. If more nodes join at once, evicted updates still spread through the periodic
/// exchange of full member lists (push/pull).
const MAX_BROADCASTS: usize = 4096;
/// Updates vary in size, so a packet counts as full only after this many did not fit.
const MAX_MISSES: usize = 3;

#[derive(Debug)]
struct Broadcast {
    bytes: Box<[u8]>,
    /// Whether the update marks a member suspect or down.
    is_failure_report: bool,
    max_transmits: u8,
    seq: u32,
}

/// Updates of one priority, bucketed by transmit count. The least transmitted are sent first.
#[derive(Debug, Default)]
struct TransmitQueue {
    by_transmits: Vec<VecDeque<(u64, u32)>>,
}

/// Pending updates, at most one per member.
#[derive(Debug, Default)]
pub(crate) struct BroadcastQueue {
    items: HashMap<u64, Broadcast>,
    urgent: TransmitQueue,
    joins: TransmitQueue,
    seq: u32,
}

impl BroadcastQueue {
    pub(crate) fn len(&self) -> usize {
        self.items.len()
    }

    /// Queues an update to be sent `max_transmits` times, replacing any earlier update for the
    /// member.
    pub(crate) fn add(&mut self, member: &Member<Identity>, max_transmits: u8) {
        let mut bytes = Vec::with_capacity(48);
        if let Err(error) = PostcardCodec.encode_member(member, &mut bytes) {
            tracing::error!(%error, "failed to encode member update");
            return;
        }
        self.evict_if_full();
        self.seq = self.seq.wrapping_add(1);
        let key = member.id().key();
        let seq = self.seq;
        let is_failure_report = member.state() != State::Alive;
        let broadcast = Broadcast {
            bytes: bytes.into(),
            is_failure_report,
            max_transmits,
            seq,
        };
        self.items.insert(key, broadcast);
        if is_failure_report || member.incarnation() > 0 {
            self.urgent.push(0, (key, seq));
        } else {
            self.joins.push(0, (key, seq));
        }
    }

    pub(crate) fn remove(&mut self, key: u64) {
        self.items.remove(&key);
    }

    /// Drops all suspect and down updates.
    pub(crate) fn remove_failure_reports(&mut self) {
        self.items.retain(|_, item| !item.is_failure_report);
    }

    fn evict_if_full(&mut self) {
        while self.items.len() >= MAX_BROADCASTS {
            let join = self.joins.pop_most_transmitted();
            let Some((key, seq)) = join.or_else(|| self.urgent.pop_most_transmitted()) else {
                self.items.clear();
                return;
            };
            if self.items.get(&key).is_some_and(|item| item.seq == seq) {
                self.items.remove(&key);
            }
        }
    }

    /// Appends up to `max_bytes` of encoded updates to `out` and returns their count.
    pub(crate) fn fill(&mut self, max_bytes: usize, out: &mut Vec<u8>) -> u16 {
        if self.items.is_empty() {
            return 0;
        }
        let end = out.len() + max_bytes;
        let count = self.urgent.fill(&mut self.items, end, out);
        count.saturating_add(self.joins.fill(&mut self.items, end, out))
    }
}

impl TransmitQueue {
    fn push(&mut self, transmits: usize, entry: (u64, u32)) {
        while self.by_transmits.len() <= transmits {
            self.by_transmits.push(VecDeque::new());
        }
        self.by_transmits[transmits].push_back(entry);
    }

    fn pop_most_transmitted(&mut self) -> Option<(u64, u32)> {
        self.by_transmits
            .iter_mut()
            .rev()
            .find_map(VecDeque::pop_front)
    }

    fn fill(&mut self, items: &mut HashMap<u64, Broadcast>, end: usize, out: &mut Vec<u8>) -> u16 {
        let mut count = 0;
        let mut misses = 0;
        let mut requeue: Vec<(usize, (u64, u32))> = Vec::new();

        'full: for transmits in 0..self.by_transmits.len() {
            while let Some((key, seq)) = self.by_transmits[transmits].pop_front() {
                let Some(item) = items.get(&key).filter(|item| item.seq == seq) else {
                    continue;
                };

                if out.len() + item.bytes.len() > end {
                    self.by_transmits[transmits].push_front((key, seq));
                    misses += 1;
                    if misses == MAX_MISSES {
                        break 'full;
                    }
                    // Keep FIFO order within this bucket and try the next one.
                    break;
                }

                out.extend_from_slice(&item.bytes);
                count += 1;
                if transmits + 1 < usize::from(item.max_transmits) {
                    requeue.push((transmits + 1, (key, seq)));
                } else {
                    items.remove(&key);
                }
            }
        }

        for (transmits, entry) in requeue {
            self.push(transmits, entry);
        }
        count
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use starling_ids::{Incarnation, NodeId};

    use super::*;

    fn id(name: &str) -> Identity {
        Identity::new(
            NodeId::new(name).expect("name"),
            SocketAddr::from(([10, 0, 0, 1], 7)),
            Incarnation(1),
        )
    }

    fn decode(count: u16, mut bytes: &[u8]) -> Vec<Member<Identity>> {
        let members = (0..count)
            .map(|_| PostcardCodec.decode_member(&mut bytes).expect("decodes"))
            .collect();
        assert!(bytes.is_empty());
        members
    }

    #[test]
    fn fill_respects_priority_and_transmit_limit() {
        let mut queue = BroadcastQueue::default();
        for i in 0..100 {
            queue.add(&Member::alive(id(&format!("joined-{i}"))), 2);
        }
        queue.add(&Member::down(id("dead")), 3);

        let mut transmits = HashMap::new();
        let mut packets = 0;
        while queue.len() > 0 {
            let mut out = Vec::new();
            let count = queue.fill(400, &mut out);
            assert!(out.len() <= 400);
            let members = decode(count, &out);
            if packets < 3 {
                assert_eq!(members[0], Member::down(id("dead")));
            }

            let names: std::collections::BTreeSet<u64> =
                members.iter().map(|member| member.id().key()).collect();
            assert_eq!(names.len(), members.len(), "nothing twice in one packet");
            for member in members {
                *transmits.entry(member.id().key()).or_insert(0) += 1;
            }

            packets += 1;
        }

        assert_eq!(transmits.remove(&id("dead").key()), Some(3));
        assert!(transmits.len() == 100 && transmits.values().all(|times| *times == 2));
    }

    #[test]
    fn newer_update_replaces_older_and_queue_is_bounded() {
        let mut queue = BroadcastQueue::default();
        queue.add(&Member::alive(id("w")), 5);
        queue.add(&Member::down(id("w")), 5);
        let mut out = Vec::new();
        let count = queue.fill(1000, &mut out);
        assert_eq!(decode(count, &out), [Member::down(id("w"))]);
        queue.add(&Member::alive(id("v")), 5);
        queue.remove_failure_reports();
        let mut out = Vec::new();
        let count = queue.fill(1000, &mut out);
        assert_eq!(decode(count, &out), [Member::alive(id("v"))]);
        for i in 0..MAX_BROADCASTS + 500 {
            queue.add(&Member::alive(id(&format!("n{i}"))), 5);
        }
        assert_eq!(queue.len(), MAX_BROADCASTS);
    }
}
