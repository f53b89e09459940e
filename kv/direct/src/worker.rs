//! Sends and receives slices on one rank's device. Every method blocks until its copies are done.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use starling_kv_transport::{
    Access, CopyList, Device, EngineCache, Extent, Memory, MemoryHandle, Pool, Stream, UcxConfig,
    page_checksum,
};

use crate::buffer::{
    BUFFER_BYTES, PROBE_BYTES, PROBE_DESTINATION, PROBE_PATTERN, RECEIVE_OFFSET, pack, send_offset,
};
use crate::error::DirectError;
use crate::plan::{Plan, Slice};
use crate::pool::LockedBlocks;
use crate::sample::POISON;
use crate::slice::{Checksums, Destination, Location, ReadySlice, Sample};
use crate::topology::{SYSFS, move_thread_near, nearest_nic};
use crate::ucx::{UcxAddress, UcxPort};

/// Names the receiver's connections to the ranks of one sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ConnectionId(pub u64);

/// How peers reach one rank. It grants access to the rank's memory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RankOffer {
    /// The device's name, for messages.
    pub device: String,
    cache: MemoryHandle,
    buffer: MemoryHandle,
    /// Or the reason why UCX is unavailable.
    pub(crate) ucx: Result<UcxAddress, String>,
}

impl RankOffer {
    /// Returns whether processes on the rank's machine may map its memory.
    pub fn is_mappable(&self) -> bool {
        self.cache != MemoryHandle::Private
    }

    /// Returns whether peers can map only the rank's buffer, into which slices must then be packed.
    pub fn needs_packing(&self) -> bool {
        self.cache == MemoryHandle::Cuda(Vec::new())
    }

    /// Removes the handles by which the rank's memory is mapped.
    pub fn forbid_mapping(&mut self) {
        self.cache = MemoryHandle::Private;
        self.buffer = MemoryHandle::Private;
    }

    /// Returns the reason why the rank has no UCX.
    pub fn ucx_error(&self) -> Option<&str> {
        self.ucx.as_ref().err().map(String::as_str)
    }
}

/// A rank of a sender, as the receiver reaches it.
enum Source {
    Ipc {
        cache: Memory,
        buffer: Memory,
    },
    /// See [`RankOffer::needs_packing`].
    IpcBuffer(Memory),
    Ucx(UcxAddress),
    /// A read has failed. Further ones could each block the thread until their timeout.
    Failed(DirectError),
}

/// One rank's side of all transfers. It is bound to the thread that created it.
#[derive(derive_more::Debug)]
#[debug("DeviceWorker({})", device.name())]
pub struct DeviceWorker {
    ucx: Result<UcxPort, DirectError>,
    /// Keyed by connection and the sender's rank.
    sources: HashMap<(ConnectionId, usize), Source>,
    /// The ranks of the local engine that this device has mapped, starting with its own.
    replicas: HashMap<usize, Memory>,
    stream: Stream,
    /// Empty for a pool, whose blocks peers read in place.
    buffer: Memory,
    has_pattern: bool,
    device: Arc<dyn Device>,
    cache: Arc<EngineCache>,
    rank: usize,
}

impl DeviceWorker {
    /// Allocates the buffer and registers it with the nearest NIC, if `ucx` is given.
    pub(crate) fn new(
        cache: Arc<EngineCache>,
        rank: usize,
        ucx: Option<&UcxConfig>,
    ) -> Result<Self, DirectError> {
        let device = cache.ranks[rank].device.clone();
        let nic = device.pci_address().and_then(|address| {
            move_thread_near(Path::new(SYSFS), address);
            nearest_nic(Path::new(SYSFS), address, rank)
        });

        device.bind_to_thread()?;
        let is_pool = cache.pool.is_some();
        let buffer = device.allocate(if is_pool { 0 } else { BUFFER_BYTES })?;
        let exposed = if is_pool {
            &cache.ranks[rank].memory
        } else {
            &buffer
        };

        let config = ucx.ok_or(DirectError::UcxNotAllowed);
        let ucx = config.and_then(|config| UcxPort::open(config, nic.as_deref(), exposed));
        tracing::debug!(
            device = device.name(),
            nic,
            has_ucx = ucx.is_ok(),
            "started device worker"
        );

        Ok(Self {
            ucx,
            sources: HashMap::new(),
            replicas: HashMap::from([(rank, cache.ranks[rank].memory.clone())]),
            stream: device.create_stream()?,
            buffer,
            has_pattern: false,
            device,
            cache,
            rank,
        })
    }

