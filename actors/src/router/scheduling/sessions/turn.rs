//! One request of a session, from its arrival to its last token.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use starling_ids::{BlockHash, RequestId};
use starling_protocol::session::{SessionRecord, TurnEnding};

use crate::router::request::SchedulingRequest;
use crate::router::scheduling::ledger::Claim;
use crate::router::stats::prefix_lengths::geometric_prefix_lengths;

/// The next turn may rewrite this fraction of a prompt's end, as chat templates do with reasoning.
const REWRITTEN_FRACTION: u32 = 16;

/// A session that must recompute more than this fraction of its prompt has lost its cache.
pub(super) const LOST_FRACTION: u32 = 8;

/// No person reads an answer and replies within this time.
const MACHINE_PAUSE: Duration = Duration::from_secs(2);

/// The levels of evidence at which a session is an agent's. Each sign of a program adds one, and each
/// sign of a person or of unrelated requests takes one away.
const AGENT_EVIDENCE: RangeInclusive<u8> = 2..=8;

/// A prefix of a prompt.
#[derive(Debug, Clone, Copy)]
pub(super) struct Prefix {
    pub(super) blocks: u32,
    pub(super) hash: BlockHash,
}

/// Identifies a session's place in a working set. IDs increase with time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct MemberId(pub(super) u64);

/// What is kept of a session between its turns.
#[derive(Debug)]
pub(super) struct PausedSession {
    request: RequestId,
    record: SessionRecord,
    prompt: Option<Prefix>,
    prompt_tokens: u32,
    size_ratio: f64,
    /// `None` if the last turn failed.
    ending: Option<TurnEnding>,
    evidence: u8,
    pub(super) ended_at: Duration,
    /// When the next turn first arrived, if it has not been dispatched since.
    returned_at: Option<Duration>,
    pub(super) retained_until: Duration,
    pub(super) member: Option<MemberId>,
}

impl PausedSession {
    /// Returns whether `other` is a further choice of this request. Only the first one found the session.
    pub(super) fn precedes_sibling(&self, other: &Self) -> bool {
        self.request == other.request && self.record.turn > other.record.turn
    }

    /// Questions about one document share most of a prompt, but not its end.
    fn is_extended_by(&self, next: &SchedulingRequest<'_>) -> bool {
        let is_prefix =
            |last: Prefix| next.hashes.get(last.blocks as usize - 1) == Some(&last.hash);
        self.prompt.is_some_and(is_prefix) && next.prompt_tokens > self.prompt_tokens
    }

    /// Adds what the session's next request, sent after `pause`, says about its sender.
    fn evidence_after(&self, next: &SchedulingRequest<'_>, pause: Duration) -> u8 {
        let is_extension = self.is_extended_by(next);
        let has_new_block = self
            .prompt
            .is_some_and(|last| next.hashes.len() > last.blocks as usize);

        // Tool calls are invisible in raw text, so the other signs weigh more there.
        let is_raw = self.ending == Some(TurnEnding::RawText);
        let is_named_agent = is_raw && is_extension && next.session.is_some();
        let evidence = if self.ending == Some(TurnEnding::ToolCall) || is_named_agent {
            (self.evidence + 1).max(*AGENT_EVIDENCE.start())
        } else if !is_extension || pause >= MACHINE_PAUSE {
            self.evidence.saturating_sub(1)
        } else if has_new_block && is_raw {
            self.evidence + 1 + AGENT_EVIDENCE.start()
        } else {
            self.evidence + u8::from(has_new_block)
        };
        evidence.min(*AGENT_EVIDENCE.end())
    }
}

#[derive(Debug)]
pub(crate) struct Turn {
    /// Before the turn's arrival if the client has sent it before, so that a retry keeps its place.
    pub(crate) returned_at: Duration,
    /// Whether the session has lost its cache, or has had to give its place to another.
    pub(crate) is_evicted: bool,
    /// Its blocks are those of the prompt.
    pub(crate) claim: Claim,
    /// Set once the turn has completed.
    pub(super) ending: Option<TurnEnding>,
    pub(super) prompt_tokens: u32,
    /// KV blocks per block hash. It is not 1 in pass-through, where the hashes are of a routing key.
    pub(super) size_ratio: f64,
    /// The hash of the client's name for the session, or 0.
    pub(super) name_hash: u64,
    /// The whole prompt and its prefixes of geometrically spaced lengths, longest first.
    pub(super) prefixes: Arc<[Prefix]>,
    pub(super) member: Option<MemberId>,
    pub(super) previous_anchor: Option<BlockHash>,
    /// The blocks that the previous turn computed; 0 for a first turn.
    previous_blocks: u32,
    is_extension: bool,
    request: RequestId,
    evidence: u8,
    record: SessionRecord,
}

impl Turn {
    /// Describes `request` as the first turn of a session.
    pub(super) fn first(request: &SchedulingRequest<'_>, claim: Claim, now: Duration) -> Self {
        let prefixes = geometric_prefix_lengths(request.hashes.len()).map(|blocks| Prefix {
            blocks: u32::try_from(blocks).unwrap_or(u32::MAX),
            hash: request.hashes[blocks - 1],
        });
        let inferred_name = || format!("~{:08x}", request.id.0 as u32);

        Self {
            returned_at: now,
            is_evicted: false,
            claim,
            ending: None,
            prompt_tokens: request.prompt_tokens,
            size_ratio: 1.0,
            name_hash: request.session_key().unwrap_or(0),
            prefixes: prefixes.collect(),
            member: None,
            previous_anchor: None,
            previous_blocks: 0,
            is_extension: false,
            request: request.id,
            evidence: 0,
            record: SessionRecord {
                name: request.session.map_or_else(inferred_name, str::to_owned),
                turn: 1,
                ..SessionRecord::default()
            },
        }
    }

