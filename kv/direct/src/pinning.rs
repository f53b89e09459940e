//! Faults in and page-locks the host cache in the background, while copies already use it.
//!
//! Page-locking takes about 0.1 s per GB, and GPU memory for page tables. The locks last as long as
//! the engine's connection, so a node without one holds nothing on any GPU.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use starling_kv_transport::{Device, DeviceError, Region, Resource};
use starling_platform::thread::Thread;
use tokio::sync::watch;

use crate::host_copy::HostPath;
use crate::topology::{SYSFS, run_near};

/// The driver holds up the node's copies while it locks a chunk, so chunks are small.
const CHUNK_BYTES: u64 = 256 << 20;
const PAGE_BYTES: u64 = 4 << 10;
/// With small pages, each takes an entry of 8 bytes on every GPU.
const PAGES_PER_TABLE_BYTE: u64 = PAGE_BYTES / 8;
/// The page tables' share of `NODE_BYTES` in `gpu_reservation.py`.
const MAX_PAGE_TABLE_BYTES: u64 = 256 << 20;
/// What vLLM keeps free for its allocations outside PyTorch.
const MIN_FREE_GPU_BYTES: u64 = 512 << 20;

/// Why a part of the host cache is not page-locked.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
enum PinError {
    #[error("{0} has little free memory")]
    LowMemory(String),
    #[error("its page tables would take the engine's memory on {0}")]
    PageTables(String),
    #[error(transparent)]
    Device(#[from] DeviceError),
}

/// The devices of one connection's cache.
#[derive(Debug)]
struct Assignment {
    devices: Vec<Arc<dyn Device>>,
    /// Closes when no copy can use the devices any more.
    in_use: watch::Receiver<()>,
}

/// The page lock of one chunk.
struct PageLock {
    region: Region,
    chunk: Range<u64>,
    registration: Option<Resource>,
}

impl Drop for PageLock {
    /// The next connection's copies may already be running, and each locks its bytes of the region.
    fn drop(&mut self) {
        let _guard = self.region.lock(Vec::new(), vec![self.chunk.clone()]);
        drop(self.registration.take());
    }
}

/// A handle to the thread, which exits once this and the last [`HostPath`] are dropped.
#[derive(Debug)]
pub struct HostPinner {
    next: Arc<Mutex<Option<Assignment>>>,
    wake: watch::Sender<()>,
    shortfall: watch::Receiver<Option<String>>,
}

impl HostPinner {
    /// `region` has a block every `block_bytes`. `on_shortfall` is called when locking stops early.
    pub fn spawn(
        region: Region,
        block_bytes: u64,
        on_shortfall: impl Fn() + Send + 'static,
    ) -> std::io::Result<Self> {
        let next = Arc::new(Mutex::new(None::<Assignment>));
        let (wake, mut woken) = watch::channel(());
        let (report, shortfall) = watch::channel(None);

        let assigned = next.clone();
        Thread::spawn("kv-pin".to_owned(), async move || {
            while woken.changed().await.is_ok() {
                let Some(mut assignment) = assigned.lock().take() else {
                    continue;
                };

                let mut locks = Vec::new();
                if let Some(reason) = assignment.pin(&region, block_bytes, &mut locks) {
                    tracing::warn!("{reason}");
                    report.send_replace(Some(reason));
                    on_shortfall();
                }
                assignment.in_use.changed().await.ok();
                report.send_replace(None);
            }
        })?;
        Ok(Self {
            next,
            wake,
            shortfall,
        })
    }

    /// Locks the region for the devices of `path`, once the previous path has been dropped.
    pub fn pin_for(&self, path: &HostPath) {
        *self.next.lock() = Some(Assignment {
            devices: path.devices(),
            in_use: path.subscribe(),
        });
        self.wake.send_replace(());
    }

    /// Describes how much of the region could not be locked, and why.
    pub fn shortfall(&self) -> Option<String> {
        self.shortfall.borrow().clone()
    }
}

impl Assignment {
    /// Returns what fell short.
    fn pin(&self, region: &Region, block_bytes: u64, locks: &mut Vec<PageLock>) -> Option<String> {
        // No copy may cross the end of a lock, so a chunk ends where both a block and a page do.
        let unit = block_bytes
            << PAGE_BYTES
                .ilog2()
                .saturating_sub(block_bytes.trailing_zeros());
        let chunk_bytes = (CHUNK_BYTES / unit).max(1) * unit;
        let len = region.len() as u64;
        let mut table_bytes = vec![0; self.devices.len()];

        // Every rank copies a part of each block, so the chunks take turns among their NUMA nodes.
        let starts = (0..len).step_by(chunk_bytes as usize);
        for (start, device) in starts.zip(self.devices.iter().cycle()) {
            self.in_use.has_changed().ok()?;

            let chunk = start..len.min(start + chunk_bytes);
            match self.pin_chunk(&**device, region, chunk, &mut table_bytes) {
                Ok(lock) => locks.push(lock),
                Err(error) => {
                    return Some(format!(
                        "{} of {} MiB of the host cache are not page-locked, which slows their copies: {error}; lower --kv-host-size",
                        (len - start).div_ceil(1 << 20),
                        len.div_ceil(1 << 20),
                    ));
                }
            }
        }
        None
    }