    pub(crate) fn offer(&self) -> RankOffer {
        let ucx = self.ucx.as_ref().map_err(Clone::clone);
        RankOffer {
            device: self.device.name().to_owned(),
            cache: self.replicas[&self.rank].handle().clone(),
            buffer: self.buffer.handle().clone(),
            ucx: ucx
                .and_then(UcxPort::address)
                .map_err(|error| error.to_string()),
        }
    }

    /// Maps the memory of `rank` of a sender in another process on this machine.
    pub fn connect_ipc(
        &mut self,
        id: ConnectionId,
        rank: usize,
        offer: &RankOffer,
    ) -> Result<(), DirectError> {
        let import = |handle| self.device.import(handle, Access::ReadOnly);
        let source = if offer.needs_packing() {
            Source::IpcBuffer(import(&offer.buffer).map_err(DirectError::Import)?)
        } else {
            Source::Ipc {
                cache: import(&offer.cache).map_err(DirectError::Import)?,
                buffer: import(&offer.buffer).map_err(DirectError::Import)?,
            }
        };
        self.sources.insert((id, rank), source);
        Ok(())
    }

    /// Prepares to read from `rank` of a sender with UCX.
    pub fn connect_ucx(
        &mut self,
        id: ConnectionId,
        rank: usize,
        offer: &RankOffer,
    ) -> Result<(), DirectError> {
        let ucx = self.ucx.as_mut().map_err(|error| error.clone())?;
        let address = offer.ucx.clone().map_err(DirectError::PeerWithoutUcx)?;
        // A path between engines is tested with a pattern instead.
        if self.cache.pool.is_some() {
            ucx.read_first_byte(&address)?;
        }

        self.sources.insert((id, rank), Source::Ucx(address));
        Ok(())
    }

    /// Maps the local ranks that hold the same bytes as this one under `plan`.
    pub fn map_replicas(&mut self, plan: &Plan) -> Result<(), DirectError> {
        for index in plan.replicas_of(self.rank) {
            let rank = self.cache.ranks.get(index);
            let memory = &rank.ok_or(DirectError::LayoutMismatch)?.memory;
            if let Entry::Vacant(entry) = self.replicas.entry(index) {
                entry.insert(self.device.map_peer(memory)?);
            }
        }
        Ok(())
    }

    /// Releases the mappings and endpoints of a connection.
    pub fn disconnect(&mut self, id: ConnectionId) {
        for (_, source) in self.sources.extract_if(|(other, _), _| *other == id) {
            if let (Source::Ucx(address), Ok(ucx)) = (source, &mut self.ucx) {
                ucx.disconnect(&address);
            }
        }
    }

