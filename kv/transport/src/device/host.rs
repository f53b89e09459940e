//! The CPU as a [`Device`], for engines whose KV cache is in host memory.

use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::Arc;

use rustix::fs::{self, Mode, OFlags};

use super::{
    Access, CopyQueue, Device, DeviceError, Extent, Memory, MemoryHandle, RawCopy, Resource, Stream,
};
use crate::copy;
use crate::error::RegionError;
use crate::region::{Region, RegionGuard};

/// Shares memory as memfds. Its copies run on the calling thread.
#[derive(Debug, Clone, Copy)]
pub struct HostDevice;

impl HostDevice {
    /// Maps an engine's memfd, which must be sealed against shrinking.
    pub fn map(fd: OwnedFd) -> Result<Memory, DeviceError> {
        Ok(into_memory(
            Region::from_peer_fd(fd, true)?,
            Access::ReadWrite,
        )?)
    }

    /// Lets copies access a region of this process. They do not take the region's
    /// lock, so whoever starts one must hold it for the destination.
    pub fn share(region: &Region) -> Result<Memory, DeviceError> {
        Ok(into_memory(region.clone(), Access::ReadWrite)?)
    }

    /// Copies `extent` of host memory to `offset` in a locked region, and returns the bytes'
    /// [`page_checksum`](crate::page_checksum). Reads them only once.
    pub fn copy_and_hash(
        from: &Memory,
        extent: Extent,
        to: &mut RegionGuard,
        offset: u64,
    ) -> Result<u64, DeviceError> {
        let source = from.locate(extent, Access::ReadOnly)? as *const u8;
        let target = to.bytes_mut(&Extent { offset, ..extent }.range());
        let target = target
            .filter(|_| !from.is_on_gpu())
            .ok_or(DeviceError::OutOfBounds)?;

        // SAFETY: both ranges are in bounds of host memory. The guard fences when it is dropped.
        Ok(unsafe { copy::copy_page(source, target.as_mut_ptr(), target.len(), true) })
    }
}

/// `region` must be mapped with `access`.
fn into_memory(region: Region, access: Access) -> Result<Memory, RegionError> {
    let handle = match region.fd() {
        Some(fd) => MemoryHandle::Memfd {
            pid: std::process::id(),
            fd: fd.as_raw_fd(),
            inode: fs::fstat(fd)?.st_ino,
        },
        None => MemoryHandle::Private,
    };

    let address = region.base() as u64;
    let len = region.len() as u64;
    // SAFETY: the region owns the mapping. It has no other handle to borrow through, except in
    // `HostDevice::share`, where the lock excludes borrows.
    Ok(unsafe { Memory::new(address, len, access, handle, Arc::new(region)) })
}

impl Device for HostDevice {
    fn name(&self) -> &str {
        "CPU"
    }

    fn pci_address(&self) -> Option<&str> {
        None
    }

    fn bind_to_thread(&self) -> Result<(), DeviceError> {
        Ok(())
    }

    fn synchronize(&self) -> Result<(), DeviceError> {
        Ok(())
    }

    fn allocate(&self, len: u64) -> Result<Memory, DeviceError> {
        let region = Region::shared("starling-transfer-buffer", len as usize)?;
        Ok(into_memory(region, Access::ReadWrite)?)
    }

    fn import(&self, handle: &MemoryHandle, access: Access) -> Result<Memory, DeviceError> {
        let &MemoryHandle::Memfd { pid, fd, inode } = handle else {
            return Err(DeviceError::InvalidHandle(
                "it does not stand for shared host memory",
            ));
        };

        // The path may lead to any file by now, and opening some kinds would block.
        let is_writable = access == Access::ReadWrite;
        let mut flags = OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY;
        flags.set(OFlags::RDWR, is_writable);
        let file = fs::open(format!("/proc/{pid}/fd/{fd}"), flags, Mode::empty());
        let file = file.map_err(RegionError::from)?;
        if fs::fstat(&file).map_err(RegionError::from)?.st_ino != inode {
            return Err(DeviceError::InvalidHandle("its memfd has been closed"));
        }

        Ok(into_memory(
            Region::from_peer_fd(file, is_writable)?,
            access,
        )?)
    }

    fn pin(&self, _: &Region, _: Range<u64>) -> Result<Resource, DeviceError> {
        Ok(Arc::new(()))
    }

    fn create_stream(&self) -> Result<Stream, DeviceError> {
        Ok(Stream::new(Self))
    }
}

impl CopyQueue for HostDevice {
    unsafe fn enqueue(&mut self, copies: &[RawCopy]) -> Result<(), DeviceError> {
        for RawCopy { from, to, len, .. } in copies.iter().flat_map(RawCopy::rows) {
            // SAFETY: guaranteed by the caller.
            unsafe { copy::copy_page(from as *const u8, to as *mut u8, len, false) };
        }
        Ok(())
    }

    fn synchronize(&mut self) -> Result<(), DeviceError> {
        copy::fence();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    #[test]
    fn unsealed_memfd_is_rejected() {
        let fd = fs::memfd_create("engine", fs::MemfdFlags::CLOEXEC).unwrap();
        fs::ftruncate(&fd, 4096).unwrap();
        assert_eq!(
            HostDevice::map(fd).unwrap_err(),
            RegionError::Unsealed.into()
        );
    }

    #[test]
    fn peer_can_neither_write_nor_resize_a_reopened_memfd() {
        let region = Region::shared("pool", 4096).unwrap();
        let path = format!("/proc/self/fd/{}", region.fd().unwrap().as_raw_fd());
        let file = fs::open(path, OFlags::RDWR, Mode::empty()).unwrap();

        assert_eq!(rustix::io::write(&file, &[1]), Err(Errno::PERM));
        for len in [0, 8192] {
            assert_eq!(fs::ftruncate(&file, len), Err(Errno::PERM));
        }
        assert_eq!(
            HostDevice::map(file).unwrap_err(),
            RegionError::Os(Errno::PERM).into()
        );
    }

    #[test]
    fn handle_of_a_closed_memfd_does_not_open_its_successor() {
        let handle = HostDevice.allocate(8).unwrap().handle().clone();
        let _successor = HostDevice.allocate(8).unwrap();
        assert!(HostDevice.import(&handle, Access::ReadOnly).is_err());
    }
}
