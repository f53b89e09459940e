//! Push/pull sync: two nodes reconcile their member lists over TCP to repair updates that gossip
//! missed.
//!
//! The exchange is that of [`anti_entropy`]. This module schedules it, and merges the members that
//! arrive. Nodes in sync exchange about 500 bytes.
//!
//! Down members are excluded from digests and sent only within differing buckets, so tombstones
//! expire instead of circulating forever.

use std::time::Duration;

use foca::Member;
use rand::RngExt;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::effects::to_peer;
use super::member_updates::Rebroadcast;
use super::{SwimDriver, SwimEffect};
use crate::anti_entropy::{self, BucketSum, RepairLimits, RepairRequest, RepairResponse, Replica};
use crate::membership::member_index::{NUM_BUCKETS, bucket_index};
use crate::membership::message::{is_active, is_valid_member};
use crate::membership::{Identity, tuning};
use crate::security::DropReason;

/// Maximum size of a push/pull message, chosen to fit in one RPC message.
pub const MAX_PUSH_PULL_BYTES: usize = 240 << 10;
/// A member takes up to about 100 bytes, so a full message stays below [`MAX_PUSH_PULL_BYTES`].
const LIMITS: RepairLimits = RepairLimits {
    num_buckets: NUM_BUCKETS,
    max_entries: 2000,
};
/// Times after joining at which extra syncs run, to discover nodes that joined at about the same
/// time. The regular interval applies afterward.
const JOIN_SYNC_OFFSETS: [Duration; 4] = [
    Duration::from_secs(5),
    Duration::from_secs(10),
    Duration::from_secs(15),
    Duration::from_secs(20),
];
/// `(divisor, base)`: if a sync yields at least `members / divisor + base` new updates, this node
/// was far behind, so the next sync runs early.
const RESYNC_THRESHOLD: (usize, usize) = (50, 3);
/// Limit on consecutive early syncs.
const MAX_EARLY_SYNCS: u8 = 8;
const EARLY_SYNC_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct PushPullSchedule {
    next_sync: Option<Duration>,
    joined_at: Duration,
    early_syncs: u8,
}

impl PushPullSchedule {
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.next_sync
    }

    /// Starts the schedule when the first peer appears and resets it when none is left.
    pub(super) fn set_member_count(&mut self, count: usize, now: Duration) {
        if count == 0 {
            *self = Self::default();
        } else if self.next_sync.is_none() {
            *self = Self {
                next_sync: Some(now),
                joined_at: now,
                early_syncs: 0,
            };
        }
    }

    fn expedite(&mut self, now: Duration) {
        self.next_sync = self.next_sync.map(|next| next.min(now + EARLY_SYNC_DELAY));
    }
}

/// A message with its sender, which a node's member list does not contain.
#[derive(Serialize, Deserialize)]
struct Envelope<M> {
    from: Member<Identity>,
    message: M,
}

impl SwimDriver {
    /// Encodes the first request of a sync. Pass each response to [`Self::on_push_pull_response`].
    pub fn start_push_pull(&mut self) -> Vec<u8> {
        let request = anti_entropy::start(&MemberList::new(self, None));
        encode(self.local_member(), request)
    }

    /// Merges the members pushed by a request and returns the encoded response.
    pub fn serve_push_pull(
        &mut self,
        request: &[u8],
        now: Duration,
    ) -> Result<Vec<u8>, DropReason> {
        self.advance_clock(now);
        let Envelope {
            from,
            message: request,
        } = decode_request(request).ok_or(DropReason::Malformed)?;

        let sender = from.id().key();
        self.apply_updates(vec![from], Rebroadcast::Yes);
        self.reconcile_local_down(&request.pushed);
        let pushed = self.defer_down_reports(sender, request.pushed);
        self.apply_updates(pushed, Rebroadcast::IfFew);

        let members = MemberList::new(self, Some(sender));
        let response = anti_entropy::respond(&members, &request.digests);
        let response = encode(members.local, response);
        self.flush_outbox();
        Ok(response)
    }

