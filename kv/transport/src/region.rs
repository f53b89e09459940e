//! KV memory shared by an engine and the transports.
//!
//! The engine's block pool normally prevents conflicting accesses, but memory safety does not
//! depend on it: Rust code accesses the bytes only under the region's byte-range lock
//! ([`RegionGuard`]).
//!
//! - A transfer write-locks the destination of each slice while it fetches that.
//! - Readers outside Rust or outside this process (UCX, a peer's `shm` mapping) use raw pointers
//!   and do not take the lock. After the sender has given up they may copy stale bytes, which the
//!   checksums reject.
//!
//! A device that was given write access to the mapping is trusted to write only locked ranges.

use std::ffi::c_void;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;
use std::{ptr, slice};

use rustix::{fs, mm};

use crate::checksum::page_checksum;
use crate::copy;
use crate::error::RegionError;
use crate::range_lock::{Claim, RangeLock, RangeSet};

/// Longest wait for a conflicting guard. Reaching it indicates a bug: the same KV block was handed
/// to two users.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// Copies up to this size are cheaper than creating a guard.
const INLINE_COPY_BYTES: u64 = 1024;
const HUGE_PAGE_BYTES: usize = 2 << 20;
/// Since Linux 6.1. Unlike `MADV_HUGEPAGE`, it works on a memfd with the default `shmem_enabled`.
const MADV_COLLAPSE: libc::c_int = 25;

/// Reference-counted memory mapping, unmapped when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Region {
    map: Arc<Mapping>,
}

#[derive(Debug)]
struct Mapping {
    base: *mut u8,
    len: usize,
    writable: bool,
    fd: Option<OwnedFd>,
    lock: RangeLock,
}

// SAFETY: the mapping is not tied to a thread, and `lock` synchronizes access to its bytes.
unsafe impl Send for Mapping {}
// SAFETY: as above.
unsafe impl Sync for Mapping {}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: `base` and `len` describe a mapping that this value owns, and no handle remains.
        if let Err(error) = unsafe { mm::munmap(self.base.cast::<c_void>(), self.len) } {
            debug_assert!(false, "munmap: {error}");
        }
    }
}

impl Region {
    /// Allocates `len` zeroed bytes (at least 1) in a memfd that local peers can map for reading.
    /// The memfd is sealed against resizing and against writes other than through this mapping.
    /// Pages are faulted in lazily.
    pub fn shared(name: &str, len: usize) -> Result<Self, RegionError> {
        let flags = fs::MemfdFlags::CLOEXEC | fs::MemfdFlags::ALLOW_SEALING;
        let fd = fs::memfd_create(name, flags)?;
        fs::ftruncate(&fd, len.max(1) as u64)?;
        let region = Self::map(rustix::io::fcntl_dupfd_cloexec(&fd, 0)?, len.max(1), true)?;

        // A read-only descriptor is not enough, because a peer can reopen it through `/proc`.
        if let Err(error) = fs::fcntl_add_seals(&fd, fs::SealFlags::FUTURE_WRITE) {
            tracing::warn!(%error, "failed to seal KV memory; local peers can write to it");
        }
        let seals = fs::SealFlags::SHRINK | fs::SealFlags::GROW | fs::SealFlags::SEAL;
        fs::fcntl_add_seals(&fd, seals)?;
        Ok(region)
    }

    /// Allocates `len` zeroed private bytes (at least 1), using huge pages if available. The `shm`
    /// transport cannot serve this region.
    pub fn private(len: usize) -> Result<Self, RegionError> {
        let len = len.max(1);
        let protection = mm::ProtFlags::READ | mm::ProtFlags::WRITE;
        let flags = mm::MapFlags::PRIVATE;
        // SAFETY: a new mapping at an address that the kernel chooses.
        let base = unsafe { mm::mmap_anonymous(ptr::null_mut(), len, protection, flags)? };
        // SAFETY: `mmap` has just returned this mapping.
        Ok(unsafe { Self::from_mapping(base, len, true, None) })
    }

    /// Maps another process's memfd, which must be sealed against shrinking.
    pub(crate) fn from_peer_fd(fd: OwnedFd, writable: bool) -> Result<Self, RegionError> {
        let sealed =
            fs::fcntl_get_seals(&fd).is_ok_and(|seals| seals.contains(fs::SealFlags::SHRINK));
        match usize::try_from(fs::fstat(&fd)?.st_size) {
            Ok(len) if sealed && len > 0 => Self::map(fd, len, writable),
            _ => Err(RegionError::Unsealed),
        }
    }

