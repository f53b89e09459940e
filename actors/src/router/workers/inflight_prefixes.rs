//! Predicts cache hits from in-flight prompts before their KV events reach the index.
//!
//! Requests that share a prefix often arrive together, and under load a conversation's next turn can
//! arrive while the previous one is still queued on its worker. A prompt is tracked from routing
//! until its request ends. Prompts whose blocks come from another worker are not tracked: later
//! requests need a source too, in case that transfer fails. The worker coalesces their pulls.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use foldhash::fast::RandomState;
use starling_ids::BlockHash;

use super::table::WorkerSlot;
use crate::router::request::ReservationId;
use crate::router::stats::prefix_lengths::geometric_prefix_lengths;

/// New prompts are ignored at this limit.
const MAX_PROMPTS: usize = 16_384;

#[derive(Debug)]
struct InflightPrompt {
    slot: WorkerSlot,
    /// The prompt's block hashes, in order.
    chain: Box<[BlockHash]>,
}

/// A prefix that a request shares with an in-flight prompt.
#[derive(Debug, Clone, Copy)]
pub(crate) struct InflightHit {
    pub(crate) slot: WorkerSlot,
    /// The prefix length in blocks.
    pub(crate) depth: u32,
    /// Whether the in-flight prompt ends there. A hybrid model has a checkpoint only then.
    pub(crate) is_whole_prompt: bool,
}

/// In-flight prompts, indexed by the hashes of their [sampled prefixes](crate::router::stats::prefix_lengths).
#[derive(Debug, Default)]
pub(crate) struct InflightPrefixes {
    prompts: HashMap<ReservationId, InflightPrompt>,
    /// The latest prompt with each prefix.
    latest_by_prefix: HashMap<BlockHash, ReservationId, RandomState>,
}

impl InflightPrefixes {
    pub(crate) fn insert(
        &mut self,
        reservation: ReservationId,
        slot: WorkerSlot,
        chain: &[BlockHash],
    ) {
        if chain.is_empty() || self.prompts.len() >= MAX_PROMPTS {
            return;
        }
        let prefixes = geometric_prefix_hashes(chain).map(|hash| (hash, reservation));
        self.latest_by_prefix.extend(prefixes);
        let chain = chain.into();
        self.prompts
            .insert(reservation, InflightPrompt { slot, chain });
    }

    pub(crate) fn remove(&mut self, reservation: ReservationId) {
        let Some(prompt) = self.prompts.remove(&reservation) else {
            return;
        };
        for hash in geometric_prefix_hashes(&prompt.chain) {
            if let Entry::Occupied(latest) = self.latest_by_prefix.entry(hash)
                && *latest.get() == reservation
            {
                latest.remove();
            }
        }
    }

    /// Calls `on_hit` for the in-flight prompts that share a prefix with the block hashes in `chain`.
    /// A worker may appear more than once.
    pub(crate) fn for_each_hit(&self, chain: &[BlockHash], mut on_hit: impl FnMut(InflightHit)) {
        let mut previous = None;
        for hash in geometric_prefix_hashes(chain) {
            if let Some(reservation) = self.latest_by_prefix.get(&hash)
                && previous.replace(reservation) != Some(reservation)
                && let Some(prompt) = self.prompts.get(reservation)
            {
                let depth = common_prefix_len(&prompt.chain, chain);
                on_hit(InflightHit {
                    slot: prompt.slot,
                    depth: u32::try_from(depth).unwrap_or(u32::MAX),
                    is_whole_prompt: depth == prompt.chain.len(),
                });
            }
        }
    }
}

fn geometric_prefix_hashes(chain: &[BlockHash]) -> impl Iterator<Item = BlockHash> {
    geometric_prefix_lengths(chain.len()).map(|length| chain[length - 1])
}

