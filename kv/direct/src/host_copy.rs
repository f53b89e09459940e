//! Saves and loads: copies between an engine's cache and the node's host cache.
//!
//! All ranks work on a copy at once, each on its own [`HostCopyThread`]. A rank lists the pages of
//! one slice at a time, so the first bytes move at once however long the copy is. After each batch,
//! it reads a sample from the device and compares it with host memory.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use starling_kv_transport::{
    CacheLayout, CopyList, Device, DeviceError, EngineCache, HostDevice, JobPriority,
    MAX_BATCH_COPIES, Memory, Region, Segment, SlicedJob, Stream, TurnOutcome,
};
use starling_platform::thread::Thread;
use tokio::sync::watch;

use crate::buffer::SLOT_BYTES;
use crate::error::DirectError;
use crate::plan::{PagePair, Plan};
use crate::sample::{POISON, select_bytes, select_page};
use crate::topology::{SYSFS, move_thread_near};

/// How often a load draws its sample again if that has only zeros, as padding and unused pages do.
const MAX_SAMPLE_REDRAWS: usize = 8;

/// The direction and urgency of a [`HostCopy`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyKind {
    /// From the host cache to every rank that holds the bytes.
    Load,
    /// From the engine, for a request that waits.
    Save,
    /// From the engine, behind other copies.
    BackgroundSave {
        /// The save fails with [`DirectError::Late`] if a rank has not begun by then.
        start_by: Instant,
    },
}

/// A block of the host cache, and where its bytes are in the engine.
#[derive(Debug, Clone)]
pub struct HostBlock {
    /// Block number in the host cache.
    pub id: u32,
    /// Index into the shapes given to [`HostPath::new`].
    pub shape: usize,
    /// The block's number in each of the engine's block tables.
    pub engine_ids: Vec<u32>,
}

/// One save or load.
#[derive(Debug)]
pub struct HostCopy {
    /// Direction and urgency.
    pub kind: CopyKind,
    /// The engine step that must finish first.
    pub step: u64,
    /// The blocks, which both caches must keep until the copy has ended.
    pub blocks: Vec<HostBlock>,
}

/// The path between an engine's cache and the host cache.
#[derive(Debug)]
pub struct HostPath {
    cache: Arc<EngineCache>,
    region: Region,
    host: Memory,
    /// From the host cache to the engine, with one group per shape. A save runs it backwards.
    plan: Plan,
    stride: u64,
    /// Every copy keeps the path alive, so this closes only after the last.
    in_use: watch::Sender<()>,
}

impl HostPath {
    /// `region` has a block every `stride` bytes. Each begins with the concatenated segments of one
    /// of `shapes`.
    pub fn new(
        cache: Arc<EngineCache>,
        region: &Region,
        stride: u64,
        shapes: Vec<Vec<Segment>>,
    ) -> Result<Arc<Self>, DirectError> {
        let concatenate = |segments: &Vec<Segment>| {
            vec![Segment {
                ranks: vec![0],
                table: 0,
                offset: 0,
                stride,
                size: segments.iter().map(|segment| segment.size).sum(),
            }]
        };
        let host = CacheLayout {
            num_blocks: u32::try_from(region.len() as u64 / stride).unwrap_or(u32::MAX),
            groups: shapes.iter().map(concatenate).collect(),
        };
        let engine = CacheLayout {
            num_blocks: cache.layout.num_blocks,
            groups: shapes,
        };

        Ok(Arc::new(Self {
            plan: Plan::new(&host, &engine)?,
            host: HostDevice::share(region)?,
            region: region.clone(),
            cache,
            stride,
            in_use: watch::Sender::new(()),
        }))
    }

    pub(crate) fn devices(&self) -> Vec<Arc<dyn Device>> {
        let ranks = self.cache.ranks.iter();
        ranks.map(|rank| rank.device.clone()).collect()
    }