    /// Waits for the engine's `step`, and packs `slice` into `slot` if one is given. The slot and the
    /// blocks must stay unchanged until the receiver has fetched the slice.
    pub fn send(
        &mut self,
        plan: &Plan,
        slice: Slice,
        step: u64,
        slot: Option<usize>,
        sample: Sample,
    ) -> Result<ReadySlice, DirectError> {
        let extents = plan.source_extents(&slice)?;
        let memory = if plan.is_probe {
            self.write_pattern()?;
            &self.buffer
        } else {
            self.cache.ranks[self.rank].wait_for_step(step)?;
            &self.replicas[&self.rank]
        };

        if let Some(slot) = slot {
            let start = send_offset(slot).ok_or(DirectError::InvalidSlice)?;
            let offsets = pack(&extents, start).map(|packed| packed.offset);
            let mut copies = CopyList::default();
            copies.add(memory, &self.buffer, extents.iter().copied().zip(offsets))?;
            self.stream.copy(&copies)?;
        }

        let sampled = self
            .stream
            .read(memory, sample.locate(&extents, PROBE_PATTERN))?;
        Ok(ReadySlice {
            slice,
            location: slot.map_or(Location::Pages, Location::Slot),
            checksums: Checksums::Sampled {
                sample,
                checksum: page_checksum(&sampled),
            },
        })
    }

    fn write_pattern(&mut self) -> Result<(), DirectError> {
        if !self.has_pattern {
            let mut pattern = vec![0u8; PROBE_BYTES as usize];
            StdRng::seed_from_u64(rand::random()).fill(&mut pattern[..]);
            self.stream
                .write(&self.buffer, PROBE_PATTERN.offset, &pattern)?;
            self.has_pattern = true;
        }
        Ok(())
    }

    /// Fetches a slice into every rank that holds its bytes, and verifies it. Nothing is
    /// written after the call returns, even with an error.
    pub fn receive(
        &mut self,
        id: ConnectionId,
        plan: &Plan,
        ready: &ReadySlice,
        destination: &Destination,
    ) -> Result<(), DirectError> {
        if let Some(pool) = self.cache.pool.clone() {
            return self.receive_into_pool(&pool, id, plan, ready, destination);
        }
        let Checksums::Sampled {
            sample: selection,
            checksum,
        } = ready.checksums
        else {
            return Err(DirectError::InvalidSlice);
        };

        let slice = &ready.slice;
        let extents = destination.extents(plan, slice)?;
        let sample = selection.locate(&extents, PROBE_DESTINATION);
        let targets = if plan.is_probe {
            self.erase_probe(&extents, sample)?;
            vec![self.buffer.clone()]
        } else {
            self.prepare_targets(plan, slice, destination)?
        };
        let (source, source_extents) = self.fetch(id, plan, ready, &extents)?;

        let mut copies = CopyList::default();
        for target in &targets {
            let offsets = extents.iter().map(|extent| extent.offset);
            copies.add(&source, target, source_extents.iter().copied().zip(offsets))?;
        }
        self.stream.copy(&copies)?;

        let replica = match selection {
            Sample::Part(random) => (random >> 48) as usize % targets.len(),
            Sample::Pattern => 0,
        };
        if page_checksum(&self.stream.read(&targets[replica], sample)?) != checksum {
            return Err(DirectError::Corrupt);
        }
        Ok(())
    }

    fn receive_into_pool(
        &mut self,
        pool: &Pool,
        id: ConnectionId,
        plan: &Plan,
        ready: &ReadySlice,
        destination: &Destination,
    ) -> Result<(), DirectError> {
        let sources = plan.source_extents(&ready.slice)?;
        let mut locked = LockedBlocks::lock(pool, plan, ready, destination)?;

        match (self.sources.get(&(id, 0)), &mut self.ucx) {
            (Some(Source::Ipc { cache, .. }), _) => locked.copy_from(cache, &sources),
            (Some(Source::Ucx(address)), Ok(ucx)) => {
                let offsets = sources.iter().map(|source| source.offset);
                let reads = offsets.zip(locked.blocks.iter().copied());
                let mut verified = Ok(());
                let read = ucx.read(address, reads, |index| {
                    if verified.is_ok() {
                        verified = locked.verify(index);
                    }
                });
                read.map_err(|error| self.fail_reads(id, error))
                    .and(verified)
            }
            (Some(Source::Failed(error)), _) => Err(error.clone()),
            _ => Err(DirectError::InvalidSlice),
        }
    }

