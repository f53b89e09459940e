//! Tests the disk store with real files and with fault injection.

use std::collections::HashMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex};
use std::time::{Duration, Instant};
use std::{fs, io};

use super::manager::ReadError;
use super::store::MAX_WRITE_QUEUE_BYTES;
use super::*;
use crate::events::KvEvent;
use crate::hash::block_hash;
use crate::pool::{BlockId, EvictedBlock};
use crate::tier::Tier;

mod host_cache;
mod reader;
mod recovery;

const BLOCK_SIZE: usize = 4;
const BLOCK_BYTES: usize = 5_000;
const SPEC: OffloadBlockSpec = OffloadBlockSpec {
    block_bytes: BLOCK_BYTES,
    block_size: BLOCK_SIZE,
    layout_digest: 7,
    seed: HashSeed(1),
};
const SLOT_BYTES: u64 = 8_192;
const TIMEOUT: Duration = Duration::from_secs(20);

fn tokens(n: u32) -> Vec<TokenId> {
    (0..BLOCK_SIZE as u32)
        .map(|offset| n * 10 + offset)
        .collect()
}

fn content(n: u32) -> Vec<u8> {
    (0..BLOCK_BYTES)
        .map(|offset| {
            (offset as u32)
                .wrapping_mul(n + 3)
                .wrapping_add(offset as u32 >> 8) as u8
        })
        .collect()
}

/// Hashes of the first `count` blocks (a *chain*) of the test prompt identified by `from`.
fn chain(from: u32, count: u32) -> Vec<BlockHash> {
    let mut hashes: Vec<BlockHash> = Vec::new();
    for n in from..from + count {
        hashes.push(block_hash(SPEC.seed, hashes.last().copied(), &tokens(n)));
    }
    hashes
}

fn block(from: u32, index: u32) -> EvictedBlock {
    let hashes = chain(from, index + 1);
    let parent = index
        .checked_sub(1)
        .map(|parent_index| hashes[parent_index as usize]);
    EvictedBlock {
        block_id: BlockId(0),
        hash: hashes[index as usize],
        parent,
        tokens: tokens(from + index).into(),
    }
}

fn options(dir: &Path, disk_blocks: u64) -> DiskOptions {
    DiskOptions {
        dir: dir.to_owned(),
        bytes: disk_blocks * SLOT_BYTES,
        file: None,
        observer: None,
    }
}

fn open(options: &DiskOptions) -> DiskStore {
    open_with_spec(options, SPEC)
}

/// A dropped store whose threads are slow to stop keeps the directory locked until they have.
fn open_with_spec(options: &DiskOptions, spec: OffloadBlockSpec) -> DiskStore {
    let mut opened = Err(DiskError::InUse(options.dir.clone()));
    wait_until("the directory is unlocked", || {
        opened = DiskStore::open(options, spec);
        !matches!(opened, Err(DiskError::InUse(_)))
    });
    opened.expect("open offload store")
}

fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < TIMEOUT, "{description}");
        std::thread::park_timeout(Duration::from_millis(1));
    }
}

/// Offloads a chain tail first, in the block pool's eviction order.
fn offload_chain(store: &DiskStore, from: u32, count: u32) {
    for index in (0..count).rev() {
        store.write_copy(block(from, index), || Some(content(from + index)));
    }
}

fn wait_idle(store: &DiskStore) {
    wait_until("pending I/O completes", || {
        store.stats().pending_writes == 0 && store.stats().pending_reads == 0
    });
    store.check_invariants();
}

/// Opens a stream whose reads have all been queued.
fn start_fetch(store: &DiskStore, chain: &[BlockHash], timeout: Duration) -> BlockReadStream {
    let stream = store.reader().read(chain, timeout);
    let mut stream = stream.expect("chain is offloaded");
    stream.read_ahead(chain.len());
    stream
}

