//! Deficit round robin: shares one peer's bandwidth among requests without starvation.
//!
//! Each queue earns a quantum of bytes per round. Unused credit carries over until the queue is
//! empty. See Shreedhar and Varghese, "Efficient Fair Queuing using Deficit Round Robin" (1995).

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;

#[derive(Debug)]
struct Queue<T> {
    deficit: u64,
    items: VecDeque<(T, u64)>,
}

/// One FIFO queue of sized items per key. The caller bounds the number of items.
#[derive(Debug)]
pub(crate) struct DeficitRoundRobin<K, T> {
    quantum: u64,
    active: VecDeque<K>,
    queues: HashMap<K, Queue<T>>,
}

impl<K: Copy + Eq + Hash, T> DeficitRoundRobin<K, T> {
    /// `quantum` is in bytes per round, clamped to at least 1.
    pub(crate) fn new(quantum: u64) -> Self {
        Self {
            quantum: quantum.max(1),
            active: VecDeque::new(),
            queues: HashMap::new(),
        }
    }

    pub(crate) fn push(&mut self, key: K, item: T, bytes: u64) {
        let queue = self.queues.entry(key).or_insert_with(|| {
            self.active.push_back(key);
            Queue {
                deficit: 0,
                items: VecDeque::new(),
            }
        });
        queue.items.push_back((item, bytes));
    }

    /// Pops as many items from the next queue as its deficit allows. Returns `None` if all queues
    /// are empty.
    pub(crate) fn pop_batch(&mut self) -> Option<(K, Vec<T>)> {
        loop {
            let key = self.active.pop_front()?;
            let Some(queue) = self.queues.get_mut(&key) else {
                continue;
            };

            queue.deficit = queue.deficit.saturating_add(self.quantum);
            let mut batch = Vec::new();
            while let Some((_, bytes)) = queue.items.front() {
                if *bytes > queue.deficit {
                    break;
                }
                queue.deficit -= bytes;
                batch.extend(queue.items.pop_front().map(|(item, _)| item));
            }

            if queue.items.is_empty() {
                self.queues.remove(&key);
            } else {
                self.active.push_back(key);
            }

            // An item larger than the deficit waits for a later round while other queues proceed.
            if !batch.is_empty() {
                return Some((key, batch));
            }
        }
    }

    pub(crate) fn remove(&mut self, key: K) {
        if self.queues.remove(&key).is_some() {
            self.active.retain(|other| *other != key);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn large_request_does_not_block_small_request() {
        let mut scheduler = DeficitRoundRobin::new(100);
        (0..50).for_each(|item| scheduler.push('l', item, 30));
        scheduler.push('s', 0, 30);
        assert_eq!(scheduler.pop_batch(), Some(('l', vec![0, 1, 2])));
        assert_eq!(scheduler.pop_batch(), Some(('s', vec![0])));
        assert_eq!(
            scheduler.pop_batch(),
            Some(('l', vec![3, 4, 5])),
            "10 bytes carry over; a deficit of 110 covers three items"
        );
        scheduler.remove('l');
        assert_eq!(scheduler.pop_batch(), None);
        assert!(scheduler.is_empty());
    }

    proptest! {
        /// The gap between two backlogged queues is bounded by the quantum and the largest item
        /// size.
        #[test]
        fn serves_all_items_in_order_and_fairly(
            sizes in proptest::collection::vec((0usize..3, 1u64..250), 1..80),
        ) {
            let mut scheduler = DeficitRoundRobin::new(100);
            let mut remaining = [0usize; 3];
            for (index, (key, bytes)) in sizes.iter().enumerate() {
                scheduler.push(*key, index, *bytes);
                remaining[*key] += 1;
            }
            let mut served_bytes = [0u64; 3];
            let mut last = [None; 3];
            while let Some((key, items)) = scheduler.pop_batch() {
                for item in items {
                    prop_assert!(last[key] < Some(item));
                    last[key] = Some(item);
                    served_bytes[key] += sizes[item].1;
                    remaining[key] -= 1;
                }
                for a in 0..3 {
                    for b in 0..3 {
                        if remaining[a] > 0 && remaining[b] > 0 {
                            prop_assert!(served_bytes[a].abs_diff(served_bytes[b]) <= 100 + 2 * 250, "{served_bytes:?}");
                        }
                    }
                }
            }
            prop_assert_eq!(remaining, [0; 3]);
        }
    }
}
