//! Push/pull sync: two nodes reconcile their member lists over TCP to repair updates that gossip
//! missed.
//!
//! Members are hashed by name into buckets. A request carries bucket digests, the response carries
//! the members of the buckets that differ, and the next request pushes what the responder lacks.
//! Nodes in sync exchange about 500 bytes. The responder keeps no session state.
//!
//! Down members are excluded from digests and sent only within differing buckets, so tombstones
//! expire instead of circulating forever.

use std::collections::HashMap;
use std::time::Duration;

use bytes::{Buf, BufMut};
use foca::{Codec, Member, PostcardCodec};
use rand::RngExt;

use super::effects::to_peer;
use super::member_updates::Rebroadcast;
use super::{SwimDriver, SwimEffect};
use crate::membership::member_index::{NUM_BUCKETS, bucket_index};
use crate::membership::message::{is_active, is_valid_member};
use crate::membership::{Identity, tuning};
use crate::security::DropReason;

/// Maximum size of a push/pull message, chosen to fit in one RPC message.
pub const MAX_PUSH_PULL_BYTES: usize = 240 << 10;
/// Maximum members per message, at up to about 100 bytes each. Buckets are never split, so one
/// oversized bucket may exceed the limit.
const MAX_MEMBERS_PER_MESSAGE: usize = 2000;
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

struct PushPullRequest {
    from: Member<Identity>,
    /// `(bucket index, digest, member count)` for each bucket to compare.
    digests: Vec<(u8, u32, u16)>,
    pushed: Vec<Member<Identity>>,
}

struct PushPullResponse {
    from: Member<Identity>,
    /// Differing buckets whose members are in this response.
    included: Vec<u8>,
    /// Differing buckets left for the next request.
    deferred: Vec<u8>,
    members: Vec<Member<Identity>>,
}

impl SwimDriver {
    /// Encodes the first request of a sync. Pass each response to [`Self::on_push_pull_response`].
    pub fn start_push_pull(&mut self) -> Vec<u8> {
        let all: Vec<u8> = (0..=u8::MAX).take(NUM_BUCKETS).collect();
        self.encode_push_pull_request(&all, Vec::new())
    }

    fn encode_push_pull_request(&self, buckets: &[u8], pushed: Vec<Member<Identity>>) -> Vec<u8> {
        let from = self.local_member();
        let digests = buckets.iter().map(|index| {
            let (digest, size) = self.index.bucket_digest(usize::from(*index), &from);
            (*index, digest, u16::try_from(size).unwrap_or(u16::MAX))
        });
        PushPullRequest {
            digests: digests.collect(),
            pushed,
            from,
        }
        .encode()
    }

    /// Merges the members pushed by a request and returns the encoded response.
    pub fn serve_push_pull(
        &mut self,
        request: &[u8],
        now: Duration,
    ) -> Result<Vec<u8>, DropReason> {
        self.advance_clock(now);
        let request = PushPullRequest::decode(request).ok_or(DropReason::Malformed)?;

        let sender = request.from.id().key();
        self.apply_updates(vec![request.from], Rebroadcast::Yes);
        self.reconcile_local_down(&request.pushed);
        let pushed = self.defer_down_reports(sender, request.pushed);
        self.apply_updates(pushed, Rebroadcast::IfFew);

        let local = self.local_member();
        let mut included = Vec::new();
        let mut deferred = Vec::new();
        let mut num_members = 0;
        for (index, digest, remote_size) in request.digests {
            let (local_digest, size) = self.index.bucket_digest(usize::from(index), &local);
            if local_digest == digest {
                continue;
            }
            num_members += size.max(usize::from(remote_size));
            if included.is_empty() || num_members <= MAX_MEMBERS_PER_MESSAGE {
                included.push(index)
            } else {
                deferred.push(index)
            }
        }

        let members = self.members_in_buckets(&included);
        self.flush_outbox();
        Ok(PushPullResponse {
            from: local,
            included,
            deferred,
            members,
        }
        .encode())
    }

    /// Merges a response and returns the next request, or `None` if the sync is complete.
    pub fn on_push_pull_response(
        &mut self,
        response: &[u8],
        now: Duration,
    ) -> Result<Option<Vec<u8>>, DropReason> {
        self.advance_clock(now);
        let PushPullResponse {
            from,
            included,
            deferred,
            members,
        } = PushPullResponse::decode(response).ok_or(DropReason::Malformed)?;

        let remote_members: HashMap<u64, Member<Identity>> =
            members.iter().map(|m| (m.id().key(), m.clone())).collect();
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

        self.reconcile_local_down(&members);
        let members = self.defer_down_reports(from_key, members);
        let num_applied = self.apply_updates(members, rebroadcast);
        self.resync_if_behind(num_applied);

        let mut pushed = self.members_in_buckets(&included);
        pushed.retain(|local| match remote_members.get(&local.id().key()) {
            _ if local.id().key() == from_key => false,
            Some(remote) => local != remote,
            None => is_active(local.state()),
        });

        self.flush_outbox();
        let more = !pushed.is_empty() || !deferred.is_empty();
        Ok(more.then(|| self.encode_push_pull_request(&deferred, pushed)))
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

    /// Returns all active peers in `buckets`, followed by as many down members as fit.
    fn members_in_buckets(&self, buckets: &[u8]) -> Vec<Member<Identity>> {
        if buckets.is_empty() {
            return Vec::new();
        }
        let mut selected = [false; NUM_BUCKETS];
        buckets
            .iter()
            .for_each(|index| selected[usize::from(*index) % NUM_BUCKETS] = true);
        let candidates = self
            .foca
            .iter_membership_state()
            .filter(|member| selected[bucket_index(member.id().key())]);
        // Omit members that this node marked down while it was isolated: they may well be alive.
        let candidates =
            candidates.filter(|member| !self.locally_down.contains(&member.id().key()));
        let (mut members, down): (Vec<_>, Vec<_>) = candidates
            .cloned()
            .partition(|member| is_active(member.state()));
        let remaining = MAX_MEMBERS_PER_MESSAGE.saturating_sub(members.len());
        members.extend(down.into_iter().take(remaining));
        members
    }
}

impl PushPullRequest {
    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(512);
        put_members(&mut out, std::slice::from_ref(&self.from));
        out.put_u8(u8::try_from(self.digests.len()).unwrap_or(u8::MAX));
        for (index, digest, size) in self.digests.iter().take(usize::from(u8::MAX)) {
            out.put_u8(*index);
            out.put_u32(*digest);
            out.put_u16(*size);
        }
        put_members(&mut out, &self.pushed);
        out
    }

