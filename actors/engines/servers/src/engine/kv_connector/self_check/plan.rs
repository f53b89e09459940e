//! Chooses the prompts and the requests of one attempt.

use std::mem::{Discriminant, discriminant};

use itertools::Itertools;
use rand::RngExt;
use rand::rngs::StdRng;
use starling_engine::{SequenceId, SequenceRequest};
use starling_ids::TokenId;
use starling_kv::groups::{CacheGroups, SparseKind};
use starling_kv::hash::HashSeed;
use starling_protocol::sampling::{SamplingParams, StopParams};

use super::verdict::CheckError;
use crate::engine::sequence::SELF_CHECK_IDS;

/// The prefix is short, so that a single wrong block has a large effect.
const MIN_PREFIX_TOKENS: usize = 64;
/// The prefix exceeds sliding windows of up to this size.
const MAX_WINDOW_TOKENS: usize = 1_024;
/// Few enough for a recurrent state to still depend on the prefix.
const SUFFIX_TOKENS: usize = 4;
const OUTPUT_TOKENS: u32 = 4;
/// vLLM's default limit.
const TOP_LOGPROBS: u8 = 20;

/// One request of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Run {
    Save,
    /// Hits the blocks of [`Run::Save`] in the engine's prefix cache.
    Cached,
    /// Saves the other prompt, whose blocks the controls load.
    SaveDecoy,
    Restore,
    /// Restores the cache groups of this kind from the decoy. A single group may have no effect:
    /// DeepSeek V4 does not read one of its windows at a block boundary.
    Control(GroupKind),
    /// Restores only the pages of the sparse-attention indexer from the decoy.
    IndexerControl,
    Cold,
}

/// `None` for full attention.
type GroupKind = Option<Discriminant<SparseKind>>;

pub(super) fn group_kind(groups: &CacheGroups, group: usize) -> GroupKind {
    let sparse = groups.sparse.get(group.checked_sub(1)?)?;
    Some(discriminant(&sparse.kind))
}

/// Identifies one host block of a prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PrefixPart {
    pub(super) group: usize,
    pub(super) index: usize,
    pub(super) part: usize,
}

/// What limits the length of the prefix.
pub(super) struct Capacity<'a> {
    pub(super) groups: &'a CacheGroups,
    /// For each group, how many of the engine's blocks one of its blocks takes.
    pub(super) num_tables: Vec<usize>,
    pub(super) engine_blocks: usize,
    pub(super) host_blocks: usize,
    pub(super) context_length: usize,
    pub(super) num_replayed_tokens: usize,
    /// Set for an attempt that checks the indexer: the tokens that attention reads without it.
    pub(super) num_dense_tokens: Option<usize>,
}

impl Capacity<'_> {
    /// Returns a block boundary of all groups: two blocks and more than a window, if that fits.
    fn choose_prefix_tokens(&self) -> Result<usize, CheckError> {
        let mut alignment = self.groups.block_size;
        let mut window = self.num_replayed_tokens;
        for group in &self.groups.sparse {
            alignment = alignment.max(group.block_size.get() as usize);
            if let SparseKind::SlidingWindow(tokens) = group.kind
                && tokens.get() as usize <= MAX_WINDOW_TOKENS
            {
                window = window.max(tokens.get() as usize);
            }
        }

        // The indexer then leaves out half of the prefix.
        let sparse_tokens = self
            .num_dense_tokens
            .map_or(0, |count| count.saturating_mul(2));
        let wanted = MIN_PREFIX_TOKENS.max(window.max(alignment) + alignment);
        let wanted = wanted.max(sparse_tokens.min(self.context_length));
        let mut num_tokens = wanted.next_multiple_of(alignment);
        while let Some(setting) = self.find_limit(num_tokens) {
            num_tokens -= alignment;
            if num_tokens == 0 {
                return Err(CheckError::NoRoom(setting));
            }
        }
        Ok(num_tokens)
    }

    /// Names the setting that rules out a prefix of `num_tokens`.
    fn find_limit(&self, num_tokens: usize) -> Option<&'static str> {
        let parts = self.list_parts(num_tokens);
        // The connector loads a prefix only if there is also room to recompute the prompt.
        let recomputed = self.list_parts(num_tokens + SUFFIX_TOKENS + 1);
        let blocks = parts
            .iter()
            .chain(&recomputed)
            .filter(|each| each.part == 0);
        let engine_blocks: usize = blocks.map(|each| self.num_tables[each.group]).sum();

        if num_tokens + SUFFIX_TOKENS + OUTPUT_TOKENS as usize > self.context_length {
            Some("--max-model-len")
        } else if engine_blocks >= self.engine_blocks {
            Some("the size of the engine's KV cache")
        } else {
            (count_host_blocks(&parts) > self.host_blocks).then_some("--kv-host-size")
        }
    }

    fn list_parts(&self, num_tokens: usize) -> Vec<PrefixPart> {
        let full = (0..num_tokens.div_ceil(self.groups.block_size), 1);
        let sparse = self.groups.sparse.iter();
        let sparse =
            sparse.map(|group| (group.needed_blocks(num_tokens), group.num_parts as usize));

        let mut parts = Vec::new();
        for (group, (indexes, num_parts)) in std::iter::once(full).chain(sparse).enumerate() {
            let pairs = itertools::iproduct!(indexes, 0..num_parts);
            parts.extend(pairs.map(|(index, part)| PrefixPart { group, index, part }));
        }
        parts
    }
}

/// The host holds the prefix, the decoy and one block that is read back.
pub(super) fn count_host_blocks(parts: &[PrefixPart]) -> usize {
    2 * parts.len() + 1
}