/// Reads each block of a chain by itself, last first, which keeps their recency in order. Misses
/// are `None`.
fn fetch(store: &DiskStore, chain: &[BlockHash]) -> Vec<Option<Arc<OffloadedBlock>>> {
    let read = |hash: &BlockHash| store.reader().read(&[*hash], TIMEOUT)?.next_block();
    let mut found: Vec<_> = chain.iter().rev().map(read).collect();
    found.reverse();
    found
}

fn assert_block(found: &OffloadedBlock, from: u32, index: u32) {
    let expected = block(from, index);
    assert_eq!(
        (found.hash, found.parent, &found.tokens),
        (expected.hash, expected.parent, &expected.tokens)
    );
    assert_eq!(found.bytes.to_vec(), content(from + index), "block {index}");
}

fn assert_intact(found: &[Option<Arc<OffloadedBlock>>], from: u32) {
    for (index, found) in (0..).zip(found) {
        assert_block(found.as_ref().expect("block is read"), from, index);
    }
}

fn list_blocks(store: &DiskStore) -> Vec<BlockHash> {
    let buckets = 0..crate::bucket_map::NUM_BUCKETS;
    buckets
        .flat_map(|bucket| store.list_bucket(bucket))
        .collect()
}

#[test]
fn written_blocks_are_published_and_fetched() {
    let dir = tempfile::tempdir().expect("temp dir");
    let store = open(&options(dir.path(), 8));
    offload_chain(&store, 0, 6);
    wait_idle(&store);

    assert_eq!(store.stats().disk.blocks, 6);

    let hashes = chain(0, 6);
    assert_eq!(store.plan_fetch(&hashes).map(|plan| plan.blocks), Some(6));
    assert_intact(&fetch(&store, &hashes), 0);
    wait_idle(&store);
    assert!(store.stats().disk.bytes_per_second > Some(0.0));

    let mut published: HashMap<Tier, Vec<BlockHash>> = HashMap::new();
    for event in store.take_events() {
        match event {
            KvEvent::OffloadStored { tier, blocks, .. } => {
                published.entry(tier).or_default().extend(blocks)
            }
            KvEvent::OffloadRemoved { tier, blocks } => {
                published
                    .entry(tier)
                    .or_default()
                    .retain(|hash| !blocks.contains(hash));
            }
            other => panic!("{other:?}"),
        }
    }

    let mut stored = list_blocks(&store);
    let published = published.get_mut(&Tier::Disk).expect("tier has events");
    stored.sort_unstable();
    published.sort_unstable();
    assert_eq!(&stored, published);
}

#[test]
fn disk_tier_persists_and_respects_capacity() {
    let dir = tempfile::tempdir().expect("temp dir");
    let store = open(&options(dir.path(), 8));
    offload_chain(&store, 0, 6);
    store.close(TIMEOUT);

    let store = open(&options(dir.path(), 8));
    assert_eq!(list_blocks(&store).len(), 6, "close finishes the writes");
    assert_intact(&fetch(&store, &chain(0, 6)), 0);

    offload_chain(&store, 100, 6);
    wait_idle(&store);
    assert_eq!(
        (store.stats().disk.blocks, store.stats().disk.evicted),
        (8, 4)
    );
    assert!(
        fs::metadata(dir.path().join("blocks"))
            .expect("stat block file")
            .len()
            <= 8 * SLOT_BYTES
    );
    assert_intact(&fetch(&store, &chain(100, 6)), 100);
    drop(store);

    let store = open(&options(dir.path(), 2));
    assert_eq!(
        store.stats().disk.blocks,
        2,
        "a shrunken tier keeps the slots still in range"
    );
    assert!(
        fs::metadata(dir.path().join("blocks"))
            .expect("stat block file")
            .len()
            <= 2 * SLOT_BYTES
    );
}