    fn decode(mut bytes: &[u8]) -> Option<Self> {
        if bytes.len() > MAX_PUSH_PULL_BYTES {
            return None;
        }
        let from = get_members(&mut bytes)?.pop()?;
        let mut digests = Vec::new();
        for _ in 0..bytes.try_get_u8().ok()? {
            let index = bytes.try_get_u8().ok()?;
            digests.push((index, bytes.try_get_u32().ok()?, bytes.try_get_u16().ok()?));
        }
        let pushed = get_members(&mut bytes)?;
        let valid = bytes.is_empty()
            && digests
                .iter()
                .all(|(index, ..)| usize::from(*index) < NUM_BUCKETS);
        valid.then_some(Self {
            from,
            digests,
            pushed,
        })
    }
}

impl PushPullResponse {
    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(128);
        put_members(&mut out, std::slice::from_ref(&self.from));
        for list in [&self.included, &self.deferred] {
            out.put_u8(u8::try_from(list.len()).unwrap_or(u8::MAX));
            out.extend(list.iter().take(usize::from(u8::MAX)));
        }
        put_members(&mut out, &self.members);
        out
    }

    fn decode(mut bytes: &[u8]) -> Option<Self> {
        if bytes.len() > MAX_PUSH_PULL_BYTES {
            return None;
        }
        let from = get_members(&mut bytes)?.pop()?;
        let included = get_buckets(&mut bytes)?;
        let deferred = get_buckets(&mut bytes)?;
        let members = get_members(&mut bytes)?;
        bytes.is_empty().then_some(Self {
            from,
            included,
            deferred,
            members,
        })
    }
}

fn get_buckets(bytes: &mut &[u8]) -> Option<Vec<u8>> {
    let count = usize::from(bytes.try_get_u8().ok()?);
    let list = bytes.get(..count)?.to_vec();
    bytes.advance(count);
    list.iter()
        .all(|index| usize::from(*index) < NUM_BUCKETS)
        .then_some(list)
}

/// Writes members until the message is full.
fn put_members(out: &mut Vec<u8>, members: &[Member<Identity>]) {
    let count_offset = out.len();
    out.put_u16(0);
    let mut count: u16 = 0;
    for member in members {
        let before = out.len();
        let encoded = PostcardCodec.encode_member(member, &mut *out).is_ok();
        if !encoded || out.len() > MAX_PUSH_PULL_BYTES || count == u16::MAX {
            out.truncate(before);
            break;
        }
        count += 1;
    }
    out[count_offset..count_offset + 2].copy_from_slice(&count.to_be_bytes());
}

fn get_members(bytes: &mut &[u8]) -> Option<Vec<Member<Identity>>> {
    let count = bytes.try_get_u16().ok()?;
    let mut members = Vec::with_capacity(usize::from(count).min(bytes.len() / 16));
    for _ in 0..count {
        let member: Member<Identity> = PostcardCodec.decode_member(&mut *bytes).ok()?;
        if !is_valid_member(member.id()) {
            return None;
        }
        members.push(member);
    }
    Some(members)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn decoding_random_bytes_never_panics(noise in proptest::collection::vec(any::<u8>(), 0..300)) {
            let _request = PushPullRequest::decode(&noise);
            let _response = PushPullResponse::decode(&noise);
        }
    }

    #[test]
    fn golden_push_pull_messages() {
        let member = |name: &str| {
            let address = ([10, 0, 0, 1], 7400).into();
            let incarnation = starling_ids::Incarnation(1);
            Member::alive(Identity::new(name.parse().unwrap(), address, incarnation))
        };
        let request = PushPullRequest {
            from: member("a"),
            digests: vec![(1, 2, 3)],
            pushed: vec![member("b")],
        };
        let response = PushPullResponse {
            from: member("a"),
            included: vec![1],
            deferred: vec![2],
            members: vec![member("b")],
        };
        starling_golden::Fixtures::check("push_pull", |fixtures| {
            fixtures.exact("request", request.encode());
            fixtures.exact("response", response.encode());
        });
    }
}