    /// Overwrites where `sample` will arrive, so that an earlier probe's bytes cannot pass for it.
    fn erase_probe(&mut self, extents: &[Extent], sample: Extent) -> Result<(), DirectError> {
        let mut pages = extents.iter().zip(pack(extents, RECEIVE_OFFSET));
        let packed = pages.find_map(|(page, packed)| {
            let start = sample.offset.checked_sub(page.offset)?;
            (start + u64::from(sample.len) <= page.len.into()).then_some(packed.offset + start)
        });

        let blank = vec![POISON; sample.len as usize];
        for offset in [sample.offset, packed.unwrap_or(RECEIVE_OFFSET)] {
            self.stream.write(&self.buffer, offset, &blank)?;
        }
        Ok(())
    }

    /// Returns the memories to which a slice is written, once they may be.
    fn prepare_targets(
        &mut self,
        plan: &Plan,
        slice: &Slice,
        destination: &Destination,
    ) -> Result<Vec<Memory>, DirectError> {
        let waited = destination.wait_until_writable(&self.cache);
        // Querying another rank's event has made its context current.
        self.device.bind_to_thread()?;
        waited?;

        let mapped = |index| self.replicas.get(index).cloned();
        let targets = plan.replicas(slice)?.iter().map(mapped);
        targets
            .collect::<Option<_>>()
            .ok_or(DirectError::InvalidSlice)
    }

    /// Returns where this device can read a slice's pages, after reading it over UCX if it is packed.
    fn fetch(
        &mut self,
        id: ConnectionId,
        plan: &Plan,
        ready: &ReadySlice,
        extents: &[Extent],
    ) -> Result<(Memory, Vec<Extent>), DirectError> {
        let rank = plan.pair(&ready.slice)?.source;
        let source = self.sources.get(&(id, rank));

        match (source, ready.location, &mut self.ucx) {
            (Some(Source::Ipc { cache, buffer }), Location::Pages, _) => {
                let memory = if plan.is_probe { buffer } else { cache };
                Ok((memory.clone(), plan.source_extents(&ready.slice)?))
            }
            (Some(Source::IpcBuffer(buffer)), Location::Slot(slot), _) => {
                let offset = send_offset(slot).ok_or(DirectError::InvalidSlice)?;
                Ok((buffer.clone(), pack(extents, offset).collect()))
            }
            (Some(Source::Ucx(address)), Location::Slot(slot), Ok(ucx)) => {
                let offset = send_offset(slot).ok_or(DirectError::InvalidSlice)?;
                let into = Extent {
                    offset: RECEIVE_OFFSET,
                    len: plan.num_bytes(&ready.slice)?,
                };
                if let Err(error) = ucx.read(address, [(offset, into)], drop) {
                    return Err(self.fail_reads(id, error));
                }
                Ok((self.buffer.clone(), pack(extents, RECEIVE_OFFSET).collect()))
            }
            (Some(Source::Failed(error)), ..) => Err(error.clone()),
            _ => Err(DirectError::InvalidSlice),
        }
    }

    fn fail_reads(&mut self, id: ConnectionId, error: DirectError) -> DirectError {
        for (_, source) in self.sources.iter_mut().filter(|(key, _)| key.0 == id) {
            *source = Source::Failed(error.clone());
        }

        // A GPU copy of UCX's outlives its worker, and must not land in a later slice.
        let synchronized = self.device.synchronize();
        synchronized.map_or_else(DirectError::from, |()| error)
    }

    /// Releases everything but the buffer.
    pub(crate) fn into_buffer(self) -> Memory {
        self.buffer
    }

    /// Does UCX's pending work. Returns the descriptors that signal more, or `None` if there is more
    /// already.
    pub(crate) fn progress(&self) -> Option<Vec<BorrowedFd<'_>>> {
        self.ucx
            .as_ref()
            .map_or(Some(Vec::new()), UcxPort::progress)
    }
}