    /// Returns a channel that closes when the path is dropped.
    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.in_use.subscribe()
    }

    /// Groups pages by host block. The next block may belong to another page lock, so no copy may
    /// continue into it.
    fn by_block<'a>(&self, pages: &'a [PagePair]) -> impl Iterator<Item = &'a [PagePair]> {
        pages.chunk_by(|a, b| a.source.offset / self.stride == b.source.offset / self.stride)
    }

    /// Queues `copy` on every rank. Calls `on_end` exactly once, when no rank accesses the blocks
    /// any more. Its argument is the time that the slowest rank spent copying.
    pub fn submit(
        self: &Arc<Self>,
        copy: HostCopy,
        on_end: impl FnOnce(Result<Duration, DirectError>) + Send + Sync + 'static,
    ) {
        let priority = match copy.kind {
            CopyKind::Load | CopyKind::Save => JobPriority::Foreground,
            CopyKind::BackgroundSave { .. } => JobPriority::Background,
        };

        let shared = SharedCopy::new(self, copy, Some(Box::new(on_end)));
        for (rank, queue) in self.cache.host_jobs.iter().enumerate() {
            queue.push(Box::new(RankJob::new(&shared, rank)), priority);
        }
    }

    /// Runs `copy` on the calling thread, for a cache that has no threads yet.
    pub fn run_blocking(self: &Arc<Self>, copy: HostCopy) -> Result<(), DirectError> {
        let shared = SharedCopy::new(self, copy, None);
        for (index, rank) in self.cache.ranks.iter().enumerate() {
            let mut stream = rank.device.create_stream()?;
            let mut job = RankJob::new(&shared, index);
            rank.wait_for_step(shared.copy.step)?;
            while job.copy_slice(&mut stream) != TurnOutcome::Ended {}
        }
        shared.result()
    }

    fn load(
        &self,
        stream: &mut Stream,
        engine: &Memory,
        pages: &[PagePair],
    ) -> Result<(), DirectError> {
        let ranges = pages.iter().map(|page| page.source.range()).collect();
        let _guard = self
            .region
            .lock(ranges, Vec::new())
            .map_err(DeviceError::from)?;

        let mut copies = CopyList::default();
        for block in self.by_block(pages) {
            let pairs = block.iter().map(|page| (page.source, page.target.offset));
            copies.add(&self.host, engine, pairs)?;
        }
        stream.copy(&copies)?;

        let mut sample = draw_sample(pages);
        for _ in 0..MAX_SAMPLE_REDRAWS {
            if self.read_host(sample)?.iter().any(|byte| *byte != 0) {
                break;
            }
            sample = draw_sample(pages);
        }
        self.verify(stream, engine, sample)
    }

    fn save(
        &self,
        stream: &mut Stream,
        engine: &Memory,
        pages: &[PagePair],
    ) -> Result<(), DirectError> {
        let ranges = pages.iter().map(|page| page.source.range()).collect();
        let _guard = self
            .region
            .lock(Vec::new(), ranges)
            .map_err(DeviceError::from)?;

        let sample = draw_sample(pages);
        let poison = vec![POISON; sample.source.len as usize];
        Stream::new(HostDevice).write(&self.host, sample.source.offset, &poison)?;

        let mut copies = CopyList::default();
        for block in self.by_block(pages) {
            let pairs = block.iter().map(|page| (page.target, page.source.offset));
            copies.add(engine, &self.host, pairs)?;
        }
        stream.copy(&copies)?;
        self.verify(stream, engine, sample)
    }

    fn read_host(&self, sample: PagePair) -> Result<Vec<u8>, DeviceError> {
        Stream::new(HostDevice).read(&self.host, sample.source)
    }

    fn verify(
        &self,
        stream: &mut Stream,
        engine: &Memory,
        sample: PagePair,
    ) -> Result<(), DirectError> {
        let is_equal = stream.read(engine, sample.target)? == self.read_host(sample)?;
        is_equal.then_some(()).ok_or(DirectError::Corrupt)
    }
}

fn draw_sample(pages: &[PagePair]) -> PagePair {
    let random = rand::random();
    let page = select_page(pages, random);
    PagePair {
        source: select_bytes(page.source, random),
        target: select_bytes(page.target, random),
    }
}

type EndCallback = Box<dyn FnOnce(Result<Duration, DirectError>) + Send + Sync>;

/// What the ranks of one copy share. Reports the result when the last one lets go.
struct SharedCopy {
    path: Arc<HostPath>,
    copy: HostCopy,
    /// The first error, which ends the other ranks' jobs too.
    error: OnceLock<DirectError>,
    max_busy_nanos: AtomicU64,
    on_end: Option<EndCallback>,
}

impl SharedCopy {
    fn new(path: &Arc<HostPath>, copy: HostCopy, on_end: Option<EndCallback>) -> Arc<Self> {
        Arc::new(Self {
            path: path.clone(),
            copy,
            error: OnceLock::new(),
            max_busy_nanos: AtomicU64::new(0),
            on_end,
        })
    }

    fn result(&self) -> Result<(), DirectError> {
        self.error.get().cloned().map_or(Ok(()), Err)
    }
}

impl Drop for SharedCopy {
    fn drop(&mut self) {
        if let Some(on_end) = self.on_end.take() {
            let busy_time = Duration::from_nanos(*self.max_busy_nanos.get_mut());
            on_end(self.result().map(|()| busy_time));
        }
    }
}

/// One rank's part of a copy.
struct RankJob {
    shared: Arc<SharedCopy>,
    rank: usize,
    first_turn_at: Option<Instant>,
    /// Leading blocks that have been copied and verified.
    num_copied: usize,
    busy_time: Duration,
}

impl RankJob {
    fn new(shared: &Arc<SharedCopy>, rank: usize) -> Self {
        Self {
            shared: shared.clone(),
            rank,
            first_turn_at: None,
            num_copied: 0,
            busy_time: Duration::ZERO,
        }
    }

