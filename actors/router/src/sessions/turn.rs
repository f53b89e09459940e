//! One request of a session, from its arrival to its last token.

use std::sync::Arc;
use std::time::Duration;

use starling_ids::BlockHash;
use starling_protocol::session::{SessionRecord, TurnEnding};

use crate::prefix_lengths::geometric_prefix_lengths;
use crate::request::SchedulingRequest;

/// The next turn may rewrite this fraction of a prompt's end, as chat templates do with reasoning.
const REWRITTEN_FRACTION: u32 = 16;

/// A session that must recompute more than this fraction of its prompt has lost its cache.
const LOST_FRACTION: u32 = 4;

/// A prefix of a prompt.
#[derive(Debug, Clone, Copy)]
pub(super) struct Prefix {
    pub(super) blocks: u32,
    pub(super) hash: BlockHash,
}

/// The memory that a session needs, and on whose behalf.
#[derive(Debug, Clone)]
pub(super) struct Claim {
    pub(super) tenant: Arc<str>,
    pub(super) weight: u32,
    pub(super) priority: i32,
    pub(super) blocks: u64,
}

/// Identifies a session's place in a working set. IDs increase with time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct MemberId(pub(super) u64);

/// What is kept of a session between its turns.
#[derive(Debug)]
pub(super) struct PausedSession {
    pub(super) record: SessionRecord,
    /// The prompt of the last turn; 0 if that turn failed.
    pub(super) blocks: u32,
    /// Whether the session has ever called a tool, or returned within its retention.
    pub(super) is_agent: bool,
    pub(super) ended_at: Duration,
    /// When the next turn first arrived, if it has not been dispatched since.
    pub(super) returned_at: Option<Duration>,
    /// How long a session is worth keeping after such a turn.
    pub(super) retention: Duration,
    /// Set if the pause model counted this pause.
    pub(super) observed_ending: Option<TurnEnding>,
    pub(super) member: Option<MemberId>,
}

#[derive(Debug)]
pub(crate) struct Turn {
    /// Set once the turn has completed.
    pub(crate) ending: Option<TurnEnding>,
    pub(crate) waited: Duration,
    pub(super) block_size: u32,
    pub(super) arrived_at: Duration,
    /// Earlier than `arrived_at` if the client has sent this turn before. A retry keeps its place.
    pub(super) returned_at: Duration,
    /// How long the turn's worker takes to fill its cache.
    pub(super) fill_time: Duration,
    pub(super) claim: Claim,
    /// The hash of the client's name for the session, or 0.
    pub(super) name_hash: u64,
    /// The whole prompt and its prefixes of geometrically spaced lengths, longest first.
    pub(super) prefixes: Arc<[Prefix]>,
    pub(super) record: SessionRecord,
    pub(super) member: Option<MemberId>,
    /// The blocks that the previous turn computed; 0 for a first turn.
    previous_blocks: u32,
    pub(super) previous_anchor: Option<BlockHash>,
    is_agent: bool,
}

impl Turn {
    /// Describes `request` as the first turn of a session.
    pub(super) fn first(request: &SchedulingRequest<'_>, now: Duration) -> Self {
        let prefixes = geometric_prefix_lengths(request.hashes.len()).map(|blocks| Prefix {
            blocks: u32::try_from(blocks).unwrap_or(u32::MAX),
            hash: request.hashes[blocks - 1],
        });
        let inferred_name = || format!("~{:08x}", request.id.0 as u32);
        let owner = request.owner;

        Self {
            ending: None,
            waited: Duration::ZERO,
            block_size: request.block_size,
            arrived_at: now,
            returned_at: now,
            fill_time: Duration::ZERO,
            claim: Claim {
                tenant: owner.map(|owner| owner.tenant.clone()).unwrap_or_default(),
                weight: owner.map_or(1, |owner| owner.weight.max(1)),
                priority: owner.map_or(0, |owner| owner.priority),
                blocks: request.hashes.len() as u64,
            },
            name_hash: request.session_key().unwrap_or(0),
            prefixes: prefixes.collect(),
            record: SessionRecord {
                name: request.session.map_or_else(inferred_name, str::to_owned),
                turn: 1,
                ..SessionRecord::default()
            },
            member: None,
            previous_blocks: 0,
            previous_anchor: None,
            is_agent: false,
        }
    }

    /// Makes this the next turn of a session, or another attempt at its last one.
    pub(super) fn continue_from(
        &mut self,
        anchor: BlockHash,
        previous: &PausedSession,
        is_new: bool,
    ) {
        self.previous_anchor = Some(anchor);
        self.record = previous.record.clone();
        self.member = previous.member;
        self.is_agent = previous.is_agent;

        if is_new && previous.blocks > 0 {
            self.returned_at = previous.returned_at.unwrap_or(self.arrived_at);
            let pause = self.returned_at.saturating_sub(previous.ended_at);
            self.record.pause_ms = pause.as_secs_f64() * 1e3;
            self.record.turn = self.record.turn.saturating_add(1);
            self.previous_blocks = previous.blocks;
        }
    }

    /// Describes the session after this turn, without a place in a working set.
    pub(super) fn to_paused(&self, now: Duration) -> PausedSession {
        PausedSession {
            record: self.record.clone(),
            blocks: self.ending.map_or(0, |_| self.num_blocks()),
            is_agent: self.is_agent || self.ending == Some(TurnEnding::ToolCall),
            ended_at: now,
            returned_at: None,
            retention: Duration::ZERO,
            observed_ending: None,
            member: None,
        }
    }

    pub(super) fn num_blocks(&self) -> u32 {
        self.prefixes.first().map_or(0, |whole| whole.blocks)
    }

    /// Returns the prefix by which the next turn is recognized.
    pub(super) fn anchor(&self) -> Option<BlockHash> {
        let stable_blocks = stable_blocks(self.num_blocks());
        let mut prefixes = self.prefixes.iter();
        let anchor = prefixes.find(|prefix| prefix.blocks <= stable_blocks)?;
        Some(anchor.hash)
    }

    /// Returns whether this is an agent that has lost much of its prompt, given the `hit_blocks` left.
    pub(crate) fn is_evicted_agent(&self, hit_blocks: u32) -> bool {
        let reusable = stable_blocks(self.previous_blocks).min(self.num_blocks());
        self.is_agent && reusable.saturating_sub(hit_blocks) > self.num_blocks() / LOST_FRACTION
    }

    /// Adds the turn to its session's totals, and returns them.
    pub(crate) fn record_dispatch(
        &mut self,
        prompt_tokens: u32,
        prefill_tokens: u64,
    ) -> SessionRecord {
        self.record.waited_ms = self.waited.as_secs_f64() * 1e3;
        self.record.total_waited_ms += self.record.waited_ms;
        self.record.prompt_tokens += u64::from(prompt_tokens);
        self.record.cached_tokens += u64::from(prompt_tokens).saturating_sub(prefill_tokens);
        self.record.clone()
    }
}

fn stable_blocks(blocks: u32) -> u32 {
    blocks - blocks.div_ceil(REWRITTEN_FRACTION)
}
