//! Sends and receives slices on one rank's device. Every method blocks until its copies are done.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use starling_kv_transport::{
    Access, BlockPosition, CopyList, Device, DeviceError, EngineBlock, EngineCache, Extent, Memory,
    MemoryHandle, Stream, UcxConfig, page_checksum,
};

use crate::buffer::{
    BUFFER_BYTES, PROBE_BYTES, PROBE_DESTINATION, PROBE_PATTERN, RECEIVE_OFFSET, pack, send_offset,
};
use crate::error::DirectError;
use crate::plan::{Plan, Slice};
use crate::sample::{POISON, select_bytes, select_page};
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
    ucx: Result<UcxAddress, String>,
}

/// The bytes of a slice that both sides hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sample {
    /// Up to 4 KiB of one page of one replica, selected by this random number.
    Part(u64),
    /// All of a probe's pattern.
    Pattern,
}

impl Sample {
    fn locate(self, extents: &[Extent], pattern: Extent) -> Extent {
        match self {
            Self::Part(random) => select_bytes(select_page(extents, random), random),
            Self::Pattern => pattern,
        }
    }
}

/// A slice that the receiver can fetch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadySlice {
    /// What to fetch.
    pub slice: Slice,
    /// Where it is packed in the sender's buffer. `None` if the receiver reads the pages.
    slot: Option<usize>,
    sample: Sample,
    checksum: u64,
}

/// The receiver's blocks.
#[derive(Debug)]
pub struct Destination {
    ids: HashMap<BlockPosition, Vec<u32>>,
    step: u64,
    /// The engine reuses its events, so waiting again could mean waiting for a later step.
    step_end: OnceLock<Result<(), DeviceError>>,
}

impl Destination {
    /// `blocks` are written only once all ranks have finished the engine's `step`.
    pub fn new(blocks: Vec<EngineBlock>, step: u64) -> Self {
        let blocks = blocks.into_iter();
        Self {
            ids: blocks.map(|block| (block.position, block.ids)).collect(),
            step,
            step_end: OnceLock::new(),
        }
    }

    fn wait_until_writable(&self, cache: &EngineCache) -> Result<(), DeviceError> {
        let mut ranks = cache.ranks.iter();
        let wait = || ranks.try_for_each(|rank| rank.wait_for_step(self.step));
        self.step_end.get_or_init(wait).clone()
    }
}

/// A rank of a sender, as the receiver reaches it.
enum Source {
    Ipc {
        cache: Memory,
        buffer: Memory,
    },
    Ucx(UcxAddress),
    /// A read has failed. Further ones could each block the thread until their timeout.
    Failed(DirectError),
}

/// One rank's side of all direct transfers. It is bound to the thread that created it.
#[derive(derive_more::Debug)]
#[debug("DeviceWorker({})", device.name())]
pub struct DeviceWorker {
    ucx: Result<UcxPort, DirectError>,
    /// Keyed by connection and the sender's rank.
    sources: HashMap<(ConnectionId, usize), Source>,
    /// The ranks of the local engine that this device has mapped, starting with its own.
    replicas: HashMap<usize, Memory>,
    stream: Stream,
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
        let buffer = device.allocate(BUFFER_BYTES)?;
        let config = ucx.ok_or(DirectError::UcxNotAllowed);
        let ucx = config.and_then(|config| UcxPort::open(config, nic.as_deref(), &buffer));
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
        let source = Source::Ipc {
            cache: import(&offer.cache).map_err(DirectError::Import)?,
            buffer: import(&offer.buffer).map_err(DirectError::Import)?,
        };
        self.sources.insert((id, rank), source);
        Ok(())
    }

    /// Prepares to read from `rank` of a sender with UCX. The first read connects.
    pub fn connect_ucx(
        &mut self,
        id: ConnectionId,
        rank: usize,
        offer: &RankOffer,
    ) -> Result<(), DirectError> {
        self.ucx.as_ref().map_err(Clone::clone)?;
        let address = offer.ucx.clone().map_err(DirectError::PeerWithoutUcx)?;
        self.sources.insert((id, rank), Source::Ucx(address));
        Ok(())
    }

    /// Maps the local ranks that hold the same bytes as this one under `plan`.
    pub fn map_replicas(&mut self, plan: &Plan) -> Result<(), DirectError> {
        for index in plan.replicas_of(self.rank) {
            let rank = self.cache.ranks.get(index);
            let handle = rank.ok_or(DirectError::LayoutMismatch)?.memory.handle();
            if let Entry::Vacant(entry) = self.replicas.entry(index) {
                entry.insert(self.device.import(handle, Access::ReadWrite)?);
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
            slot,
            sample,
            checksum: page_checksum(&sampled),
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

    /// Fetches a slice into every rank that holds its bytes, and verifies its sample. Nothing is
    /// written after the call returns, even with an error.
    pub fn receive(
        &mut self,
        id: ConnectionId,
        plan: &Plan,
        ready: &ReadySlice,
        destination: &Destination,
    ) -> Result<(), DirectError> {
        let slice = &ready.slice;
        let ids = |position| destination.ids.get(&position).map(Vec::as_slice);
        let extents = plan.target_extents(slice, ids)?;
        let sample = ready.sample.locate(&extents, PROBE_DESTINATION);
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

        let replica = match ready.sample {
            Sample::Part(random) => (random >> 48) as usize % targets.len(),
            Sample::Pattern => 0,
        };
        if page_checksum(&self.stream.read(&targets[replica], sample)?) != ready.checksum {
            return Err(DirectError::Corrupt);
        }
        Ok(())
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

        match (source, ready.slot.and_then(send_offset), &mut self.ucx) {
            (Some(Source::Ipc { cache, buffer }), None, _) => {
                let memory = if plan.is_probe { buffer } else { cache };
                Ok((memory.clone(), plan.source_extents(&ready.slice)?))
            }
            (Some(Source::Ucx(address)), Some(offset), Ok(ucx)) => {
                let into = Extent {
                    offset: RECEIVE_OFFSET,
                    len: plan.num_bytes(&ready.slice)?,
                };
                if let Err(error) = ucx.read(address, offset, into) {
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