    fn is_complete(&self) -> bool {
        self.num_copied == self.shared.copy.blocks.len()
    }

    fn try_copy_slice(&mut self, stream: &mut Stream) -> Result<TurnOutcome, DirectError> {
        self.shared.result()?;
        let SharedCopy { path, copy, .. } = &*self.shared;
        let rank = &path.cache.ranks[self.rank];

        let first_turn_at = *self.first_turn_at.get_or_insert_with(Instant::now);
        if matches!(copy.kind, CopyKind::BackgroundSave { start_by } if first_turn_at > start_by) {
            return Err(DirectError::Late);
        }
        if self.num_copied == 0 && !rank.has_finished_step(copy.step, first_turn_at)? {
            return Ok(TurnOutcome::NotReady);
        }

        let started_at = Instant::now();
        let (num_blocks, pages) = self.next_slice().ok_or(DeviceError::OutOfBounds)?;
        for batch in pages.chunks(MAX_BATCH_COPIES) {
            match copy.kind {
                CopyKind::Load => path.load(stream, &rank.memory, batch)?,
                CopyKind::Save | CopyKind::BackgroundSave { .. } => {
                    path.save(stream, &rank.memory, batch)?
                }
            }
        }

        self.num_copied += num_blocks;
        self.busy_time += started_at.elapsed();
        Ok(if self.is_complete() {
            TurnOutcome::Ended
        } else {
            TurnOutcome::Copied
        })
    }

    /// Returns the number of blocks in the next slice, and this rank's pages of them.
    fn next_slice(&self) -> Option<(usize, Vec<PagePair>)> {
        let SharedCopy { path, copy, .. } = &*self.shared;
        let blocks = &copy.blocks[self.num_copied..];
        let mut pages = Vec::new();
        let mut num_bytes = 0;

        for (index, block) in blocks.iter().enumerate() {
            let is_selected = |replicas: &[usize]| match copy.kind {
                CopyKind::Load => replicas.contains(&self.rank),
                // Replicas take turns, so that no GPU serves all saves.
                _ => replicas[block.id as usize % replicas.len()] == self.rank,
            };
            let first = pages.len();
            path.plan.list_pages(
                block.shape,
                &[block.id],
                &block.engine_ids,
                is_selected,
                &mut pages,
            )?;

            num_bytes += pages[first..]
                .iter()
                .map(|page| page.source.len)
                .sum::<u32>();
            if first > 0 && (pages.len() > MAX_BATCH_COPIES || num_bytes > SLOT_BYTES) {
                pages.truncate(first);
                return Some((index, pages));
            }
        }
        Some((blocks.len(), pages))
    }
}

impl SlicedJob for RankJob {
    fn copy_slice(&mut self, stream: &mut Stream) -> TurnOutcome {
        self.try_copy_slice(stream).unwrap_or_else(|error| {
            self.shared.error.get_or_init(|| error);
            TurnOutcome::Ended
        })
    }
}

impl Drop for RankJob {
    fn drop(&mut self) {
        let busy_nanos = self.busy_time.as_nanos() as u64;
        self.shared
            .max_busy_nanos
            .fetch_max(busy_nanos, Ordering::Relaxed);
        if !self.is_complete() {
            self.shared.error.get_or_init(|| DirectError::Stopped);
        }
    }
}

/// Runs one rank's saves and loads until it is dropped. They have a thread of their own, because a
/// read from a frozen peer blocks the [`DeviceThread`](crate::DeviceThread).
#[derive(Debug)]
pub struct HostCopyThread {
    cache: Arc<EngineCache>,
    rank: usize,
    is_stopped: Arc<AtomicBool>,
}

impl HostCopyThread {
    /// Starts the thread for `rank` of `cache`. It drops `guard` when it exits or panics.
    pub fn spawn(
        cache: Arc<EngineCache>,
        rank: usize,
        guard: impl Send + 'static,
    ) -> std::io::Result<Self> {
        let is_stopped = Arc::<AtomicBool>::default();
        let thread = Self {
            cache: cache.clone(),
            rank,
            is_stopped: is_stopped.clone(),
        };

        let run = async move || {
            let _guard = guard;
            let device = &cache.ranks[rank].device;
            if let Some(address) = device.pci_address() {
                move_thread_near(Path::new(SYSFS), address);
            }

            let queue = &cache.host_jobs[rank];
            match device.create_stream() {
                Ok(mut stream) => queue.serve(&mut stream, &is_stopped).await,
                Err(error) => {
                    tracing::warn!(device = device.name(), %error, "KV saves and loads are off until the engine restarts");
                    queue.close();
                }
            }
        };
        Thread::spawn(format!("kv-host-{rank}"), run)?;
        Ok(thread)
    }
}

impl Drop for HostCopyThread {
    fn drop(&mut self) {
        self.cache.host_jobs[self.rank].interrupt(&self.is_stopped);
    }
}