pub(super) struct Plan {
    pub(super) prefix_tokens: usize,
    /// What a restore of the prefix must load.
    pub(super) parts: Vec<PrefixPart>,
    pub(super) runs: Vec<(Run, SequenceRequest)>,
}

impl Plan {
    /// Asks for fewer logprobs after each of `num_refusals`, in case the engine has a lower limit.
    pub(super) fn new(
        capacity: &Capacity<'_>,
        vocab_size: u32,
        num_refusals: u32,
        rng: &mut StdRng,
    ) -> Result<Self, CheckError> {
        let prefix_tokens = capacity.choose_prefix_tokens()?;
        // Special tokens are at either end of a vocabulary.
        let plain_tokens = vocab_size / 32..=vocab_size / 4;
        let tokens = (0..2 * prefix_tokens).map(|_| rng.random_range(plain_tokens.clone()));
        let tokens: Vec<TokenId> = tokens.collect();
        let (prefix, decoy) = tokens.split_at(prefix_tokens);
        // A trained model continues a repetition, which makes its output depend on the prefix.
        let suffix = prefix.iter().skip(prefix_tokens / 4).take(SUFFIX_TOKENS);
        let prompt: Vec<_> = prefix.iter().chain(suffix).copied().collect();

        // If the engine reuses freed pages at once, the decoy overwrites them before the restore.
        let mut runs = vec![Run::Save, Run::Cached, Run::SaveDecoy, Run::Restore];
        if capacity.num_dense_tokens.is_some() {
            runs.push(Run::IndexerControl);
        } else {
            let kinds =
                (0..capacity.num_tables.len()).map(|group| group_kind(capacity.groups, group));
            runs.extend(kinds.unique().map(Run::Control));
        }
        runs.push(Run::Cold);

        let saved_salt = rng.random();
        let build_request = |run| {
            // A step ends with the prompt, so a recurrent state is saved exactly there.
            let (tokens, max_tokens) = match run {
                Run::Save => (prefix, 1),
                Run::SaveDecoy => (decoy, 1),
                _ => (&prompt[..], OUTPUT_TOKENS),
            };
            let request = SequenceRequest {
                id: SequenceId(rng.random_range(SELF_CHECK_IDS)),
                prompt: tokens.into(),
                resumed_tokens: 0,
                adapter: None,
                // A new cache salt bypasses the engine's prefix cache, and hides a control's blocks.
                hash_seed: HashSeed(match run {
                    Run::Save | Run::Cached => saved_salt,
                    _ => rng.random(),
                }),
                // vLLM refuses `logit_bias` with speculative decoding, so tokens are not forced.
                sampling: SamplingParams::greedy(),
                stop: StopParams {
                    max_tokens,
                    min_tokens: 0,
                    token_ids: Vec::new(),
                    ignore_eos: true,
                },
                logprobs: Some(TOP_LOGPROBS >> (2 * num_refusals.min(2))),
                priority: i32::MIN,
                structured_output: None,
                codec: Default::default(),
                media: Vec::new(),
                trace_parent: None,
            };
            (run, request)
        };

        Ok(Self {
            prefix_tokens,
            parts: capacity.list_parts(prefix_tokens),
            runs: runs.into_iter().map(build_request).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use starling_kv::groups::SparseGroup;

    use super::*;

    fn roomy(groups: &CacheGroups) -> Capacity<'_> {
        Capacity {
            groups,
            num_tables: vec![1; 1 + groups.sparse.len()],
            engine_blocks: 1_000,
            host_blocks: 1_000,
            context_length: 8_192,
            num_replayed_tokens: 0,
            num_dense_tokens: None,
        }
    }

    #[test]
    fn prefix_exceeds_a_window_and_ends_at_a_boundary_of_every_group() {
        let mut groups = CacheGroups::dense(16);
        groups.sparse.push(SparseGroup {
            kind: SparseKind::SlidingWindow(100.try_into().unwrap()),
            block_size: 32.try_into().unwrap(),
            num_parts: 2,
        });
        assert_eq!(roomy(&groups).choose_prefix_tokens(), Ok(160));
    }

    #[test]
    fn indexer_gets_a_prefix_beyond_its_selection_and_a_control_of_its_own() {
        let groups = CacheGroups::dense(64);
        let capacity = Capacity {
            num_dense_tokens: Some(2_048),
            ..roomy(&groups)
        };
        let mut rng = rand::SeedableRng::seed_from_u64(0);
        let plan = Plan::new(&capacity, 1_000, 0, &mut rng).unwrap();

        assert_eq!(plan.prefix_tokens, 4_096);
        let runs = plan.runs.iter().map(|(run, _)| *run).collect_vec();
        assert_eq!(runs[3..], [Run::Restore, Run::IndexerControl, Run::Cold]);
    }

    #[test]
    fn prefix_shrinks_to_fit_the_context_and_both_caches() {
        let groups = CacheGroups::dense(16);
        let choose = |limit: fn(&mut Capacity<'_>)| {
            let mut capacity = roomy(&groups);
            limit(&mut capacity);
            capacity.choose_prefix_tokens()
        };

        assert_eq!(choose(|capacity| capacity.context_length = 64), Ok(48));
        assert_eq!(choose(|capacity| capacity.engine_blocks = 7), Ok(32));
        assert_eq!(choose(|capacity| capacity.host_blocks = 8), Ok(48));
        assert_eq!(
            choose(|capacity| capacity.context_length = 16),
            Err(CheckError::NoRoom("--max-model-len"))
        );
    }
}