#[test]
fn open_checks_lock_capacity_and_spec() {
    let dir = tempfile::tempdir().expect("temp dir");
    let settings = options(dir.path(), 4);
    let store = open(&settings);
    offload_chain(&store, 0, 2);
    wait_idle(&store);

    assert!(matches!(
        DiskStore::open(&settings, SPEC),
        Err(DiskError::InUse(_))
    ));
    drop(store);

    let small = DiskOptions {
        bytes: 100,
        ..settings.clone()
    };
    assert!(matches!(
        DiskStore::open(&small, SPEC),
        Err(DiskError::TooSmall {
            slot_bytes: 8_192,
            ..
        })
    ));

    let other = OffloadBlockSpec {
        layout_digest: 8,
        ..SPEC
    };
    let store = open_with_spec(&settings, other);
    assert_eq!(
        store.stats().disk.blocks,
        0,
        "blocks of another layout are discarded"
    );
}

#[test]
fn full_tier_admits_a_whole_chain_over_frequently_used_blocks() {
    let dir = tempfile::tempdir().expect("temp dir");
    let store = open(&options(dir.path(), 4));
    offload_chain(&store, 0, 4);
    wait_idle(&store);
    (0..5).for_each(|_| store.record_access(&chain(0, 4)));
    offload_chain(&store, 100, 4);
    wait_idle(&store);
    assert_intact(&fetch(&store, &chain(100, 4)), 100);
}

#[test]
fn torn_index_and_corrupt_blocks_are_misses() {
    let dir = tempfile::tempdir().expect("temp dir");
    let settings = options(dir.path(), 8);
    let store = open(&settings);
    offload_chain(&store, 0, 4);
    store.close(TIMEOUT);

    let index = dir.path().join("index");
    let blocks = dir.path().join("blocks");
    // Tear the last index record, which belongs to block 0.
    let bytes = fs::read(&index).expect("index file exists");
    fs::write(&index, &bytes[..bytes.len() - 10]).expect("write truncated index");

    // Flip a bit in the second slot, which stores block 2.
    let mut content = fs::read(&blocks).expect("read block file");
    content[SLOT_BYTES as usize + 300] ^= 1;
    fs::write(&blocks, &content).expect("write corrupted block file");

    let store = open(&settings);
    assert_eq!(store.stats().disk.blocks, 3);
    let found = fetch(&store, &chain(0, 4));
    let intact: Vec<bool> = found.iter().map(Option::is_some).collect();
    assert_eq!(intact, [false, true, false, true]);
    assert_eq!(
        (store.stats().disk.corrupt, store.stats().disk.read_errors),
        (1, 0)
    );
    assert_eq!(store.stats().disk.blocks, 2, "the corrupt block is removed");
    drop(store);

    // Truncate the block file in the middle of a slot. The index still lists the corrupt block.
    fs::write(&blocks, &content[..SLOT_BYTES as usize / 2]).expect("write truncated block file");
    let store = open(&settings);
    assert!(fetch(&store, &chain(0, 4)).iter().all(Option::is_none));
    assert_eq!(
        (store.stats().disk.read_errors, store.stats().disk.blocks),
        (3, 0)
    );

    offload_chain(&store, 0, 4);
    wait_idle(&store);
    assert_intact(&fetch(&store, &chain(0, 4)), 0);
}

/// An in-memory block file with fault injection.
#[derive(Debug)]
struct FaultyFile {
    pages: Mutex<Vec<u8>>,
    mode: Mutex<FaultMode>,
    changed: Condvar,
    has_hung: AtomicBool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FaultMode {
    Healthy,
    /// Reads fail.
    Unreadable,
    /// Writes fail.
    Full,
    /// Reads and writes block until the mode changes.
    Hangs,
}

impl FaultyFile {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            pages: Mutex::default(),
            mode: Mutex::new(FaultMode::Healthy),
            changed: Condvar::new(),
            has_hung: AtomicBool::new(false),
        })
    }

    fn set(&self, mode: FaultMode) {
        *self.mode.lock().expect("lock") = mode;
        self.changed.notify_all();
    }

    fn wait_while_hung(&self) -> FaultMode {
        let hangs = |mode: &mut FaultMode| {
            let hangs = *mode == FaultMode::Hangs;
            self.has_hung.fetch_or(hangs, Ordering::Relaxed);
            hangs
        };
        *self
            .changed
            .wait_while(self.mode.lock().expect("lock"), hangs)
            .expect("lock")
    }
}

