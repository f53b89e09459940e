//! Tracks each sequence's blocks in the host cache and runs the engine's save and load jobs.
//!
//! A sequence runs one copy at a time, so its block table only changes between copies. Saves, loads
//! and disk reads have a thread each: a load is on the path to the first token and must not wait
//! behind the others.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::time::{Duration, Instant};

use itertools::izip;
use starling_engine::backend::BlockId;
use starling_engine::{EngineError, SequenceId, SequenceRequest, Waker};
use starling_kv::offload::OffloadStore;

use super::block_copier::BlockMapping;
use super::connection::{Job, JobKind};
use super::copy_thread::CopyThread;
use super::host_cache::{BlockTable, HostCache};

/// Shorter than the connector's timeout, so that a slow disk does not end the session.
const DISK_READ_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the blocks of an ended sequence wait for the engine's final save.
const FINAL_SAVE_TIMEOUT: Duration = Duration::from_secs(5);

struct SequenceBlocks {
    table: BlockTable,
    jobs: VecDeque<Job>,
    is_copying: bool,
    /// Cleared when the engine finishes the sequence or disconnects, or a save is incomplete.
    expects_saves: bool,
    /// When the worker stopped serving the sequence.
    ended_at: Option<Instant>,
}

impl SequenceBlocks {
    /// Pairs `host_blocks`, which start at position `first`, with the job's engine blocks.
    fn map_blocks(&self, job: &Job, first: usize, host_blocks: &[BlockId]) -> Vec<BlockMapping> {
        let hashes = self.table.hashes().iter().skip(first);
        let engine_blocks = job.request.block_ids.iter().skip(first - job.range().start);
        izip!(hashes, host_blocks, engine_blocks)
            .map(|(&hash, &host_block, &engine_block)| BlockMapping {
                hash,
                host_block,
                engine_block,
            })
            .collect()
    }
}

enum CopyResult {
    Saved {
        block_ids: Vec<BlockId>,
        is_valid: bool,
    },
    /// The first `num_read` of `block_ids` were read from disk for `load`.
    ReadFromDisk {
        block_ids: Vec<BlockId>,
        num_read: usize,
        load: Job,
    },
    Loaded {
        num_blocks: usize,
        elapsed: Duration,
        /// Position of a block that failed verification.
        corrupt_block: Option<usize>,
    },
}

pub(super) struct BlockManager {
    pub(super) cache: HostCache,
    sequences: HashMap<SequenceId, SequenceBlocks>,
    saves: CopyThread<(SequenceId, CopyResult)>,
    loads: CopyThread<(SequenceId, CopyResult)>,
    disk_reads: CopyThread<(SequenceId, CopyResult)>,
}

impl BlockManager {
    pub(super) fn start(cache: HostCache, waker: &Waker) -> io::Result<Self> {
        Ok(Self {
            cache,
            sequences: HashMap::new(),
            saves: CopyThread::start("kv-save", waker.clone())?,
            loads: CopyThread::start("kv-load", waker.clone())?,
            disk_reads: CopyThread::start("kv-onboard", waker.clone())?,
        })
    }

    /// Pins the request's cached prefix. Returns how many leading blocks the engine can load.
    pub(super) fn add_sequence(&mut self, request: &SequenceRequest) -> usize {
        let block_size = self.cache.pool().block_size();
        let mut table = BlockTable::new(request.hash_seed, block_size, &request.prompt);
        // The last token is always computed, to produce logits.
        let max_blocks = request.prompt.len().saturating_sub(1).div_ceil(block_size);
        self.cache.pin_cached(&mut table, max_blocks);
        self.cache.num_lookups += max_blocks as u64;
        let num_cached = table.blocks.len();
        let disk_plan = self.cache.disk.as_ref().and_then(|disk| {
            disk.record_access(table.hashes());
            disk.plan_fetch(&table.hashes()[num_cached..max_blocks])
        });
        let sequence = SequenceBlocks {
            table,
            jobs: VecDeque::new(),
            is_copying: false,
            expects_saves: true,
            ended_at: None,
        };
        self.sequences.insert(request.id, sequence);
        num_cached + disk_plan.map_or(0, |plan| plan.blocks)
    }

