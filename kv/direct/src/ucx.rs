//! One device's UCX state: lets peers read its buffer or pool, and reads theirs.
//!
//! Reads use a worker of their own. Only destroying a worker stops its reads for certain, and that
//! must not change the address at which peers reach this device.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::{Deserialize, Serialize};
use starling_kv_transport::{Access, Extent, Memory, UcxConfig};
use ucx_sys::{Context, Endpoint, MemoryRegistration, MemoryType, RemoteKey, Request, Worker};

use crate::error::DirectError;

/// Includes connecting, which the first read does.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_READS_IN_FLIGHT: usize = 64;
/// A read of a whole slot takes less on a fast NIC, so the thread sleeps only on slow ones.
const SPIN_DURATION: Duration = Duration::from_micros(500);
/// UCX has no event for the end of its own GPU copies.
const MAX_SLEEP: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 1_000_000,
};

/// What a peer needs in order to read a device's buffer. It grants access, so `Debug` omits it.
#[derive(derive_more::Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[debug("UcxAddress")]
pub(crate) struct UcxAddress {
    worker: Vec<u8>,
    key: Vec<u8>,
    buffer: u64,
}

/// Field order matters: the workers stop accessing the buffer before it is deregistered and freed.
pub(crate) struct UcxPort {
    reader: Option<Reader>,
    server: Worker,
    registration: MemoryRegistration,
    context: Arc<Context>,
    buffer: Memory,
}

struct Reader {
    peers: HashMap<UcxAddress, (RemoteKey, Endpoint)>,
    worker: Worker,
}

impl UcxPort {
    /// The buffer's device must be bound to this thread.
    pub(crate) fn open(
        config: &UcxConfig,
        nic: Option<&str>,
        buffer: &Memory,
    ) -> Result<Self, DirectError> {
        let context = config.open_context(nic).map_err(DirectError::UcxStart)?;

        let memory_type = if buffer.is_on_gpu() {
            MemoryType::Cuda
        } else {
            MemoryType::Host
        };
        if !context.supports(memory_type) {
            return Err(DirectError::UcxWithoutCuda);
        }

        let start = buffer.address() as *mut u8;
        // SAFETY: the port keeps the buffer mapped until its workers and the registration are gone.
        let registration = unsafe { context.register(start, buffer.size() as usize, memory_type) };
        Ok(Self {
            reader: None,
            registration: registration.map_err(DirectError::UcxRegistration)?,
            server: Worker::new(&context).map_err(|error| DirectError::UcxStart(error.into()))?,
            context,
            buffer: buffer.clone(),
        })
    }

    pub(crate) fn address(&self) -> Result<UcxAddress, DirectError> {
        Ok(UcxAddress {
            worker: self.server.address()?,
            key: self.registration.pack_rkey()?,
            buffer: self.buffer.address(),
        })
    }

    /// Copies from each offset in the peer's buffer to its extent in this one, and calls `on_read`
    /// with the index of each completed read. Nothing is written after the call returns, even with
    /// an error.
    pub(crate) fn read(
        &mut self,
        peer: &UcxAddress,
        reads: impl IntoIterator<Item = (u64, Extent)>,
        mut on_read: impl FnMut(usize),
    ) -> Result<(), DirectError> {
        let reader = self.take_reader(peer)?;
        let (key, _) = &reader.peers[peer];
        let mut reads = reads.into_iter().enumerate();
        let mut in_flight = VecDeque::new();

        loop {
            for (index, (offset, into)) in
                reads.by_ref().take(MAX_READS_IN_FLIGHT - in_flight.len())
            {
                let destination = self.buffer.locate(into, Access::ReadWrite)? as *mut u8;
                let source = peer.buffer.saturating_add(offset);
                // SAFETY: the registration covers the destination, and the read either completes
                // below or its worker is destroyed.
                let request = unsafe {
                    key.get(
                        destination,
                        into.len as usize,
                        source,
                        Some(&self.registration),
                    )
                }?;
                in_flight.push_back((index, request));
            }

            let Some((index, request)) = in_flight.pop_front() else {
                self.reader = Some(reader);
                return Ok(());
            };
            wait(request, [&reader.worker, &self.server])?;
            on_read(index);
        }
    }

