//! Invalidates the parts of vLLM's prefix cache that may hold blocks of an expired lease. I/O-free.
//!
//! A decode server that reads after the lease gets another prompt's blocks, does not notice, and
//! caches them. Aborting the request does not remove them, and vLLM has no production API that
//! does. Every request therefore carries an *epoch* in its cache salt. A read that has not been
//! confirmed when its lease expires advances the epoch, which makes the older blocks unreachable.
//!
//! Prompts that share a block also share their first tokens, so the cache is partitioned by those
//! and each partition has its own epoch.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Instant;

use starling_engine::SequenceRequest;

const NUM_PARTITIONS: usize = 256;
/// Must not exceed the server's block size.
const PARTITION_KEY_TOKENS: usize = 8;

pub(super) struct CacheEpochs(Vec<CachePartition>);

impl CacheEpochs {
    pub(super) fn new(epoch: u64) -> Self {
        let partition = CachePartition {
            epoch,
            read_deadlines: Vec::new(),
        };
        Self(vec![partition; NUM_PARTITIONS])
    }

    /// Returns the partition of `sequence`, with its epoch advanced if a read is overdue.
    pub(super) fn partition(
        &mut self,
        sequence: &SequenceRequest,
        now: Instant,
    ) -> &mut CachePartition {
        let mut hasher = DefaultHasher::new();
        (
            sequence.hash_seed.0,
            sequence.prompt.get(..PARTITION_KEY_TOKENS),
        )
            .hash(&mut hasher);
        let partition = &mut self.0[hasher.finish() as usize % NUM_PARTITIONS];
        if partition
            .read_deadlines
            .iter()
            .any(|deadline| *deadline <= now)
        {
            partition.epoch = partition.epoch.wrapping_add(1);
            // The other pending reads also write to the abandoned epoch.
            partition.read_deadlines.clear();
        }
        partition
    }
}

#[derive(Clone)]
pub(super) struct CachePartition {
    epoch: u64,
    /// Lease expiry times of the NIXL reads that are not yet known to have completed.
    read_deadlines: Vec<Instant>,
}

impl CachePartition {
    /// Returns the epoch for a new request. `read_deadline` is set if the request reads a lease.
    pub(super) fn begin_request(&mut self, read_deadline: Option<Instant>) -> u64 {
        self.read_deadlines.extend(read_deadline);
        self.epoch
    }

    /// Records that a request has loaded its prompt, and returns whether its output can be trusted.
    pub(super) fn confirm_request(&mut self, epoch: u64, read_deadline: Option<Instant>) -> bool {
        if epoch != self.epoch {
            return false;
        }
        let mut deadlines = self.read_deadlines.iter();
        if let Some(index) = deadlines.position(|deadline| Some(*deadline) == read_deadline) {
            self.read_deadlines.swap_remove(index);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::shared::protocol::json_fields::{epoch_salt, seed_from_salt};
    use crate::tests::request;

    #[test]
    fn epoch_does_not_change_the_block_hashes_of_kv_events() {
        let seed = request(1, &[1]).hash_seed;
        assert_eq!(seed_from_salt(&epoch_salt(seed, 7)), Some(seed));
    }

    #[test]
    fn confirmed_read_keeps_the_epoch() {
        let mut epochs = CacheEpochs::new(7);
        let sequence = request(1, &[1; 20]);
        let now = Instant::now();
        let deadline = now + Duration::from_secs(30);
        let epoch = epochs
            .partition(&sequence, now)
            .begin_request(Some(deadline));
        assert!(
            epochs
                .partition(&sequence, now)
                .confirm_request(epoch, Some(deadline))
        );
        assert_eq!(
            epochs.partition(&sequence, deadline).begin_request(None),
            epoch
        );
    }

    #[test]
    fn overdue_read_invalidates_only_requests_that_may_share_its_blocks() {
        let mut epochs = CacheEpochs::new(7);
        let reader = request(1, &[1; 20]);
        let same_prefix = request(2, &[1; 40]);
        let unrelated = request(3, &[2; 20]);
        let now = Instant::now();
        let deadline = now + Duration::from_secs(30);
        let epoch = epochs.partition(&reader, now).begin_request(Some(deadline));

        assert!(
            !epochs
                .partition(&same_prefix, deadline)
                .confirm_request(epoch, None)
        );
        assert!(
            !epochs
                .partition(&reader, deadline)
                .confirm_request(epoch, Some(deadline))
        );
        assert!(
            epochs
                .partition(&unrelated, deadline)
                .confirm_request(epoch, None)
        );

        assert_eq!(
            epochs.partition(&reader, deadline).begin_request(None),
            epoch + 1
        );
    }
}