    /// Releases the sequence's blocks once its remaining saves are done.
    pub(super) fn end_sequence(&mut self, id: SequenceId, now: Instant) {
        if let Some(sequence) = self.sequences.get_mut(&id) {
            sequence.ended_at = Some(now);
        }
    }

    /// Records that the engine sends no further saves for the sequence.
    pub(super) fn finish_saves(&mut self, id: SequenceId) {
        if let Some(sequence) = self.sequences.get_mut(&id) {
            sequence.expects_saves = false;
        }
    }

    pub(super) fn cancel_all_jobs(&mut self) {
        for sequence in self.sequences.values_mut() {
            sequence.expects_saves = false;
            sequence.jobs.clear();
        }
    }

    /// Returns the host blocks that hold a prefix of the sequence.
    pub(super) fn saved_blocks(&self, id: SequenceId, include_partial: bool) -> &[BlockId] {
        match self.sequences.get(&id) {
            Some(sequence) if include_partial => &sequence.table.blocks,
            Some(sequence) => sequence.table.full_blocks(),
            None => &[],
        }
    }

    /// Returns whether [`Self::saved_blocks`] may still grow.
    pub(super) fn is_saving(&self, id: SequenceId) -> bool {
        let sequence = self.sequences.get(&id);
        sequence.is_some_and(|sequence| sequence.expects_saves || sequence.is_copying)
    }

    pub(super) fn add_job(&mut self, job: Job) {
        let id = SequenceId(job.request.sequence);
        if let Some(mut sequence) = self.sequences.remove(&id) {
            sequence.jobs.push_back(job);
            self.start_next_job(id, &mut sequence);
            self.sequences.insert(id, sequence);
        }
    }

    /// Applies finished copies and releases ended sequences. Returns whether a copy finished.
    pub(super) fn poll(&mut self, now: Instant) -> Result<bool, EngineError> {
        let threads = [&self.saves, &self.loads, &self.disk_reads];
        let disk = self.cache.disk.as_ref();
        if threads.into_iter().any(CopyThread::has_panicked)
            || disk.is_some_and(OffloadStore::has_failed)
        {
            return Err(EngineError::Step("a KV copy thread panicked".to_owned()));
        }

        let results = Vec::from_iter(threads.into_iter().flat_map(CopyThread::take_results));
        let has_results = !results.is_empty();
        for (id, result) in results {
            if let Some(mut sequence) = self.sequences.remove(&id) {
                self.finish_copy(id, &mut sequence, result);
                self.start_next_job(id, &mut sequence);
                self.sequences.insert(id, sequence);
            }
        }

        let is_done = |_: &SequenceId, sequence: &mut SequenceBlocks| {
            let has_all_saves = |end| !sequence.expects_saves || now >= end + FINAL_SAVE_TIMEOUT;
            !sequence.is_copying && sequence.ended_at.is_some_and(has_all_saves)
        };
        for (_, sequence) in self.sequences.extract_if(is_done) {
            self.cache.release(&sequence.table.blocks);
        }

        Ok(has_results)
    }

    fn start_next_job(&mut self, id: SequenceId, sequence: &mut SequenceBlocks) {
        while !sequence.is_copying
            && let Some(job) = sequence.jobs.pop_front()
        {
            let padded_block = sequence.table.append_output(&job.request.output_tokens);
            self.cache.release(&padded_block);
            let end = job.range().end;
            if end > sequence.table.hashes().len() {
                tracing::warn!("the KV connector requested blocks beyond the end of a sequence");
                continue;
            }
            self.cache.pin_cached(&mut sequence.table, end);
            let is_cached = sequence.table.blocks.len() >= end;
            match job.kind {
                JobKind::Save if is_cached => {}
                JobKind::Save => self.start_save(id, sequence, job),
                JobKind::Load if is_cached => self.start_load(id, sequence, job),
                JobKind::Load => self.start_disk_read(id, sequence, job),
            }
        }
    }