    /// Adds to `table_bytes` what the chunk's page tables take on each device.
    fn pin_chunk(
        &self,
        device: &dyn Device,
        region: &Region,
        chunk: Range<u64>,
        table_bytes: &mut [u64],
    ) -> Result<PageLock, PinError> {
        // Only an optimization: otherwise the lock or the first copy faults the pages in.
        run_near(Path::new(SYSFS), device.pci_address(), || {
            region.populate(chunk.clone()).ok();
        });

        let max_cost = (chunk.end - chunk.start).div_ceil(PAGES_PER_TABLE_BYTE);
        let mut free_before = Vec::new();
        for (device, used) in self.devices.iter().zip(&*table_bytes) {
            let free = device.free_bytes()?;
            if free < MIN_FREE_GPU_BYTES + max_cost {
                return Err(PinError::LowMemory(device.name().to_owned()));
            }
            if *used >= MAX_PAGE_TABLE_BYTES {
                return Err(PinError::PageTables(device.name().to_owned()));
            }
            free_before.push(free);
        }

        let lock = PageLock {
            registration: Some(device.pin(region, chunk.clone())?),
            region: region.clone(),
            chunk,
        };

        // Huge pages may cost less, so the cost is measured. The driver takes memory in steps of
        // 2 MiB, and a larger change is the engine's own.
        let max_step = max_cost.next_multiple_of(2 << 20);
        for ((device, used), before) in self.devices.iter().zip(table_bytes).zip(free_before) {
            *used += before.saturating_sub(device.free_bytes()?).min(max_step);
        }
        Ok(lock)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::sync::mpsc::{RecvTimeoutError, channel};
    use std::time::Duration;

    use starling_kv_transport::{Access, HostDevice, Memory, MemoryHandle, Stream};

    use super::*;

    /// A GPU on which each lock takes `cost` bytes.
    #[derive(Debug)]
    struct FakeGpu {
        free: AtomicU64,
        cost: u64,
    }

    impl Device for FakeGpu {
        fn name(&self) -> &str {
            "GPU 0"
        }

        fn pci_address(&self) -> Option<&str> {
            None
        }

        fn bind_to_thread(&self) -> Result<(), DeviceError> {
            Ok(())
        }

        fn allocate(&self, len: u64) -> Result<Memory, DeviceError> {
            HostDevice.allocate(len)
        }

        fn import(&self, handle: &MemoryHandle, access: Access) -> Result<Memory, DeviceError> {
            HostDevice.import(handle, access)
        }

        fn free_bytes(&self) -> Result<u64, DeviceError> {
            Ok(self.free.load(Ordering::Relaxed))
        }

        fn pin(&self, _: &Region, _: Range<u64>) -> Result<Resource, DeviceError> {
            self.free.fetch_sub(self.cost, Ordering::Relaxed);
            Ok(Arc::new(()))
        }

        fn create_stream(&self) -> Result<Stream, DeviceError> {
            HostDevice.create_stream()
        }

        fn synchronize(&self) -> Result<(), DeviceError> {
            Ok(())
        }
    }

    /// Locks one page up to 1,000 times. Returns how often that worked, and the error.
    fn count_locks(free: u64, cost: u64) -> (usize, Option<PinError>) {
        let free = AtomicU64::new(free);
        let gpu: Arc<dyn Device> = Arc::new(FakeGpu { free, cost });
        let assignment = Assignment {
            devices: vec![gpu.clone()],
            in_use: watch::channel(()).1,
        };
        let region = Region::private(4096).unwrap();

        let mut table_bytes = [0];
        let mut pin = || assignment.pin_chunk(&*gpu, &region, 0..4096, &mut table_bytes);
        let failure = (0..1_000).find_map(|count| Some((count, Some(pin().err()?))));
        failure.unwrap_or((1_000, None))
    }

    #[test]
    fn chunk_stays_locked_until_a_running_copy_has_ended() {
        let region = Region::private(8192).unwrap();
        let (registration, released) = channel::<()>();
        let lock = PageLock {
            region: region.clone(),
            chunk: 0..4096,
            registration: Some(Arc::new(registration)),
        };
        let page = 64..128;
        let copy = region.lock(vec![page], Vec::new()).unwrap();

        std::thread::scope(|scope| {
            scope.spawn(|| drop(lock));
            let waited = released.recv_timeout(Duration::from_millis(100));
            assert_eq!(waited, Err(RecvTimeoutError::Timeout));
            drop(copy);
        });
        assert!(released.recv().is_err());
    }

    #[test]
    fn locking_stops_at_the_page_tables_share_or_when_gpu_memory_is_low() {
        let name = || "GPU 0".to_owned();
        assert_eq!(count_locks(8 << 30, 0), (1_000, None));
        assert_eq!(
            count_locks(8 << 30, 1 << 20),
            (256, Some(PinError::PageTables(name())))
        );
        assert_eq!(
            count_locks(522 << 20, 1 << 20),
            (10, Some(PinError::LowMemory(name())))
        );
    }
}