impl BlockFile for FaultyFile {
    fn load_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        if self.wait_while_hung() == FaultMode::Unreadable {
            return Err(io::Error::other("unreadable"));
        }
        assert!(
            buffer.as_ptr().align_offset(DIRECT_IO_ALIGN) == 0
                && buffer.len().is_multiple_of(DIRECT_IO_ALIGN),
            "aligned"
        );
        let pages = self.pages.lock().expect("lock");
        let from = pages
            .get(offset as usize..offset as usize + buffer.len())
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        buffer.copy_from_slice(from);
        Ok(())
    }

    fn store_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        if self.wait_while_hung() == FaultMode::Full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        assert!(
            bytes.as_ptr().align_offset(DIRECT_IO_ALIGN) == 0
                && bytes.len().is_multiple_of(DIRECT_IO_ALIGN),
            "aligned"
        );
        let mut pages = self.pages.lock().expect("lock");
        let end = offset as usize + bytes.len();
        let len = pages.len().max(end);
        pages.resize(len, 0);
        pages[offset as usize..end].copy_from_slice(bytes);
        Ok(())
    }
}

fn open_faulty(dir: &Path) -> (DiskStore, Arc<FaultyFile>) {
    let file = FaultyFile::new();
    let disk = DiskOptions {
        file: Some(file.clone()),
        ..options(dir, 64)
    };
    (open(&disk), file)
}

#[test]
fn read_error_is_a_miss() {
    let dir = tempfile::tempdir().expect("temp dir");
    let (store, file) = open_faulty(dir.path());
    offload_chain(&store, 0, 3);
    wait_idle(&store);
    file.set(FaultMode::Unreadable);
    assert!(fetch(&store, &chain(0, 3)).iter().all(Option::is_none));
    wait_idle(&store);
    assert_eq!(
        (store.stats().disk.read_errors, store.stats().disk.blocks),
        (3, 0)
    );
}

#[test]
fn full_disk_drops_blocks_and_backs_off() {
    let dir = tempfile::tempdir().expect("temp dir");
    let (store, file) = open_faulty(dir.path());
    file.set(FaultMode::Full);
    offload_chain(&store, 0, 1);
    wait_until("the write failed", || store.stats().disk.write_errors == 1);
    store.write_copy(block(50, 0), || {
        panic!("writes are paused after a write error")
    });
    wait_idle(&store);
    assert_eq!(
        (store.stats().disk.blocks, store.stats().disk.dropped),
        (0, 1)
    );
    assert_eq!(store.plan_fetch(&chain(0, 1)), None);
}

#[test]
fn failed_write_drops_the_backlog() {
    let dir = tempfile::tempdir().expect("temp dir");
    let (store, file) = open_faulty(dir.path());
    file.set(FaultMode::Hangs);
    offload_chain(&store, 0, 5);

    file.set(FaultMode::Full);
    wait_idle(&store);

    let disk = store.stats().disk;
    assert_eq!((disk.write_errors, disk.dropped), (1, 4));
}