    fn start_save(&mut self, id: SequenceId, sequence: &mut SequenceBlocks, job: Job) {
        let first = sequence.table.blocks.len();
        // An earlier save was incomplete, and blocks cannot be cached without their prefix.
        if first < job.range().start {
            return;
        }

        let num_missing = job.range().end - first;
        let block_ids = self.cache.allocate(num_missing);
        sequence.expects_saves &= block_ids.len() == num_missing;
        sequence.is_copying = true;

        let blocks = sequence.map_blocks(&job, first, &block_ids);
        self.saves.submit(move || {
            let copied = job.connection.copier.save(&blocks);
            if let Err(error) = &copied {
                tracing::warn!(%error, "failed to copy KV blocks from the engine");
            }
            let is_valid = copied.is_ok() && job.connection.is_open();
            drop(job);

            let result = CopyResult::Saved {
                block_ids,
                is_valid,
            };
            (id, result)
        });
    }

    /// Reads the blocks of `load` that are not in the host cache.
    fn start_disk_read(&mut self, id: SequenceId, sequence: &mut SequenceBlocks, load: Job) {
        let hashes = &sequence.table.hashes()[sequence.table.blocks.len()..load.range().end];
        let reader = self.cache.disk.as_ref().map(OffloadStore::reader);
        let Some(mut stream) = reader.and_then(|reader| reader.read(hashes, DISK_READ_TIMEOUT))
        else {
            return self.start_load(id, sequence, load);
        };

        let block_ids = self.cache.allocate(stream.num_blocks());
        sequence.is_copying = true;

        self.disk_reads.submit(move || {
            let host = &load.connection.copier.host;
            let read_block = |block_id: &BlockId| {
                let (_, block) = stream.next_block()?;
                host.region.write(host.offset(*block_id), &block.bytes)
            };
            let num_read = block_ids.iter().map_while(read_block).count();

            let result = CopyResult::ReadFromDisk {
                block_ids,
                num_read,
                load,
            };
            (id, result)
        });
    }

    /// Loads as many of the job's blocks as the host cache has.
    fn start_load(&mut self, id: SequenceId, sequence: &mut SequenceBlocks, mut job: Job) {
        let first = job.range().start;
        let host_blocks = sequence.table.blocks.get(first..).unwrap_or_default();
        let blocks = sequence.map_blocks(&job, first, host_blocks);
        sequence.is_copying = true;
        self.loads.submit(move || {
            let started_at = Instant::now();
            let mut corrupt_block = None;
            match job.connection.copier.load(&blocks) {
                Ok(num_intact) => {
                    job.num_loaded = num_intact;
                    corrupt_block = (num_intact < blocks.len()).then_some(first + num_intact);
                }
                Err(error) => tracing::warn!(%error, "failed to copy KV blocks to the engine"),
            }
            let result = CopyResult::Loaded {
                num_blocks: job.num_loaded,
                elapsed: started_at.elapsed(),
                corrupt_block,
            };
            drop(job);
            (id, result)
        });
    }

    fn finish_copy(&mut self, id: SequenceId, sequence: &mut SequenceBlocks, result: CopyResult) {
        sequence.is_copying = false;

        match result {
            CopyResult::Saved {
                block_ids,
                is_valid: true,
            } => self.cache.commit(&mut sequence.table, &block_ids),
            CopyResult::Saved { block_ids, .. } => {
                self.cache.release(&block_ids);
                sequence.expects_saves = false;
            }
            CopyResult::ReadFromDisk {
                block_ids,
                num_read,
                load,
            } => {
                let (read, unused) = block_ids.split_at(num_read);
                self.cache.commit(&mut sequence.table, read);
                self.cache.release(unused);
                self.start_load(id, sequence, load);
            }
            CopyResult::Loaded {
                num_blocks,
                elapsed,
                corrupt_block,
            } => {
                self.cache.record_load(num_blocks, elapsed);
                if let Some(index) = corrupt_block {
                    tracing::warn!("a KV block failed verification; the engine recomputes it");
                    self.cache.evict_corrupt(&mut sequence.table, index);
                }
            }
        }
    }
}