    /// Merges a response and returns the next request, or `None` if the sync is complete.
    pub fn on_push_pull_response(
        &mut self,
        response: &[u8],
        now: Duration,
    ) -> Result<Option<Vec<u8>>, DropReason> {
        self.advance_clock(now);
        let Envelope {
            from,
            message: response,
        } = decode_response(response).ok_or(DropReason::Malformed)?;

        self.local_health.record_ack(from.id().key(), self.now);
        let from_key = from.id().key();
        self.apply_updates(vec![from], Rebroadcast::IfFew);

        // A node that has just joined is only catching up with what the cluster already knows, so
        // it does not rebroadcast these updates.
        let joining =
            self.now < self.push_pull.joined_at + JOIN_SYNC_OFFSETS[JOIN_SYNC_OFFSETS.len() - 1];
        let rebroadcast = if joining {
            Rebroadcast::No
        } else {
            Rebroadcast::IfFew
        };

        self.reconcile_local_down(&response.entries);
        let members = self.defer_down_reports(from_key, response.entries.clone());
        let num_applied = self.apply_updates(members, rebroadcast);
        self.resync_if_behind(num_applied);

        let next = anti_entropy::follow_up(&MemberList::new(self, Some(from_key)), &response);
        self.flush_outbox();
        Ok(next.map(|request| encode(self.local_member(), request)))
    }

    /// Schedules an early retry after a failed sync.
    pub fn on_push_pull_failed(&mut self, now: Duration) {
        self.advance_clock(now);
        if self.push_pull.early_syncs < MAX_EARLY_SYNCS {
            self.push_pull.early_syncs += 1;
            self.push_pull.expedite(self.now);
        }
        self.flush_outbox();
    }

    pub(super) fn expedite_push_pull(&mut self) {
        self.push_pull.expedite(self.now);
    }

    fn resync_if_behind(&mut self, num_applied: usize) {
        if num_applied < self.index.num_active() / RESYNC_THRESHOLD.0 + RESYNC_THRESHOLD.1 {
            self.push_pull.early_syncs = 0;
        } else if self.push_pull.early_syncs < MAX_EARLY_SYNCS {
            self.push_pull.early_syncs += 1;
            // Jitter desynchronizes nodes that started together.
            let wait = EARLY_SYNC_DELAY.mul_f64(self.rng.random_range(0.5..1.5));
            let deadline = self.now + wait;
            self.push_pull.next_sync = self.push_pull.next_sync.map(|next| next.min(deadline));
        }
    }

    pub(super) fn push_pull_when_due(&mut self) {
        if self.push_pull.next_sync.is_none_or(|next| next > self.now) {
            return;
        }
        let joined_at = self.push_pull.joined_at;
        let next = JOIN_SYNC_OFFSETS
            .iter()
            .map(|after| joined_at + *after)
            .find(|deadline| *deadline > self.now);
        self.push_pull.next_sync = Some(match next {
            Some(deadline) => deadline + EARLY_SYNC_DELAY.mul_f64(self.rng.random_range(0.0..1.0)),
            None => {
                let interval = tuning::settings(self.size_class).push_pull_interval;
                self.now + interval.mul_f64(self.rng.random_range(0.7..1.3))
            }
        });
        if let Some(id) = self.sample_members(1).pop() {
            self.effects.extend(to_peer(&id).map(SwimEffect::PushPull));
        }
    }
}

/// The driver's member list, as one side of a sync.
struct MemberList<'a> {
    driver: &'a SwimDriver,
    local: Member<Identity>,
    /// The other side's key, once it has sent a message.
    peer: Option<u64>,
}

impl<'a> MemberList<'a> {
    fn new(driver: &'a SwimDriver, peer: Option<u64>) -> Self {
        Self {
            driver,
            local: driver.local_member(),
            peer,
        }
    }
}

