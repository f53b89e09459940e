//! Predicts cache hits from in-flight prompts before their KV events reach the index.
//!
//! Requests that share a prefix often arrive together. A prompt is tracked from routing until its
//! request ends, while its blocks are being computed or pinned. Until the first token, its last
//! prefill chunk does not count, because the next prompt may start in the same step, before those
//! blocks are cached. Prompts whose blocks come from another worker are not tracked, because
//! workers do not hold back other requests until that transfer completes.

use std::collections::{HashMap, VecDeque};

use starling_ids::BlockHash;

use super::table::WorkerSlot;
use crate::request::ReservationId;

/// Prompts tracked per first block. The oldest is evicted at the limit.
pub(crate) const MAX_PROMPTS_PER_ROOT: usize = 32;
/// Distinct first blocks tracked. New ones are ignored at the limit.
pub(crate) const MAX_ROOTS: usize = 8_192;

#[derive(Debug)]
struct InflightPrompt {
    reservation: ReservationId,
    slot: WorkerSlot,
    /// The prompt's block hashes, in order.
    chain: Box<[BlockHash]>,
    is_prefilled: bool,
}

/// In-flight prompts grouped by their first block, the root.
#[derive(Debug, Default)]
pub(crate) struct InflightPrefixes {
    roots: HashMap<BlockHash, VecDeque<InflightPrompt>>,
    root_by_reservation: HashMap<ReservationId, BlockHash>,
}

impl InflightPrefixes {
    pub(crate) fn insert(
        &mut self,
        reservation: ReservationId,
        slot: WorkerSlot,
        chain: &[BlockHash],
    ) {
        let Some(root) = chain.first().copied() else {
            return;
        };
        if self.roots.len() >= MAX_ROOTS && !self.roots.contains_key(&root) {
            return;
        }
        let siblings = self.roots.entry(root).or_default();
        if siblings.len() == MAX_PROMPTS_PER_ROOT
            && let Some(oldest) = siblings.pop_front()
        {
            self.root_by_reservation.remove(&oldest.reservation);
        }
        siblings.push_back(InflightPrompt {
            reservation,
            slot,
            chain: chain.into(),
            is_prefilled: false,
        });
        self.root_by_reservation.insert(reservation, root);
    }

    pub(crate) fn mark_prefilled(&mut self, id: ReservationId) {
        if let Some(root) = self.root_by_reservation.get(&id)
            && let Some(siblings) = self.roots.get_mut(root)
            && let Some(prompt) = siblings.iter_mut().find(|prompt| prompt.reservation == id)
        {
            prompt.is_prefilled = true;
        }
    }

    pub(crate) fn remove(&mut self, reservation: ReservationId) {
        let Some(root) = self.root_by_reservation.remove(&reservation) else {
            return;
        };
        if let Some(siblings) = self.roots.get_mut(&root) {
            siblings.retain(|prompt| prompt.reservation != reservation);
            if siblings.is_empty() {
                self.roots.remove(&root);
            }
        }
    }

    /// Calls `on_hit` with the worker slot and predicted hit blocks of each in-flight prompt that
    /// shares a prefix with the block hashes in `chain`. A worker may appear more than once.
    pub(crate) fn for_each_hit(
        &self,
        chain: &[BlockHash],
        blocks_per_step: impl Fn(WorkerSlot) -> usize,
        mut on_hit: impl FnMut(WorkerSlot, u32),
    ) {
        let Some(siblings) = chain.first().and_then(|root| self.roots.get(root)) else {
            return;
        };
        for prompt in siblings {
            let mut depth = common_prefix_len(&prompt.chain, chain);
            if !prompt.is_prefilled {
                let last_chunk = blocks_per_step(prompt.slot);
                depth = depth.min(prompt.chain.len().saturating_sub(last_chunk));
            }
            on_hit(prompt.slot, u32::try_from(depth).unwrap_or(u32::MAX));
        }
    }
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
    use crate::core::model_router::ModelRouter;
    use crate::policy::PolicyConfig;
    use crate::request::SchedulingRequest;
    use crate::workers::table::{ReportedLoad, WorkerHealth, WorkerLimits};

    fn find_hits(inflight: &InflightPrefixes, chain: &[BlockHash]) -> Vec<(WorkerSlot, u32)> {
        let mut hits = Vec::new();
        inflight.for_each_hit(chain, |_| 4, |slot, depth| hits.push((slot, depth)));
        hits
    }

    impl InflightPrefixes {
        fn len(&self) -> usize {
            self.root_by_reservation.len()
        }
    }

    #[test]
    fn prompt_is_tracked_from_reservation_to_release() {
        let mut inflight = InflightPrefixes::default();
        let chain: Vec<BlockHash> = (1..10).map(BlockHash).collect();
        let branch: Vec<BlockHash> = (1..6).chain(20..30).map(BlockHash).collect();
        inflight.insert(ReservationId(1), 3, &chain);
        assert_eq!(find_hits(&inflight, &branch), [(3, 5)]);
        assert_eq!(find_hits(&inflight, &branch[..2]), [(3, 2)]);
        assert_eq!(
            find_hits(&inflight, &chain),
            [(3, 5)],
            "the last prefill chunk does not count yet"
        );
        inflight.mark_prefilled(ReservationId(1));
        inflight.mark_prefilled(ReservationId(5));
        assert_eq!(find_hits(&inflight, &chain), [(3, 9)]);
        assert!(
            find_hits(&inflight, &chain[1..]).is_empty() && find_hits(&inflight, &[]).is_empty()
        );
        inflight.insert(ReservationId(2), 1, &[]);
        inflight.remove(ReservationId(1));
        inflight.remove(ReservationId(1));
        assert!(find_hits(&inflight, &chain).is_empty() && inflight.len() == 0);
    }

    #[test]
    fn oldest_prompts_are_evicted() {
        let mut inflight = InflightPrefixes::default();
        let chain = [BlockHash(7), BlockHash(8)];
        (0..100).for_each(|index| inflight.insert(ReservationId(index), index as usize, &chain));
        assert_eq!(
            (inflight.len(), find_hits(&inflight, &chain).len()),
            (MAX_PROMPTS_PER_ROOT, MAX_PROMPTS_PER_ROOT)
        );
        (0..100).for_each(|index| inflight.remove(ReservationId(index)));
        assert!(inflight.roots.is_empty() && inflight.len() == 0);
    }

    /// Two identical workers that support KV transfer, with the default policy.
    fn new_router() -> ModelRouter {
        let policy = PolicyConfig::default().build().expect("valid policy");
        let mut router = ModelRouter::new(policy, 1);
        let transfer_rate = KvTransferRate {
            block_bytes: 1_000,
            bytes_per_ms: 1e6,
        };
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
        // The last 512-token chunk counts only after the first token.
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
        assert_eq!(
            (&second.worker, second.hit_blocks),
            (&first.worker, 199 - 32)
        );
        router.record_first_token(first.reservation);
        let third = router
            .select_worker(
                &SchedulingRequest {
                    exclude: &other,
                    ..request
                },
                &[],
                Duration::ZERO,
            )
            .expect("a worker is available");
        assert_eq!((&third.worker, third.hit_blocks), (&first.worker, 199));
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
        for reservation in [
            first.reservation,
            second.reservation,
            third.reservation,
            elsewhere.reservation,
        ] {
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