    fn map(fd: OwnedFd, len: usize, writable: bool) -> Result<Self, RegionError> {
        let mut protection = mm::ProtFlags::READ;
        protection.set(mm::ProtFlags::WRITE, writable);
        let flags = mm::MapFlags::SHARED;
        // SAFETY: a new mapping. Without `MAP_FIXED`, the address is only a hint.
        let base = unsafe { mm::mmap(find_aligned_gap(len), len, protection, flags, &fd, 0)? };
        // SAFETY: `mmap` has just returned this mapping.
        Ok(unsafe { Self::from_mapping(base, len, writable, Some(fd)) })
    }

    /// # Safety
    /// `base` and `len` describe a new mapping that nothing else owns.
    unsafe fn from_mapping(
        base: *mut c_void,
        len: usize,
        writable: bool,
        fd: Option<OwnedFd>,
    ) -> Self {
        #[cfg(not(miri))]
        // SAFETY: the advice changes no contents, and fails harmlessly without huge pages.
        let _madvise_result = unsafe { mm::madvise(base, len, mm::Advice::LinuxHugepage) };

        let map = Arc::new(Mapping {
            base: base.cast(),
            len,
            writable,
            fd,
            lock: RangeLock::default(),
        });
        Self { map }
    }

    /// Prefaults a range that starts at a page, on huge pages if Linux has them. Others may use the
    /// range meanwhile. An empty range, or one that is out of bounds, does nothing.
    pub fn populate(&self, range: Range<u64>) -> Result<(), RegionError> {
        let len = range.end.saturating_sub(range.start);
        let Some(start) = self.ptr_at(range.start, len) else {
            return Ok(());
        };
        let populate = |start: *mut u8, len| {
            // SAFETY: the range is within the mapping, and the advice does not change its contents.
            unsafe { mm::madvise(start.cast(), len, mm::Advice::LinuxPopulateWrite) }
        };

        // A huge page that reaches into the next range is made now, because a page lock prevents it.
        let first = (range.start as usize).next_multiple_of(HUGE_PAGE_BYTES);
        let last_end = self.len() - self.len() % HUGE_PAGE_BYTES;
        let end = last_end.min((range.end as usize).next_multiple_of(HUGE_PAGE_BYTES));
        if first < end {
            // Linux collapses only a range that has a page, on the NUMA node of that page.
            for offset in (first..end).step_by(HUGE_PAGE_BYTES) {
                populate(self.base().wrapping_add(offset), 1)?;
            }
            let huge = self.base().wrapping_add(first);
            // SAFETY: as above. After a failure, the range gets small pages.
            unsafe { libc::madvise(huge.cast(), end - first, MADV_COLLAPSE) };
        }
        Ok(populate(start, len as usize)?)
    }

    /// Size in bytes.
    #[allow(clippy::len_without_is_empty, reason = "a region is never empty")]
    pub fn len(&self) -> usize {
        self.map.len
    }

