//! Request coalescing (single-flight) for peer pulls.
//!
//! A burst of requests that share a prefix would otherwise transfer it once each, into separate KV
//! blocks.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use parking_lot::Mutex;
use starling_ids::BlockHash;
use tokio::sync::watch;

/// One worker's pulls in progress, by the hash of the prefix's last block.
#[derive(Debug, Default)]
pub(crate) struct InflightPulls(Mutex<HashMap<BlockHash, watch::Receiver<()>>>);

/// Marks a pull as in progress. Dropping it wakes the requests that wait for the same prefix.
#[derive(Debug)]
pub(crate) struct InflightPullGuard<'a> {
    pulls: &'a InflightPulls,
    prefix: BlockHash,
    _finished: watch::Sender<()>,
}

impl InflightPulls {
    /// Registers a pull of `prefix`. If one is already in progress, waits for it to end and returns
    /// `None`. A request waits at most once: if that pull fails, the waiting requests pull in
    /// parallel instead of timing out one after another.
    pub(crate) async fn register_or_wait(
        &self,
        prefix: BlockHash,
    ) -> Option<InflightPullGuard<'_>> {
        let mut finished = match self.0.lock().entry(prefix) {
            Entry::Occupied(entry) => entry.get().clone(),
            Entry::Vacant(entry) => {
                let (sender, receiver) = watch::channel(());
                entry.insert(receiver);
                return Some(InflightPullGuard {
                    pulls: self,
                    prefix,
                    _finished: sender,
                });
            }
        };
        // Nothing is ever sent, so this returns when the guard is dropped.
        finished.changed().await.ok();
        None
    }
}

impl Drop for InflightPullGuard<'_> {
    fn drop(&mut self) {
        self.pulls.0.lock().remove(&self.prefix);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;

    use super::*;

    #[tokio::test]
    async fn requests_for_one_prefix_wait_for_the_first_pull_only() {
        let pulls = InflightPulls::default();
        let first = pulls.register_or_wait(BlockHash(1)).await.unwrap();
        let mut second = pin!(pulls.register_or_wait(BlockHash(1)));
        assert!(poll!(&mut second).is_pending());
        assert!(pulls.register_or_wait(BlockHash(2)).await.is_some());

        drop(first);
        let _third = pulls.register_or_wait(BlockHash(1)).await.unwrap();
        assert!(second.await.is_none());
    }
}
