//! Loom model check of the block pool's release queue.
//!
//! The production source file is compiled here against loom's synchronization primitives.

#![allow(
    unreachable_pub,
    reason = "the included module is public in the library but not in this test"
)]

use std::collections::BTreeMap;

use loom::sync::{Arc, Notify};
use loom::thread;
use starling_kv::pool::BlockId;

#[path = "../src/pool/release_queue.rs"]
mod release_queue;

/// Loom replacement for `pool::sync`.
mod sync {
    pub(crate) use std::sync::PoisonError;

    pub(crate) use loom::sync::atomic::{AtomicBool, Ordering};
    pub(crate) use loom::sync::{Mutex, MutexGuard};
}

use release_queue::ReleaseQueue;

/// Releases its blocks on drop, like the production guards.
struct PinGuard {
    block_ids: Vec<BlockId>,
    queue: Arc<ReleaseQueue>,
    wake: Arc<Notify>,
}

impl Drop for PinGuard {
    fn drop(&mut self) {
        self.queue.push(&self.block_ids, || self.wake.notify());
    }
}

fn count_releases(counts: &mut BTreeMap<u32, u32>, block_ids: Vec<BlockId>) {
    for block_id in block_ids {
        *counts.entry(block_id.0).or_default() += 1;
    }
}

#[test]
fn concurrent_releases_are_delivered_exactly_once() {
    loom::model(|| {
        let queue = Arc::new(ReleaseQueue::default());
        let wake = Arc::new(Notify::new());
        let pin = |block_ids: &[u32]| PinGuard {
            block_ids: block_ids.iter().copied().map(BlockId).collect(),
            queue: queue.clone(),
            wake: wake.clone(),
        };
        // Both guards pin block 7, and the second guard pins block 9 twice.
        let pins = [pin(&[1, 7]), pin(&[7, 9, 9])];
        let threads = pins.map(|pin| thread::spawn(move || drop(pin)));
        let mut released = BTreeMap::new();
        count_releases(&mut released, queue.take());
        for thread in threads {
            thread.join().expect("releasing thread panicked");
        }
        count_releases(&mut released, queue.take());
        assert_eq!(released, BTreeMap::from([(1, 1), (7, 2), (9, 2)]));
        assert!(queue.take().is_empty(), "no release is delivered twice");
    });
}

#[test]
fn release_never_loses_a_wakeup() {
    loom::model(|| {
        let queue = Arc::new(ReleaseQueue::default());
        let wake = Arc::new(Notify::new());
        let pin = PinGuard {
            block_ids: vec![BlockId(3)],
            queue: queue.clone(),
            wake: wake.clone(),
        };
        let releaser = thread::spawn(move || drop(pin));
        // Poll before sleeping, as the engine thread does after each step.
        let mut released = queue.take();
        while released.is_empty() {
            // Wake-ups may be spurious. Loom reports a lost one as a deadlock.
            wake.wait();
            released = queue.take();
        }
        assert_eq!(released, [BlockId(3)]);
        releaser.join().expect("releasing thread panicked");
    });
}