    /// The memfd, if peers on this host can map it.
    pub(crate) fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.map.fd.as_ref().map(AsFd::as_fd)
    }

    /// The base address, stable while any handle lives. Dereferencing it requires a [`RegionGuard`]
    /// for the range.
    pub fn base(&self) -> *mut u8 {
        self.map.base
    }

    /// Whether `offset..offset + len` is in bounds.
    pub fn contains(&self, offset: u64, len: u64) -> bool {
        offset
            .checked_add(len)
            .is_some_and(|end| end <= self.map.len as u64)
    }

    /// Returns a pointer to `len` bytes at `offset`, or `None` if the range is out of bounds.
    pub fn ptr_at(&self, offset: u64, len: u64) -> Option<*mut u8> {
        // `offset` is at most `len()`, so it fits in a `usize`.
        self.contains(offset, len)
            .then(|| self.map.base.wrapping_add(offset as usize))
    }

    /// Locks `reads` for shared and `writes` for exclusive access, waiting up to 30 s for
    /// conflicting guards. Fails if two of `writes` overlap.
    pub fn lock(
        &self,
        reads: Vec<Range<u64>>,
        writes: Vec<Range<u64>>,
    ) -> Result<RegionGuard, RegionError> {
        self.lock_within(reads, writes, LOCK_TIMEOUT)
    }

    pub(crate) fn lock_within(
        &self,
        reads: Vec<Range<u64>>,
        writes: Vec<Range<u64>>,
        timeout: Duration,
    ) -> Result<RegionGuard, RegionError> {
        if !self.map.writable && !writes.is_empty() {
            return Err(RegionError::ReadOnly);
        }

        let writes = RangeSet::disjoint(writes).ok_or(RegionError::Overlap)?;
        let claim = Arc::new(Claim {
            reads: RangeSet::union(reads),
            writes,
        });

        if !self.map.lock.acquire(&claim, timeout) {
            return Err(RegionError::Timeout);
        }
        Ok(RegionGuard {
            region: self.clone(),
            claim,
        })
    }

    /// Copies from the region. Returns `None` if the range is out of bounds or cannot be
    /// [locked](Region::lock).
    pub fn read(&self, offset: u64, into: &mut [u8]) -> Option<()> {
        let len = into.len() as u64;
        let from = self.ptr_at(offset, len)?;
        let range = offset..offset + len;
        // SAFETY: `from` is in bounds, and both calls below exclude writers, so it cannot overlap
        // `into` either.
        let mut copy = || unsafe { ptr::copy_nonoverlapping(from, into.as_mut_ptr(), into.len()) };
        if len > INLINE_COPY_BYTES || !self.map.lock.run_if_unclaimed(&range, &mut copy) {
            let _guard = self.lock(vec![range], Vec::new()).ok()?;
            copy();
        }
        Some(())
    }

    /// Returns the [`page_checksum`] of a range without copying it, or `None` if the range is out
    /// of bounds or cannot be [locked](Region::lock).
    pub fn checksum(&self, offset: u64, len: u64) -> Option<u64> {
        let range = offset..offset.checked_add(len)?;
        let guard = self.lock(vec![range.clone()], Vec::new()).ok()?;
        guard.bytes(&range).map(page_checksum)
    }

    /// Copies into the region. Returns `None` if the range is out of bounds or cannot be
    /// [locked](Region::lock).
    pub fn write(&self, offset: u64, from: &[u8]) -> Option<()> {
        let len = from.len() as u64;
        let to = self.ptr_at(offset, len).filter(|_| self.map.writable)?;
        let range = offset..offset + len;
        // SAFETY: `to` is in bounds and writable, and both calls below have exclusive access to it.
        let copy = || unsafe { ptr::copy_nonoverlapping(from.as_ptr(), to, from.len()) };
        if len > INLINE_COPY_BYTES || !self.map.lock.run_if_unclaimed(&range, copy) {
            let _guard = self.lock(Vec::new(), vec![range]).ok()?;
            copy();
        }
        Some(())
    }
}

/// Returns an unused address at which `len` bytes of a file can have huge pages, or null.
fn find_aligned_gap(len: usize) -> *mut c_void {
    if len < HUGE_PAGE_BYTES {
        return ptr::null_mut();
    }

    let padded = len.saturating_add(HUGE_PAGE_BYTES);
    let flags = mm::MapFlags::PRIVATE | mm::MapFlags::NORESERVE;
    // SAFETY: a new, inaccessible mapping, which is removed at once.
    let gap = unsafe {
        mm::mmap_anonymous(ptr::null_mut(), padded, mm::ProtFlags::empty(), flags)
            .and_then(|start| mm::munmap(start, padded).map(|()| start))
    };
    gap.map_or(ptr::null_mut(), |start| {
        start.map_addr(|address| address.next_multiple_of(HUGE_PAGE_BYTES))
    })
}

/// Locked byte ranges of a [`Region`]. Keeps the mapping alive and unlocks on drop.
#[derive(Debug)]
#[must_use = "the ranges are unlocked when the guard is dropped"]
pub struct RegionGuard {
    region: Region,
    claim: Arc<Claim>,
}

impl RegionGuard {
    /// Borrows `range`, if it is locked and in bounds.
    pub fn bytes(&self, range: &Range<u64>) -> Option<&[u8]> {
        // A read-only mapping is another process's memory, which the lock does not protect.
        let locked = self.region.map.writable
            && (self.claim.writes.covers(range) || self.claim.reads.covers(range));
        let len = locked.then(|| range.end - range.start)?;
        let start = self.region.ptr_at(range.start, len)?;
        // SAFETY: in bounds. The lock excludes other writers, and writing through this guard needs
        // `&mut self`.
        Some(unsafe { slice::from_raw_parts(start, len as usize) })
    }

    /// Borrows `range` for writing, if it is write-locked and in bounds.
    pub fn bytes_mut(&mut self, range: &Range<u64>) -> Option<&mut [u8]> {
        let len = self
            .claim
            .writes
            .covers(range)
            .then(|| range.end - range.start)?;
        let start = self.region.ptr_at(range.start, len)?;
        // SAFETY: in bounds and locked exclusively, and the slice borrows `self` mutably.
        Some(unsafe { slice::from_raw_parts_mut(start, len as usize) })
    }
}

impl Drop for RegionGuard {
    fn drop(&mut self) {
        // Copies into the region may use non-temporal stores, which unlocking a mutex does not
        // order. Fence so that the next lock holder sees them.
        copy::fence();
        self.region.map.lock.release(&self.claim);
    }
}