/// Each block hash covers its whole prefix, so binary search finds the first mismatch.
fn common_prefix_len(a: &[BlockHash], b: &[BlockHash]) -> usize {
    let mut matching_len = 0;
    let mut mismatching_len = a.len().min(b.len()) + 1;
    while matching_len + 1 < mismatching_len {
        let middle = matching_len.midpoint(mismatching_len);
        if a[middle - 1] == b[middle - 1] {
            matching_len = middle;
        } else {
            mismatching_len = middle;
        }
    }
    matching_len
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;
    use starling_ids::{Incarnation, NodeId, WorkerId};
    use starling_protocol::disagg::KvTransferRate;

    use super::*;
    use crate::router::core::model_router::ModelRouter;
    use crate::router::policy::PolicyConfig;
    use crate::router::request::SchedulingRequest;
    use crate::router::workers::table::{ReportedLoad, WorkerHealth, WorkerLimits};

    fn find_hits(inflight: &InflightPrefixes, chain: &[BlockHash]) -> Vec<(WorkerSlot, u32)> {
        let mut hits = Vec::new();
        inflight.for_each_hit(chain, |hit| hits.push((hit.slot, hit.depth)));
        hits
    }

    #[test]
    fn prompt_is_tracked_from_reservation_to_release() {
        let mut inflight = InflightPrefixes::default();
        let chain: Vec<BlockHash> = (1..10).map(BlockHash).collect();
        let branch: Vec<BlockHash> = (1..6).chain(20..30).map(BlockHash).collect();
        inflight.insert(ReservationId(1), 3, &chain);
        assert_eq!(find_hits(&inflight, &branch), [(3, 5)]);
        assert_eq!(find_hits(&inflight, &branch[..2]), [(3, 2)]);
        assert_eq!(find_hits(&inflight, &chain), [(3, 9)]);
        assert!(find_hits(&inflight, &[]).is_empty());
        inflight.insert(ReservationId(2), 1, &[]);
        inflight.remove(ReservationId(1));
        inflight.remove(ReservationId(1));
        assert!(inflight.prompts.is_empty() && inflight.latest_by_prefix.is_empty());
    }

    #[test]
    fn next_turn_is_found_among_many_prompts_with_the_same_system_prompt() {
        let prompt = |conversation: u128, blocks: u128| -> Vec<BlockHash> {
            let unique = (40..blocks).map(|index| (conversation << 64) + index);
            (0..40).chain(unique).map(BlockHash).collect()
        };
        let mut inflight = InflightPrefixes::default();
        for index in 1..=1_000 {
            inflight.insert(
                ReservationId(index),
                index as usize,
                &prompt(index.into(), 51),
            );
        }
        assert_eq!(find_hits(&inflight, &prompt(1, 70)), [(1, 51), (1_000, 40)]);
    }

    /// Two identical workers that support KV transfer, with the default policy.
    fn new_router() -> ModelRouter {
        let policy = PolicyConfig::default().build();
        let mut router = ModelRouter::new(policy, 1);
        let transfer_rate = Some(KvTransferRate {
            block_bytes: 1_000,
            bytes_per_ms: 1e6,
        });

        for index in 0..2 {
            let limits = WorkerLimits {
                max_num_seqs: 16,
                max_waiting: 64,
                max_num_batched_tokens: 512,
                kv_blocks: 10_000,
                ..WorkerLimits::default()
            };
            router.add_worker(
                &worker(index),
                Incarnation(1),
                limits,
                WorkerHealth::Healthy,
            );
            router.update_load(
                &worker(index),
                Incarnation(1),
                ReportedLoad {
                    transfer_rate,
                    ..ReportedLoad::default()
                },
            );
        }

        router
    }

    fn worker(index: u16) -> WorkerId {
        WorkerId {
            node: NodeId::new("n").expect("valid name"),
            index,
        }
    }

    #[test]
    fn inflight_prefixes_count_as_hits_but_are_not_pulled() {
        let mut router = new_router();
        let chain: Vec<BlockHash> = (1..200).map(BlockHash).collect();
        let request = SchedulingRequest {
            prompt_tokens: 3_200,
            hashes: &chain,
            ..SchedulingRequest::default()
        };

        let first = router
            .select_worker(&request, &[], Duration::ZERO)
            .expect("a worker is available");

        let other = [worker(1 - first.worker.index)];
        let second = router
            .select_worker(
                &SchedulingRequest {
                    exclude: &other,
                    ..request
                },
                &[],
                Duration::ZERO,
            )
            .expect("a worker is available");
        assert_eq!((&second.worker, second.hit_blocks), (&first.worker, 199));

        // Another worker cannot fetch these blocks, because no KV event has confirmed them yet.
        let excluded = [first.worker.clone()];
        let elsewhere = router
            .select_worker(
                &SchedulingRequest {
                    exclude: &excluded,
                    ..request
                },
                &[],
                Duration::ZERO,
            )
            .expect("a worker is available");
        assert_eq!((elsewhere.hit_blocks, elsewhere.source), (0, None));

        for reservation in [first.reservation, second.reservation, elsewhere.reservation] {
            assert!(router.release(reservation));
        }
        let later = router
            .select_worker(&request, &[], Duration::ZERO)
            .expect("a worker is available");
        assert_eq!(later.hit_blocks, 0, "released prompts are not tracked");

        // Removing a worker drops its in-flight prompts.
        router.remove_worker(&later.worker);
        let last = router
            .select_worker(&request, &[], Duration::ZERO)
            .expect("a worker is available");
        assert_eq!((last.hit_blocks, last.worker == later.worker), (0, false));
    }

    proptest! {
        #[test]
        fn finds_common_prefix_length(shared in 0usize..50, len_a in 0usize..20, len_b in 0usize..20) {
            let chain = |base: u128, len: usize| -> Vec<BlockHash> {
                (0..shared as u128).chain((0..len as u128).map(|index| base + index)).map(BlockHash).collect()
            };
            prop_assert_eq!(common_prefix_len(&chain(1_000, len_a), &chain(2_000, len_b)), shared);
        }
    }
}