impl Replica for MemberList<'_> {
    type Entry = Member<Identity>;
    type Key = u64;

    const LIMITS: RepairLimits = LIMITS;

    fn key(member: &Member<Identity>) -> u64 {
        member.id().key()
    }

    fn bucket_sum(&self, bucket: u8) -> BucketSum {
        let index = &self.driver.index;
        index.bucket_sum(usize::from(bucket), &self.local)
    }

    /// Lists the active peers, followed by as many down members as fit in a message.
    fn list_entries(&self, buckets: &[u8]) -> Vec<Member<Identity>> {
        if buckets.is_empty() {
            return Vec::new();
        }
        let mut selected = [false; NUM_BUCKETS];
        for bucket in buckets {
            selected[usize::from(*bucket)] = true;
        }

        let driver = self.driver;
        let candidates = driver
            .foca
            .iter_membership_state()
            .filter(|member| selected[bucket_index(member.id().key())]);
        // Omit members that this node marked down while it was isolated: they may well be alive.
        let candidates =
            candidates.filter(|member| !driver.locally_down.contains(&member.id().key()));
        let (mut members, down): (Vec<_>, Vec<_>) = candidates
            .cloned()
            .partition(|member| is_active(member.state()));
        let remaining = LIMITS.max_entries.saturating_sub(members.len());
        members.extend(down.into_iter().take(remaining));
        members
    }

    fn should_push(&self, local: &Member<Identity>, remote: Option<&Member<Identity>>) -> bool {
        match remote {
            // No node lists itself, so the peer's own entry only seems to be missing.
            _ if Some(local.id().key()) == self.peer => false,
            // The peer's entries are merged by now, so a local one that still differs is newer.
            Some(remote) => local != remote,
            None => is_active(local.state()),
        }
    }
}

/// Uses postcard, which is how gossip packets encode members too.
fn encode(from: Member<Identity>, message: impl Serialize) -> Vec<u8> {
    postcard::to_extend(&Envelope { from, message }, Vec::new())
        .expect("members and digests always serialize")
}

fn decode<M: DeserializeOwned>(bytes: &[u8]) -> Option<Envelope<M>> {
    if bytes.len() > MAX_PUSH_PULL_BYTES {
        return None;
    }
    let (envelope, rest) = postcard::take_from_bytes::<Envelope<M>>(bytes).ok()?;
    (rest.is_empty() && is_valid_member(envelope.from.id())).then_some(envelope)
}

fn decode_request(bytes: &[u8]) -> Option<Envelope<RepairRequest<Member<Identity>>>> {
    let envelope = decode::<RepairRequest<Member<Identity>>>(bytes)?;
    let request = &envelope.message;
    (LIMITS.allow_request(request) && are_valid(&request.pushed)).then_some(envelope)
}

fn decode_response(bytes: &[u8]) -> Option<Envelope<RepairResponse<Member<Identity>>>> {
    let envelope = decode::<RepairResponse<Member<Identity>>>(bytes)?;
    let response = &envelope.message;
    (LIMITS.allow_response(response) && are_valid(&response.entries)).then_some(envelope)
}

fn are_valid(members: &[Member<Identity>]) -> bool {
    members.iter().all(|member| is_valid_member(member.id()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::anti_entropy::BucketDigest;

    proptest! {
        #[test]
        fn decoding_random_bytes_never_panics(noise in proptest::collection::vec(any::<u8>(), 0..300)) {
            let _request = decode_request(&noise);
            let _response = decode_response(&noise);
        }
    }

    #[test]
    fn golden_push_pull_messages() {
        let member = |name: &str| {
            let address = ([10, 0, 0, 1], 7400).into();
            let incarnation = starling_ids::Incarnation(1);
            Member::alive(Identity::new(name.parse().unwrap(), address, incarnation))
        };
        let request = RepairRequest {
            digests: vec![BucketDigest {
                bucket: 1,
                hash: 2,
                len: 3,
            }],
            pushed: vec![member("b")],
        };
        let response = RepairResponse {
            included: vec![1],
            deferred: vec![2],
            entries: vec![member("b")],
        };
        starling_golden::Fixtures::check("push_pull", |fixtures| {
            fixtures.exact("request", encode(member("a"), &request));
            fixtures.exact("response", encode(member("a"), &response));
        });
    }
}
