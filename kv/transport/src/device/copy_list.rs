//! Batches of bounds-checked copies, and the streams that run them.

use std::marker::PhantomData;
use std::ops::Range;

use super::{Access, CopyQueue, DeviceError, Memory};

/// The most copies in one driver call. Driver 580 crashed at 51,828 (vLLM issue 49276).
pub const MAX_BATCH_COPIES: usize = 4_096;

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

/// A copy between two addresses of a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RawCopy {
    /// Source address.
    pub from: u64,
    /// Destination address.
    pub to: u64,
    /// Length in bytes.
    pub len: usize,
}

/// Copies that may run in any order. Borrows their memory.
#[derive(Debug, Default)]
pub struct CopyList<'a> {
    copies: Vec<RawCopy>,
    /// Copies before this index are never extended.
    first_mergeable: usize,
    memory: PhantomData<&'a Memory>,
}

impl<'a> CopyList<'a> {
    /// Adds a copy from each extent of `from` to its offset in `to`. Adjacent copies are merged.
    pub fn add(
        &mut self,
        from: &'a Memory,
        to: &'a Memory,
        copies: impl IntoIterator<Item = (Extent, u64)>,
    ) -> Result<(), DeviceError> {
        self.begin_allocation();

        for (extent, offset) in copies {
            let copy = RawCopy {
                from: from.locate(extent, Access::ReadOnly)?,
                to: to.locate(Extent { offset, ..extent }, Access::ReadWrite)?,
                len: extent.len as usize,
            };
            if from.starts_allocation(extent.offset) || to.starts_allocation(offset) {
                self.begin_allocation();
            }
            self.push(copy);
        }
        Ok(())
    }

    /// Keeps the next copy separate. No copy may span two allocations, even if they are adjacent.
    fn begin_allocation(&mut self) {
        self.first_mergeable = self.copies.len();
    }

    /// Appends `copy`, or extends the last one.
    fn push(&mut self, copy: RawCopy) {
        let is_continued = |last: &&mut RawCopy| {
            let len = last.len as u64;
            (last.from + len, last.to + len) == (copy.from, copy.to)
        };
        match self.copies[self.first_mergeable..]
            .last_mut()
            .filter(is_continued)
        {
            Some(last) => last.len += copy.len,
            None => self.copies.push(copy),
        }
    }

    /// Adds a copy to or from memory that is not a [`Memory`].
    ///
    /// # Safety
    /// The copy must be valid for as long as the list exists.
    unsafe fn add_raw(&mut self, copy: RawCopy) {
        self.push(copy);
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
        let copy = RawCopy {
            from,
            to: bytes.as_mut_ptr() as u64,
            len: bytes.len(),
        };

        let mut list = CopyList::default();
        // SAFETY: `memory` and `bytes` outlive the list, and nothing else accesses `bytes`.
        unsafe { list.add_raw(copy) };
        self.copy(&list)?;
        Ok(bytes)
    }

    /// Copies `bytes` from the CPU to `offset` in `memory`.
    pub fn write(&mut self, memory: &Memory, offset: u64, bytes: &[u8]) -> Result<(), DeviceError> {
        let len = u32::try_from(bytes.len()).map_err(|_| DeviceError::OutOfBounds)?;
        let copy = RawCopy {
            from: bytes.as_ptr() as u64,
            to: memory.locate(Extent { offset, len }, Access::ReadWrite)?,
            len: bytes.len(),
        };

        let mut list = CopyList::default();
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