    /// Tests that the peer's buffer can be read.
    pub(crate) fn read_first_byte(&mut self, peer: &UcxAddress) -> Result<(), DirectError> {
        let mut byte = 0;
        let reader = self.take_reader(peer)?;
        let (key, _) = &reader.peers[peer];

        // SAFETY: the read either completes below, or its worker is destroyed before `byte`.
        let request = unsafe { key.get(&raw mut byte, 1, peer.buffer, None) }?;
        wait(request, [&reader.worker, &self.server])?;
        self.reader = Some(reader);
        Ok(())
    }

    /// Returns the reader, connected to `peer`. An error drops it, which stops its reads.
    fn take_reader(&mut self, peer: &UcxAddress) -> Result<Reader, DirectError> {
        let mut reader = match self.reader.take() {
            Some(reader) => reader,
            None => Reader {
                peers: HashMap::new(),
                worker: Worker::new(&self.context)?,
            },
        };
        reader.connect(peer)?;
        Ok(reader)
    }

    pub(crate) fn disconnect(&mut self, peer: &UcxAddress) {
        if let Some(reader) = &mut self.reader {
            reader.peers.remove(peer);
        }
    }

    /// Serves peers that are connecting. Returns the descriptors to wait for, or `None` if there is
    /// more to do.
    pub(crate) fn progress(&self) -> Option<Vec<BorrowedFd<'_>>> {
        let reader = self.reader.iter().map(|reader| &reader.worker);
        arm(reader.chain([&self.server]))
    }
}

impl Reader {
    fn connect(&mut self, peer: &UcxAddress) -> Result<(), DirectError> {
        match self.peers.entry(peer.clone()) {
            Entry::Occupied(entry) => entry.get().1.check_connected()?,
            Entry::Vacant(entry) => {
                // SAFETY: the address and the key came from a peer, over an authenticated link.
                let endpoint = unsafe { self.worker.connect(&peer.worker) }?;
                // SAFETY: as above.
                let key = unsafe { endpoint.unpack_rkey(&peer.key) }?;
                entry.insert((key, endpoint));
            }
        }
        Ok(())
    }
}

/// Progresses `workers` until `request` completes. The server is among them, because the peer may
/// be waiting for it in the same way.
fn wait(request: Request, workers: [&Worker; 2]) -> Result<(), DirectError> {
    let started = Instant::now();
    while !request.is_complete()? {
        let elapsed = started.elapsed();
        if elapsed >= READ_TIMEOUT {
            return Err(DirectError::UcxTimeout);
        }

        if elapsed < SPIN_DURATION {
            for worker in workers {
                worker.progress();
            }
        } else if let Some(fds) = arm(workers) {
            sleep_until_readable(&fds, Some(&MAX_SLEEP));
        }
    }
    Ok(())
}

/// Progresses `workers`. Returns their descriptors if all are idle and will signal the next event.
fn arm<'a>(workers: impl IntoIterator<Item = &'a Worker>) -> Option<Vec<BorrowedFd<'a>>> {
    let mut fds = Vec::new();
    let mut is_idle = true;
    for worker in workers {
        is_idle &= !worker.progress() && worker.arm() != Ok(false);
        fds.push(worker.event_fd());
    }
    is_idle.then_some(fds)
}

/// May return early.
pub(crate) fn sleep_until_readable(fds: &[BorrowedFd<'_>], timeout: Option<&Timespec>) {
    let mut fds: Vec<_> = fds
        .iter()
        .map(|fd| PollFd::new(fd, PollFlags::IN))
        .collect();
    poll(&mut fds, timeout).ok();
}
