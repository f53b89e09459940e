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
use starling_kv::pool::BlockSlot;

#[path = "../src/pool/release_queue.rs"]
mod release_queue;

/// Loom replacement for `pool::sync`.
mod sync {
    pub(crate) use std::sync::PoisonError;

    pub(crate) use loom::sync::atomic::{AtomicBool, Ordering};
    pub(crate) use loom::sync::{Mutex, MutexGuard};
}

use release_queue::ReleaseQueue;

/// Releases its slots on drop, like the production guards.
struct PinGuard {
    slots: Vec<BlockSlot>,
    queue: Arc<ReleaseQueue>,
    wake: Arc<Notify>,
}

impl Drop for PinGuard {
    fn drop(&mut self) {
        self.queue.push(&self.slots, || self.wake.notify());
    }
}

fn count(counts: &mut BTreeMap<u32, u32>, slots: Vec<BlockSlot>) {
    for slot in slots {
        *counts.entry(slot.0).or_default() += 1;
    }
}

#[test]
fn concurrent_releases_are_delivered_exactly_once() {
    loom::model(|| {
        let queue = Arc::new(ReleaseQueue::default());
        let wake = Arc::new(Notify::new());
        let pin = |slots: &[u32]| PinGuard {
            slots: slots.iter().copied().map(BlockSlot).collect(),
            queue: queue.clone(),
            wake: wake.clone(),
        };
        // Block 7 is pinned by both, and 9 twice by one.
        let pins = [pin(&[1, 7]), pin(&[7, 9, 9])];
        let threads = pins.map(|pin| thread::spawn(move || drop(pin)));
        let mut released = BTreeMap::new();
        count(&mut released, queue.take());
        for thread in threads {
            thread.join().expect("ended");
        }
        count(&mut released, queue.take());
        assert_eq!(released, BTreeMap::from([(1, 1), (7, 2), (9, 2)]));
        assert!(queue.take().is_empty(), "no slot is delivered twice");
    });
}

#[test]
fn release_never_loses_a_wakeup() {
    loom::model(|| {
        let queue = Arc::new(ReleaseQueue::default());
        let wake = Arc::new(Notify::new());
        let pin = PinGuard {
            slots: vec![BlockSlot(3)],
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
        assert_eq!(released, [BlockSlot(3)]);
        releaser.join().expect("ended");
    });
}