    /// Adds the blocks that the claim has beyond the prompt's hashes, under a hash of their own.
    pub(super) fn add_output_blocks(&mut self, hash: BlockHash) {
        let claimed = u32::try_from(self.claim.resources.blocks).unwrap_or(u32::MAX);
        let whole = Prefix {
            blocks: claimed.max(self.num_blocks()),
            hash,
        };
        self.prefixes = std::iter::once(whole)
            .chain(self.prefixes.iter().copied())
            .collect();
    }

    /// Makes this the next turn of a session or, unless `is_new`, another attempt at its last one.
    pub(super) fn continue_from(
        &mut self,
        previous: &mut PausedSession,
        request: &SchedulingRequest<'_>,
        is_new: bool,
    ) {
        self.record = previous.record.clone();
        self.size_ratio = previous.size_ratio;
        self.evidence = previous.evidence;
        if !is_new || previous.request == self.request || previous.ending.is_none() {
            return;
        }

        self.returned_at = *previous.returned_at.get_or_insert(self.returned_at);
        let pause = self.returned_at.saturating_sub(previous.ended_at);
        self.record.pause_ms = pause.as_secs_f64() * 1e3;
        self.record.turn = self.record.turn.saturating_add(1);
        self.previous_blocks = previous.prompt.map_or(0, |prompt| prompt.blocks);
        self.is_extension = previous.is_extended_by(request);
        self.evidence = previous.evidence_after(request, pause);
    }

    pub(super) fn mark_evicted_agent(&mut self) {
        self.is_evicted = true;
        self.evidence = self.evidence.max(*AGENT_EVIDENCE.start());
    }

    /// Describes the session after this turn, without a place in a working set.
    pub(super) fn to_paused(&self, now: Duration) -> PausedSession {
        PausedSession {
            request: self.request,
            record: self.record.clone(),
            prompt: self.prefixes.first().copied(),
            prompt_tokens: self.prompt_tokens,
            size_ratio: self.size_ratio,
            ending: self.ending,
            evidence: self.evidence,
            ended_at: now,
            returned_at: None,
            retained_until: now,
            member: None,
        }
    }

    pub(crate) fn is_agent(&self) -> bool {
        AGENT_EVIDENCE.contains(&self.evidence)
    }

    /// Returns whether the session is unlikely to send its previous prompt again.
    pub(crate) fn replaces_previous(&self) -> bool {
        // Two requests about one document can differ only within its last, partial block.
        let has_new_block = self.num_blocks() > self.previous_blocks;
        (self.is_extension && has_new_block) || self.is_agent()
    }

    /// Identifies a prompt within its request. All `n` choices have the same key.
    pub(crate) fn prompt_key(&self) -> Option<(RequestId, BlockHash)> {
        Some((self.request, self.prefixes.first()?.hash))
    }

    fn num_blocks(&self) -> u32 {
        self.prefixes.first().map_or(0, |whole| whole.blocks)
    }

    /// Returns the KV blocks of `prefixes[index]`, or 0 past the end.
    pub(super) fn kv_blocks(&self, index: usize) -> u64 {
        let blocks = self.prefixes.get(index).map_or(0, |prefix| prefix.blocks);
        (f64::from(blocks) * self.size_ratio).ceil() as u64
    }

    /// Returns the prefix by which the next turn is recognized.
    pub(super) fn anchor(&self) -> Option<BlockHash> {
        let stable_blocks = stable_blocks(self.num_blocks());
        let mut prefixes = self.prefixes.iter();
        let anchor = prefixes.find(|prefix| prefix.blocks <= stable_blocks)?;
        Some(anchor.hash)
    }

    /// Returns whether much of the previous turn's prompt is gone, given the `hit_blocks` left.
    pub(crate) fn has_lost_cache(&self, hit_blocks: u32) -> bool {
        let reusable = stable_blocks(self.previous_blocks).min(self.num_blocks());
        reusable.saturating_sub(hit_blocks) > self.num_blocks() / LOST_FRACTION
    }

    /// Adds the turn to its session's totals, and returns them.
    pub(crate) fn record_dispatch(&mut self, prefill_tokens: u64, held: Duration) -> SessionRecord {
        self.record.waited_ms = held.as_secs_f64() * 1e3;
        self.record.total_waited_ms += self.record.waited_ms;
        self.record.prompt_tokens += u64::from(self.prompt_tokens);
        self.record.cached_tokens += u64::from(self.prompt_tokens).saturating_sub(prefill_tokens);
        self.record.clone()
    }
}

fn stable_blocks(blocks: u32) -> u32 {
    blocks - blocks.div_ceil(REWRITTEN_FRACTION)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prompt_that_grows_within_its_partial_block_replaces_nothing() {
        let hashes = Vec::from_iter((0..9).map(BlockHash));
        let request = |prompt_tokens: u32| SchedulingRequest {
            id: RequestId(prompt_tokens.into()),
            prompt_tokens,
            hashes: &hashes[..prompt_tokens as usize / 16],
            ..SchedulingRequest::default()
        };
        let turn = |tokens| Turn::first(&request(tokens), Claim::default(), Duration::ZERO);
        let mut previous = turn(130);
        previous.ending = Some(TurnEnding::default());

        for (prompt_tokens, replaces) in [(140, false), (150, true)] {
            let mut paused = previous.to_paused(Duration::ZERO);
            let mut next = turn(prompt_tokens);
            next.continue_from(&mut paused, &request(prompt_tokens), true);
            assert_eq!(next.replaces_previous(), replaces);
        }
    }
}
