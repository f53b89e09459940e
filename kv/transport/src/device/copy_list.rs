//! Batches of bounds-checked copies, and the streams that run them.

use std::ops::Range;

use parking_lot::RwLockReadGuard;

use super::{Access, CopyQueue, DeviceError, Memory};

/// The most copies in one driver call. Driver 580 crashed at 51,828 (vLLM issue 49276).
pub const MAX_BATCH_COPIES: usize = 4_096;
/// Separate copies below this size do not fill PCIe (vLLM pull requests 42212 and 48434), so they
/// become the rows of a pitched copy where they are evenly spaced.
const MAX_ROW_BYTES: usize = 32 << 10;
/// `CU_DEVICE_ATTRIBUTE_MAX_PITCH` of current GPUs.
const MAX_PITCH: u64 = i32::MAX as u64;

/// A byte range of a [`Memory`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    /// Start in bytes.
    pub offset: u64,
    /// Length in bytes.
    pub len: u32,
}

impl Extent {
    /// Returns the byte range. An end that overflows saturates, which is outside any memory.
    pub fn range(self) -> Range<u64> {
        self.offset..self.offset.saturating_add(self.len.into())
    }
}

/// A copy between two addresses of a device, of one or more evenly spaced rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RawCopy {
    /// Source address.
    pub from: u64,
    /// Destination address.
    pub to: u64,
    /// Length of a row in bytes.
    pub len: usize,
    /// At least 1.
    pub num_rows: u64,
    /// Distance between the source's rows in bytes, or 0 for one row.
    pub from_pitch: u64,
    /// The same for the destination.
    pub to_pitch: u64,
}

impl RawCopy {
    fn new(from: u64, to: u64, len: usize) -> Self {
        Self {
            from,
            to,
            len,
            num_rows: 1,
            from_pitch: 0,
            to_pitch: 0,
        }
    }

    /// Splits the copy into copies of one row.
    pub fn rows(&self) -> impl Iterator<Item = Self> {
        (0..self.num_rows).map(|row| {
            let from = self.from + row * self.from_pitch;
            Self::new(from, self.to + row * self.to_pitch, self.len)
        })
    }

    /// Returns one copy that also does `next`, which has one row.
    fn merge(self, next: Self) -> Option<Self> {
        let from_distance = next.from.checked_sub(self.from)?;
        let to_distance = next.to.checked_sub(self.to)?;
        let len = self.len as u64;
        if self.num_rows == 1 && from_distance == len && to_distance == len {
            let len = self.len + next.len;
            return Some(Self { len, ..self });
        }

        let merged = match self.num_rows {
            1 => Self {
                from_pitch: from_distance,
                to_pitch: to_distance,
                ..self
            },
            _ => self,
        };
        let is_next_row = |pitch: u64, distance: u64| {
            (len..=MAX_PITCH).contains(&pitch) && distance == pitch * self.num_rows
        };
        let fits = self.len == next.len
            && self.len < MAX_ROW_BYTES
            && is_next_row(merged.from_pitch, from_distance)
            && is_next_row(merged.to_pitch, to_distance);
        fits.then_some(Self {
            num_rows: self.num_rows + 1,
            ..merged
        })
    }
}

/// Copies that may run in any order. Borrows their memory.
#[derive(Debug, Default)]
pub struct CopyList<'a> {
    copies: Vec<RawCopy>,
    /// One for each memory that its owner could unmap.
    mapping_guards: Vec<RwLockReadGuard<'a, bool>>,
}

impl<'a> CopyList<'a> {
    /// Adds a copy from each extent of `from` to its offset in `to`. The copies of one call are
    /// merged if they are adjacent, or small and evenly spaced.
    pub fn add(
        &mut self,
        from: &'a Memory,
        to: &'a Memory,
        copies: impl IntoIterator<Item = (Extent, u64)>,
    ) -> Result<(), DeviceError> {
        self.keep_mapped(from)?;
        self.keep_mapped(to)?;

        let mut previous = None;
        for (extent, offset) in copies {
            let copy = RawCopy::new(
                from.locate(extent, Access::ReadOnly)?,
                to.locate(Extent { offset, ..extent }, Access::ReadWrite)?,
                extent.len as usize,
            );

            // No copy may span two allocations, even if they are adjacent.
            let allocations = [from.allocation_at(extent.offset), to.allocation_at(offset)];
            let allocations = allocations.map(|allocation| allocation.offsets.start);
            if previous.replace(allocations) == Some(allocations)
                && let Some(last) = self.copies.last_mut()
                && let Some(merged) = last.merge(copy)
            {
                *last = merged;
            } else {
                self.copies.push(copy);
            }
        }
        Ok(())
    }

