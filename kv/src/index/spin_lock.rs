//! A spin-then-park reader-writer lock for microsecond critical sections.
//!
//! The lock counts waiting readers, so that a long write can check for them and release the lock
//! between batches.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, TryLockError};

/// Spins before a reader parks. About 30 µs: several critical sections, but less than the cost of
/// parking and waking.
const MAX_READ_SPINS: usize = 2_000;
/// Spins before a writer parks, enough to outlast the longest read. Parking is costly: new readers
/// are blocked until the writer has woken up, and the last reader must make the system call that
/// wakes it.
const MAX_WRITE_SPINS: usize = 2_000;
/// Spins for which a writer yields: enough for spinning readers to acquire the lock, but not for
/// parked ones.
const MAX_YIELD_SPINS: usize = 100;

#[derive(Debug, Default)]
pub(super) struct SpinRwLock<T> {
    waiting_readers: AtomicU32,
    inner: RwLock<T>,
}

impl<T> SpinRwLock<T> {
    pub(super) fn read(&self) -> RwLockReadGuard<'_, T> {
        if let Some(guard) = self.try_read() {
            return guard;
        }
        self.waiting_readers.fetch_add(1, Ordering::Relaxed);
        let acquired = (0..MAX_READ_SPINS).find_map(|_| {
            std::hint::spin_loop();
            self.try_read()
        });
        let guard =
            acquired.unwrap_or_else(|| self.inner.read().unwrap_or_else(PoisonError::into_inner));
        self.waiting_readers.fetch_sub(1, Ordering::Relaxed);
        guard
    }

    pub(super) fn try_read(&self) -> Option<RwLockReadGuard<'_, T>> {
        match self.inner.try_read() {
            Ok(guard) => Some(guard),
            Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }

    pub(super) fn write(&self) -> RwLockWriteGuard<'_, T> {
        for _ in 0..MAX_WRITE_SPINS {
            match self.inner.try_write() {
                Ok(guard) => return guard,
                Err(TryLockError::Poisoned(poisoned)) => return poisoned.into_inner(),
                Err(TryLockError::WouldBlock) => std::hint::spin_loop(),
            }
        }
        self.inner.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn has_waiting_readers(&self) -> bool {
        self.waiting_readers.load(Ordering::Relaxed) > 0
    }

    /// Spins briefly so that waiting readers can go first, then takes the write lock.
    pub(super) fn write_after_readers(&self) -> RwLockWriteGuard<'_, T> {
        for _ in 0..MAX_YIELD_SPINS {
            if !self.has_waiting_readers() {
                break;
            }
            std::hint::spin_loop();
        }
        self.write()
    }
}