#[test]
fn hung_disk_does_not_block_callers() {
    let dir = tempfile::tempdir().expect("temp dir");
    let (store, file) = open_faulty(dir.path());
    offload_chain(&store, 0, 8);
    wait_idle(&store);
    let hashes = chain(0, 8);

    file.set(FaultMode::Hangs);
    assert!(store.plan_fetch(&hashes).is_some());
    let mut stream = start_fetch(&store, &hashes, TIMEOUT);
    wait_until("readers hang", || store.stats().pending_reads == 8);
    // Queued reads also count as pending.
    wait_until("a read is in flight", || {
        file.has_hung.load(Ordering::Relaxed)
    });
    assert!(!stream.wait_ready(Duration::from_millis(1)));

    // Dropping the stream cancels the queued reads. Only those in flight remain.
    drop(stream);
    wait_until("the queue is empty", || store.stats().pending_reads <= 4);

    // Writes beyond the queue limit are dropped.
    for from in 0..10_000 {
        offload_chain(&store, 1_000 + from, 1);
        if store.stats().disk.dropped > 0 {
            break;
        }
    }
    assert!(store.stats().disk.dropped > 0);
    assert!(store.stats().pending_writes as usize <= MAX_WRITE_QUEUE_BYTES / BLOCK_BYTES + 1);

    // The cost model stops choosing a stalled disk.
    wait_until("fetches are no longer planned", || {
        store.plan_fetch(&hashes).is_none()
    });
    wait_until("skipped blocks are counted as stalled", || {
        store.plan_fetch(&hashes).is_none() && store.stats().skipped_stalled >= 8
    });
    assert!(
        store.stats().disk_wait_ms > 1_000.0,
        "the stall is reported to routers"
    );

    file.set(FaultMode::Healthy);
    wait_until("reads resume", || store.stats().pending_reads == 0);
    wait_idle(&store);

    // The queued writes have evicted the first chain.
    offload_chain(&store, 500, 1);
    wait_idle(&store);
    assert_intact(&fetch(&store, &chain(500, 1)), 500);
    store.check_invariants();

    file.set(FaultMode::Hangs);
    let mut stream = start_fetch(&store, &chain(500, 1), TIMEOUT);
    wait_until("readers hang", || store.stats().pending_reads > 0);
    // Closing and dropping the store must return despite the hung disk.
    store.close(Duration::from_millis(50));
    assert!(stream.wait_ready(Duration::ZERO) && stream.next_block().is_none());
    file.set(FaultMode::Healthy);
}

#[test]
fn block_that_its_source_has_lost_is_dropped_and_evicts_nothing() {
    let dir = tempfile::tempdir().expect("temp dir");
    let store = open(&options(dir.path(), 1));
    offload_chain(&store, 0, 1);

    let lost = block(100, 0);
    store.write(BlockWrite {
        label: BlockLabel {
            hash: lost.hash,
            parent: None,
        },
        tokens: lost.tokens,
        source: Box::new(|_: &mut [u8]| false),
    });
    wait_idle(&store);

    assert_eq!(store.stats().disk.dropped, 1);
    assert_intact(&fetch(&store, &chain(0, 1)), 0);
}

#[test]
fn block_evicted_during_its_read_is_a_miss_but_no_error() {
    let label = |hash| BlockLabel {
        hash: BlockHash(hash),
        parent: None,
    };
    let mut manager = DiskManager::new(SPEC, 1);
    manager.simulate_write(label(1));
    let result = manager.queue_read(BlockHash(1));
    let job = manager.next_read(Duration::ZERO).expect("a read is queued");

    assert!(manager.simulate_write(label(2)));
    manager.complete_read(&job, Duration::ZERO, Err(ReadError::Corrupt));

    assert!(matches!(result.get(), Some(None)));
    assert_eq!(manager.stats(Duration::ZERO).disk.corrupt, 0);
    assert!(manager.contains(BlockHash(2)));
}

#[test]
fn index_log_is_compacted() {
    let dir = tempfile::tempdir().expect("temp dir");
    let settings = DiskOptions {
        file: Some(FaultyFile::new()),
        ..options(dir.path(), 2)
    };
    let store = open(&settings);
    for round in 0..550 {
        offload_chain(&store, round * 10, 8);
        wait_idle(&store);
    }
    store.close(TIMEOUT);
    let records = fs::metadata(dir.path().join("index"))
        .expect("index file exists")
        .len()
        / 64;
    assert!(records < 4_200, "{records} records for 2 blocks");
    assert_eq!(open(&settings).stats().disk.blocks, 2);
}