    /// Fails instead of waiting if the owner of `memory` is about to unmap it.
    fn keep_mapped(&mut self, memory: &'a Memory) -> Result<(), DeviceError> {
        let mut held = self.mapping_guards.iter().map(RwLockReadGuard::rwlock);
        if let Some(lock) = memory.is_mapped.as_deref()
            && !held.any(|other| std::ptr::eq(other, lock))
        {
            let guard = lock.try_read().filter(|is_mapped| **is_mapped);
            let guard = guard.ok_or(DeviceError::Unmapped)?;
            self.mapping_guards.push(guard);
        }
        Ok(())
    }

    /// Adds a copy to or from memory that is not a [`Memory`].
    ///
    /// # Safety
    /// The copy must be valid for as long as the list exists.
    unsafe fn add_raw(&mut self, copy: RawCopy) {
        self.copies.push(copy);
    }
}

/// Runs copies on one device. No copy is running when a method returns, even with an error.
#[derive(derive_more::Debug)]
#[debug("Stream")]
pub struct Stream(Box<dyn CopyQueue>);

impl Stream {
    /// Wraps a driver's queue.
    pub fn new(queue: impl CopyQueue + 'static) -> Self {
        Self(Box::new(queue))
    }

    /// Runs `list` in batches of at most [`MAX_BATCH_COPIES`].
    pub fn copy(&mut self, list: &CopyList<'_>) -> Result<(), DeviceError> {
        list.copies.chunks(MAX_BATCH_COPIES).try_for_each(|batch| {
            // SAFETY: the list has checked its ranges, and borrows their memory beyond this call.
            let enqueued = unsafe { self.0.enqueue(batch) };
            enqueued.and(self.0.synchronize())
        })
    }

    /// Copies an extent of `memory` to the CPU.
    pub fn read(&mut self, memory: &Memory, extent: Extent) -> Result<Vec<u8>, DeviceError> {
        let from = memory.locate(extent, Access::ReadOnly)?;
        let mut bytes = vec![0; extent.len as usize];
        let copy = RawCopy::new(from, bytes.as_mut_ptr() as u64, bytes.len());

        let mut list = CopyList::default();
        list.keep_mapped(memory)?;
        // SAFETY: `memory` and `bytes` outlive the list, and nothing else accesses `bytes`.
        unsafe { list.add_raw(copy) };
        self.copy(&list)?;
        Ok(bytes)
    }

    /// Copies `bytes` from the CPU to `offset` in `memory`.
    pub fn write(&mut self, memory: &Memory, offset: u64, bytes: &[u8]) -> Result<(), DeviceError> {
        let len = u32::try_from(bytes.len()).map_err(|_| DeviceError::OutOfBounds)?;
        let to = memory.locate(Extent { offset, len }, Access::ReadWrite)?;
        let copy = RawCopy::new(bytes.as_ptr() as u64, to, bytes.len());

        let mut list = CopyList::default();
        list.keep_mapped(memory)?;
        // SAFETY: `memory` and `bytes` outlive the list.
        unsafe { list.add_raw(copy) };
        self.copy(&list)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device::{Device, HostDevice};

    fn extent(offset: u64, len: u32) -> Extent {
        Extent { offset, len }
    }

    #[test]
    fn adjacent_copies_are_merged_and_all_bytes_arrive() {
        let [from, to] = [(); 2].map(|()| HostDevice.allocate(64).unwrap());
        let mut stream = HostDevice.create_stream().unwrap();
        stream.write(&from, 0, &[1, 2, 3, 4, 5, 6]).unwrap();

        let mut list = CopyList::default();
        let copies = [(extent(0, 2), 2), (extent(2, 2), 4), (extent(4, 2), 0)];
        list.add(&from, &to, copies).unwrap();
        stream.copy(&list).unwrap();

        assert_eq!(list.copies.len(), 2);
        assert_eq!(
            stream.read(&to, extent(0, 7)),
            Ok(vec![5, 6, 1, 2, 3, 4, 0])
        );
    }

    #[test]
    fn evenly_spaced_copies_become_the_rows_of_one() {
        let [from, to] = [(); 2].map(|()| HostDevice.allocate(16).unwrap());
        let mut stream = HostDevice.create_stream().unwrap();
        stream.write(&from, 0, b"ab..cd..ef...gh.").unwrap();
        stream.write(&to, 0, &[b'-'; 12]).unwrap();

        let mut list = CopyList::default();
        let copies = [(0, 0), (4, 3), (8, 6), (13, 9)].map(|(from, to)| (extent(from, 2), to));
        list.add(&from, &to, copies).unwrap();
        stream.copy(&list).unwrap();

        assert!(list.copies.iter().map(|copy| copy.num_rows).eq([3, 1]));
        assert_eq!(stream.read(&to, extent(0, 12)).unwrap(), b"ab-cd-ef-gh-");
    }

    #[test]
    fn memory_is_not_unmapped_during_a_copy_and_is_not_copied_afterwards() {
        let is_mapped = std::sync::Arc::new(parking_lot::RwLock::new(true));
        let [host, engine] = [(); 2].map(|()| HostDevice.allocate(8).unwrap());
        let engine = engine.while_mapped(is_mapped.clone());
        let copy = [(extent(0, 8), 0)];

        for (from, to) in [(&host, &engine), (&engine, &host)] {
            *is_mapped.write() = true;
            let mut list = CopyList::default();
            list.add(from, to, copy).unwrap();
            assert!(is_mapped.try_write().is_none());
            drop(list);

            *is_mapped.try_write().unwrap() = false;
            let added = CopyList::default().add(from, to, copy);
            assert_eq!(added, Err(DeviceError::Unmapped));
        }

        let mut stream = HostDevice.create_stream().unwrap();
        assert_eq!(stream.write(&engine, 0, &[1]), Err(DeviceError::Unmapped));
        assert_eq!(
            stream.read(&engine, extent(0, 1)),
            Err(DeviceError::Unmapped)
        );
    }

    #[test]
    fn rows_are_at_most_the_largest_pitch_apart() {
        let merge = |pitch| RawCopy::new(0, 0, 8).merge(RawCopy::new(pitch, 16, 8));
        assert!(merge(MAX_PITCH).is_some());
        assert_eq!(merge(MAX_PITCH + 1), None);
    }

    #[test]
    fn no_copy_spans_two_allocations_even_if_they_are_adjacent() {
        let [backing, to] = [(); 2].map(|()| HostDevice.allocate(12).unwrap());
        let mut stream = HostDevice.create_stream().unwrap();
        stream.write(&backing, 0, b"ijklabcdefgh").unwrap();

        let handle = backing.handle();
        let parts = [4, 8, 0].map(|start| {
            let address = backing.address() + start;
            let mapping = std::sync::Arc::new(backing.clone());
            // SAFETY: the range lies within `mapping`.
            unsafe { Memory::new(address, 4, Access::ReadOnly, handle.clone(), mapping) }
        });
        let from = Memory::concat(parts.into(), handle.clone()).unwrap();

        let mut list = CopyList::default();
        let copies = (0..12).map(|offset| (extent(offset, 1), offset));
        list.add(&from, &to, copies).unwrap();
        stream.copy(&list).unwrap();

        assert_eq!(list.copies.len(), 3);
        assert_eq!(stream.read(&to, extent(0, 12)).unwrap(), b"abcdefghijkl");
        assert_eq!(
            stream.read(&from, extent(3, 2)),
            Err(DeviceError::OutOfBounds)
        );
    }

    #[test]
    fn copy_out_of_bounds_or_into_a_read_only_import_is_refused() {
        let memory = HostDevice.allocate(64).unwrap();
        let imported = HostDevice
            .import(memory.handle(), Access::ReadOnly)
            .unwrap();

        for (to, copy) in [
            (&memory, (extent(63, 2), 0)),
            (&memory, (extent(0, 2), 63)),
            (&memory, (extent(u64::MAX, 2), 0)),
            (&imported, (extent(0, 2), 8)),
        ] {
            let added = CopyList::default().add(&memory, to, [copy]);
            assert_eq!(added, Err(DeviceError::OutOfBounds));
        }
    }
}
