//! Tests of registration, copies and fencing. `tests/engines/test_kv_connector.py` covers the
//! connector end to end.

mod idle;
mod write_back;

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use serde_json::{Value, json};
use starling_ids::SequenceId;
use starling_kv::hash::HashSeed;
use starling_kv::offload::{DiskOptions, DiskStore, OffloadBlockSpec};
use starling_kv::pool::BlockId;
use starling_kv_direct::{CopyKind, HostCopyThread};
use starling_kv_transport::KvMemory;
use tokio::io::AsyncBufReadExt;

use crate::blocks::block_manager::BlockManager;
use crate::blocks::block_table::BlockTable;
use crate::copy::block_copier::{
    BlockMapping, EnginePart, complete_checksum, is_intact, read_label, read_verified,
};
use crate::session::connection::{Connection, EngineProcess, Job, JobKind, SessionSocket};
use crate::session::listener::Listener;
use crate::session::messages::{NodeMessage, PROTOCOL_VERSION};
use crate::session::registration::{Registrar, Registration};
use crate::session::state_report::ModelReport;
use crate::{ConnectorSocket, Waker};

const BLOCK_SIZE: u32 = 2;
const PAGE_BYTES: usize = 16;
const NUM_BLOCKS: usize = 16;
const SEED: HashSeed = HashSeed(5);
const PROMPT: [u32; 9] = [1, 2, 3, 4, 5, 6, 7, 8, 9];

/// One layer's page on `ranks`.
fn segment(ranks: &[usize], layer: usize, table: usize) -> Value {
    let offset = layer * NUM_BLOCKS * PAGE_BYTES;
    json!({"ranks": ranks, "table": table, "offset": offset, "stride": PAGE_BYTES, "size": PAGE_BYTES})
}

/// Two layers, each sharded over two ranks.
fn sharded(table: usize) -> Vec<Value> {
    let segments = itertools::iproduct!(0..2, 0..2);
    segments
        .map(|(layer, rank)| segment(&[rank], layer, table))
        .collect()
}

fn group(sparse: &Value, segments: &[Value]) -> Value {
    json!({"sparse": sparse, "block_size": BLOCK_SIZE, "segments": segments})
}

fn description() -> Value {
    json!({
        "num_blocks": NUM_BLOCKS,
        "format": "float32",
        "ranks": [{}, {}],
        "groups": [group(&Value::Null, &sharded(0))],
    })
}

/// Adds a window of two blocks, and a state of two tables that takes two host blocks.
fn hybrid_groups() -> Value {
    json!([
        group(&Value::Null, &sharded(0)),
        group(&json!({"sliding_window": 4}), &sharded(0)),
        group(&json!("recurrent"), &[sharded(0), sharded(1)].concat()),
    ])
}

/// The full-attention blocks from the start of a sequence.
fn prefix(ids: &[u32]) -> Vec<Value> {
    let blocks = ids.iter().enumerate();
    blocks.map(|(index, id)| json!([0, index, [id]])).collect()
}

/// The blocks of [`hybrid_groups`] that are needed to resume after three blocks, in `ids`.
fn hybrid_blocks(ids: [u32; 7]) -> Vec<Value> {
    let window = [json!([1, 1, [ids[3]]]), json!([1, 2, [ids[4]]])];
    let state = [json!([2, 2, [ids[5], ids[6]]])];
    [&prefix(&ids[..3])[..], &window, &state].concat()
}

/// Returns the ranks' memory, with a different value in every page.
fn engine_memory() -> [File; 2] {
    [0, 100].map(|first_value| {
        let file = File::from(memfd_create("rank", MemfdFlags::ALLOW_SEALING).unwrap());
        let pages = (first_value..).take(2 * NUM_BLOCKS);
        let bytes: Vec<u8> = pages.flat_map(|value| [value; PAGE_BYTES]).collect();
        file.write_all_at(&bytes, 0).unwrap();
        fcntl_add_seals(&file, SealFlags::SHRINK).unwrap();
        file
    })
}

fn registrar(revision: Option<&str>) -> Registrar {
    Registrar::new(BLOCK_SIZE, 0, revision.map(str::to_owned))
}

fn register_with(
    registrar: &mut Registrar,
    key: &str,
    value: Value,
) -> Result<Registration, crate::session::rejection::Rejection> {
    let mut cache = description();
    cache[key] = value;
    let fds = engine_memory().map(Into::into);
    registrar.register(serde_json::from_value(cache).unwrap(), fds.into())
}

struct Fixture {
    manager: BlockManager,
    connection: Arc<Connection>,
    engine_socket: UnixStream,
    ranks: [File; 2],
    wakeups: Receiver<()>,
    threads: Vec<HostCopyThread>,
}

impl Fixture {
    fn new() -> Self {
        Self::with_groups(description()["groups"].take())
    }

    fn with_groups(groups: Value) -> Self {
        Self::start(groups, EngineProcess::default())
    }

    fn start(groups: Value, process: EngineProcess) -> Self {
        Self::start_with_disk(groups, process, None)
    }

    fn start_with_disk(groups: Value, process: EngineProcess, dir: Option<&Path>) -> Self {
        let ranks = engine_memory();
        let fds = ranks.iter().map(|file| file.try_clone().unwrap().into());
        let mut cache = description();
        cache["groups"] = groups;
        let cache = serde_json::from_value(cache).unwrap();
        let registration = registrar(None).register(cache, fds.collect());
        let Ok(Registration::Accepted(copier)) = registration else {
            panic!("registration failed");
        };

        let (node_socket, engine_socket) = UnixStream::pair().unwrap();
        let (wake, wakeups) = channel();
        let waker: Waker = Arc::new(move || wake.send(()).unwrap());

        let disk = dir.map(|dir| disk_tier(dir, &copier.host));
        let mut manager =
            BlockManager::start(copier.host.clone(), copier.groups.clone(), disk, &waker).unwrap();
        let spawn = |rank| HostCopyThread::spawn(copier.cache.clone(), rank, ()).unwrap();
        let threads = (0..2).map(spawn).collect();

        let socket = SessionSocket::new(node_socket).0;
        let connection = Arc::new(Connection::new(process, String::new(), *copier, socket));
        manager.connect(&connection, Instant::now());
        Self {
            manager,
            threads,
            connection,
            engine_socket,
            ranks,
            wakeups,
        }
    }

    /// Adds a sequence and returns how many of its tokens can be loaded.
    fn add_sequence(&mut self, id: u64, prompt: &[u32]) -> usize {
        let loadable = self
            .manager
            .add_sequence(SequenceId(id), SEED, prompt, None);
        loadable.num_tokens.max(loadable.num_device_tokens)
    }

    fn job(&self, kind: JobKind, sequence: u64, num_tokens: usize, blocks: &[Value]) -> Job {
        let request = json!({"job": 0, "step": 0, "sequence": sequence, "num_tokens": num_tokens, "blocks": blocks});
        let request = serde_json::from_value(request).unwrap();
        Job::new(kind, request, &self.connection).unwrap()
    }

    /// Runs a job that copies blocks to its end.
    fn copy(&mut self, job: Job) {
        self.manager.add_job(job);
        self.wakeups.recv_timeout(Duration::from_secs(30)).unwrap();
        assert!(self.manager.poll(Instant::now()).unwrap());
    }

    fn end_sequence(&mut self, id: u64) {
        self.manager.finish_saves(SequenceId(id));
        self.manager.end_sequence(SequenceId(id), Instant::now());
        self.manager.poll(Instant::now()).unwrap();

        let pool = self.manager.cache.pool();
        pool.check_invariants();
        assert_eq!(pool.counts().pinned + pool.counts().filling, 0);
    }

    /// Runs a sequence with a single job for the first `num_tokens` of [`PROMPT`].
    fn run(&mut self, kind: JobKind, num_tokens: usize, blocks: &[Value]) {
        self.add_sequence(0, &PROMPT);
        self.copy(self.job(kind, 0, num_tokens, blocks));
        self.end_sequence(0);
    }

    fn hit(&mut self, prompt: &[u32]) -> usize {
        let hit = self.add_sequence(1, prompt);
        self.end_sequence(1);
        hit
    }

    /// Returns `num_tokens` of the reply to the second job.
    fn second_reply(&self) -> u64 {
        let line = BufReader::new(&self.engine_socket).lines().nth(1);
        let reply: Value = serde_json::from_str(&line.unwrap().unwrap()).unwrap();
        reply["num_tokens"].as_u64().unwrap()
    }

    fn engine_block(&self, block: usize) -> Vec<[u8; PAGE_BYTES]> {
        let read_page = |(rank, layer): (&File, usize)| {
            let mut page = [0; PAGE_BYTES];
            let offset = (layer * NUM_BLOCKS + block) * PAGE_BYTES;
            rank.read_exact_at(&mut page, offset as u64).unwrap();
            page
        };
        itertools::iproduct!(&self.ranks, 0..2)
            .map(read_page)
            .collect()
    }
}

#[test]
fn load_restores_every_page_of_every_rank() {
    let mut fixture = Fixture::new();
    fixture.run(JobKind::Save, 6, &prefix(&[2, 0, 1]));
    fixture.run(JobKind::Load, 6, &prefix(&[4, 7, 5]));

    let stats = fixture.manager.cache.stats();
    assert_eq!((stats.host.fetched, stats.lookups), (3, 8));
    assert_eq!(fixture.second_reply(), 6);
    for (source, target) in [(2, 4), (0, 7), (1, 5)] {
        assert_eq!(fixture.engine_block(target), fixture.engine_block(source));
    }
}

#[test]
fn replicated_pages_are_stored_once_and_loaded_into_every_rank() {
    let segments = [segment(&[0, 1], 0, 0), segment(&[0, 1], 1, 0)];
    let mut fixture = Fixture::with_groups(json!([group(&Value::Null, &segments)]));
    fixture.run(JobKind::Save, 2, &prefix(&[2]));
    fixture.run(JobKind::Load, 2, &prefix(&[4]));

    assert_eq!(
        fixture.manager.memory.block_bytes,
        2 * PAGE_BYTES as u64 + 64
    );
    assert_eq!(
        fixture.engine_block(4),
        fixture.engine_block(2)[..2].repeat(2)
    );
}

#[test]
fn hybrid_load_restores_the_window_and_a_state_of_several_parts() {
    let mut fixture = Fixture::with_groups(hybrid_groups());
    fixture.run(JobKind::Save, 6, &hybrid_blocks([0, 1, 2, 3, 4, 5, 6]));
    fixture.run(JobKind::Load, 6, &hybrid_blocks([8, 9, 10, 11, 12, 13, 14]));

    for source in 0..7 {
        assert_eq!(
            fixture.engine_block(source + 8),
            fixture.engine_block(source)
        );
    }
}

#[test]
fn hybrid_prefix_is_a_hit_only_up_to_a_checkpoint() {
    let mut fixture = Fixture::with_groups(hybrid_groups());
    let mut blocks = hybrid_blocks([0, 1, 2, 3, 4, 5, 6]);
    blocks.insert(3, json!([0, 3, [7]]));
    fixture.run(JobKind::Save, 8, &blocks);

    assert_eq!(fixture.hit(&PROMPT), 6);
    assert_eq!(fixture.hit(&[1, 2, 3, 4, 0, 0, 0]), 0);
}

#[test]
fn long_output_keeps_the_checkpoints_of_the_prompt_and_of_its_end() {
    let mut fixture = Fixture::with_groups(hybrid_groups());
    let tokens: Vec<u32> = (0..41).collect();
    fixture.add_sequence(0, &tokens[..2]);

    for index in 0..20 {
        let blocks = [0, 1, 2].map(|group| json!([group, index, [0, 1]]));
        let mut job = fixture.job(JobKind::Save, 0, 2 * index + 2, &blocks);
        job.request.output_tokens = tokens[(2 * index).max(2)..2 * index + 2].to_vec();
        fixture.copy(job);
    }
    fixture.end_sequence(0);

    // The cache has 32 blocks, and the sequence has saved 80.
    assert_eq!(fixture.manager.cache.stats().host.dropped, 0);
    assert_eq!(fixture.hit(&tokens), 40);
}

#[test]
fn received_blocks_are_committed_by_their_labels() {
    let mut producer = Fixture::with_groups(hybrid_groups());
    producer.run(JobKind::Save, 6, &hybrid_blocks([0, 1, 2, 3, 4, 5, 6]));

    for (prompt, hit) in [(PROMPT, 6), ([1, 2, 3, 4, 0, 0, 0, 0, 0], 0)] {
        let mut consumer = Fixture::with_groups(hybrid_groups());
        let BlockManager { cache, memory, .. } = &mut consumer.manager;
        let block_ids = cache.allocate(7);
        for block_id in &block_ids {
            let bytes = producer.manager.memory.read_block(*block_id).unwrap();
            assert!(memory.write_block(*block_id, &bytes));
        }

        let mut table = BlockTable::new(SEED, BLOCK_SIZE as usize, &prompt);
        table.commit_received(cache, memory, 0, &block_ids);
        table.release(cache);
        assert_eq!(consumer.hit(&prompt), hit);
    }
}

#[test]
fn partial_block_matches_only_the_same_prefix() {
    let mut fixture = Fixture::new();
    fixture.run(JobKind::Save, 3, &prefix(&[0, 1]));

    assert_eq!(fixture.hit(&[1, 2, 3, 0]), 3);
    assert_eq!(fixture.hit(&[1, 2, 4, 0]), 2);
    assert_eq!(fixture.hit(&[1, 2, 3, 4, 0]), 2);
}

#[test]
fn block_with_a_changed_byte_or_another_label_is_not_intact() {
    let mut fixture = Fixture::new();
    fixture.run(JobKind::Save, 6, &prefix(&[0, 1, 2]));
    let memory = &fixture.manager.memory;
    let label = |index| read_label(memory, BlockId(index)).unwrap();
    complete_checksum(memory, BlockId(1));
    let mut bytes = memory.read_block(BlockId(1)).unwrap();

    assert!(is_intact(&bytes, label(1)));
    assert!(!is_intact(&bytes, label(2)));
    bytes[0] ^= 1;
    assert!(!is_intact(&bytes, label(1)));
}

#[test]
fn save_ends_before_its_checksum_which_the_background_then_adds() {
    let mut fixture = Fixture::new();
    let memory = fixture.manager.memory.clone();
    let region = &memory.region;
    let payload = 0..memory.block_bytes - 64;

    // Stops the checksum thread at the first block, which a later save has to overtake.
    fixture.add_sequence(0, &PROMPT);
    fixture
        .manager
        .add_job(fixture.job(JobKind::Save, 0, 2, &prefix(&[0])));
    fixture
        .wakeups
        .recv_timeout(Duration::from_secs(30))
        .unwrap();
    let guard = region.lock(Vec::new(), vec![payload]).unwrap();
    fixture.manager.poll(Instant::now()).unwrap();
    fixture.copy(fixture.job(JobKind::Save, 0, 4, &prefix(&[0, 1])));

    let label = read_label(&memory, BlockId(1)).unwrap();
    let is_hashed = || is_intact(&memory.read_block(BlockId(1)).unwrap(), label);
    assert_eq!(fixture.manager.saved_blocks(SequenceId(0), 4).count(), 2);
    assert!(!is_hashed());

    drop(guard);
    let deadline = Instant::now() + Duration::from_secs(30);
    while !is_hashed() {
        assert!(Instant::now() < deadline, "the block was never hashed");
        std::thread::yield_now();
    }
}

#[test]
fn pending_block_is_hashed_for_the_disk_unless_another_save_has_begun() {
    let fixture = Fixture::new();
    let copier = &fixture.connection.copier;
    let table = BlockTable::new(HashSeed(0), BLOCK_SIZE as usize, &PROMPT);
    let block = BlockMapping {
        label: table.block(0, 2).label,
        host_block: BlockId(0),
        engine: EnginePart {
            group: 0,
            part: 0,
            ids: vec![3],
        },
    };
    let mut buffer = vec![0; copier.host.block_bytes as usize];
    let mut is_readable = || read_verified(&copier.host, BlockId(0), block.label, &mut buffer);

    copier.seal(&block).unwrap();
    assert!(is_readable());

    copier.seal(&block).unwrap();
    let save = copier.describe(CopyKind::Save, 0, [block.clone()]);
    copier.path.run_blocking(save).unwrap();
    assert!(!is_readable());
}

fn disk_tier(dir: &Path, memory: &KvMemory) -> DiskStore {
    let options = DiskOptions {
        dir: dir.to_owned(),
        bytes: 1 << 20,
        file: None,
        observer: None,
    };
    let spec = OffloadBlockSpec {
        block_bytes: memory.block_bytes as usize,
        block_size: BLOCK_SIZE as usize,
        layout_digest: 0,
        seed: HashSeed(0),
    };
    DiskStore::open(&options, spec).unwrap()
}

#[test]
fn corrupt_block_on_its_way_to_disk_fails_the_worker() {
    let mut fixture = Fixture::new();
    fixture.run(JobKind::Save, 6, &prefix(&[0, 1, 2]));
    let memory = fixture.manager.memory.clone();
    let label = read_label(&memory, BlockId(0)).unwrap();
    complete_checksum(&memory, BlockId(0));
    let flipped = [!memory.read_block(BlockId(0)).unwrap()[0]];
    memory.region.write(0, &flipped).unwrap();

    let groups = fixture.manager.cache.groups.clone();
    let dir = tempfile::tempdir().unwrap();
    let disk = Some(disk_tier(dir.path(), &memory));
    let waker: Waker = Arc::new(|| {});
    let mut manager = BlockManager::start(memory, groups, disk, &waker).unwrap();
    let cache = &mut manager.cache;
    assert_eq!(cache.allocate(1), [BlockId(0)]);
    cache.commit(BlockId(0), label, &PROMPT[..2]).unwrap();

    let deadline = Instant::now() + Duration::from_secs(30);
    let error = loop {
        if let Err(error) = manager.poll(Instant::now()) {
            break error;
        }
        assert!(Instant::now() < deadline, "the corruption went unnoticed");
        std::thread::yield_now();
    };
    assert!(error.to_string().contains("corrupt"), "{error}");
}

#[test]
fn disk_writer_skips_a_corrupt_host_block() {
    let mut fixture = Fixture::new();
    fixture.run(JobKind::Save, 6, &prefix(&[0, 1, 2]));
    let memory = &fixture.manager.memory;
    let label = |index| read_label(memory, BlockId(index)).unwrap();
    complete_checksum(memory, BlockId(0));
    let flipped = [!memory.read_block(BlockId(0)).unwrap()[0]];
    memory.region.write(0, &flipped).unwrap();

    let groups = fixture.manager.cache.groups.clone();
    let dir = tempfile::tempdir().unwrap();
    let disk = Some(disk_tier(dir.path(), memory));
    let waker: Waker = Arc::new(|| {});
    let mut manager = BlockManager::start(memory.clone(), groups, disk, &waker).unwrap();
    let cache = &mut manager.cache;
    for (block_id, tokens) in cache.allocate(2).into_iter().zip(PROMPT.chunks(2)) {
        cache.commit(block_id, label(block_id.0), tokens).unwrap();
    }

    let store = cache.disk.as_ref().unwrap();
    let deadline = Instant::now() + Duration::from_secs(30);
    while store.stats().pending_writes > 0 {
        assert!(Instant::now() < deadline, "the write did not finish");
        std::thread::yield_now();
    }
    let buckets = 0..starling_kv::bucket_map::NUM_BUCKETS;
    let written = Vec::from_iter(buckets.flat_map(|bucket| store.list_bucket(bucket)));
    assert_eq!(written, [label(1).hash]);
}

#[test]
fn load_that_waits_for_an_earlier_disk_read_counts_as_backlog() {
    let dir = tempfile::tempdir().unwrap();
    let groups = description()["groups"].take();
    let mut fixture = Fixture::start_with_disk(groups, EngineProcess::default(), Some(dir.path()));
    fixture.run(JobKind::Save, 6, &prefix(&[0, 1, 2]));

    let cache = &mut fixture.manager.cache;
    let deadline = Instant::now() + Duration::from_secs(30);
    while cache.stats().pending_writes > 0 {
        assert!(Instant::now() < deadline, "the write did not finish");
        std::thread::yield_now();
    }
    for block_id in cache.allocate(cache.pool().available() as usize) {
        cache.release(&[block_id]);
    }
    let idle_ms = cache.stats().disk_wait_ms;

    let _earlier_read = fixture.manager.stall_disk_reads();
    assert_eq!(fixture.add_sequence(0, &PROMPT), 6);
    let load = fixture.job(JobKind::Load, 0, 6, &prefix(&[4, 5, 6]));
    fixture.manager.add_job(load);
    fixture.manager.poll(Instant::now()).unwrap();

    let stats = fixture.manager.cache.stats();
    let backlog = (stats.disk_wait_ms - idle_ms) / stats.disk.block_ms;
    assert_eq!(backlog.round(), 3.0);
}

#[test]
fn load_fails_as_a_whole_if_one_rank_does_not_copy() {
    let mut fixture = Fixture::with_groups(hybrid_groups());
    fixture.run(JobKind::Save, 6, &hybrid_blocks([0, 1, 2, 3, 4, 5, 6]));
    fixture.connection.copier.cache.host_jobs[1].close();
    fixture.run(JobKind::Load, 6, &hybrid_blocks([8, 9, 10, 11, 12, 13, 14]));

    assert_eq!(fixture.second_reply(), 0);
}

#[test]
fn stuck_device_reports_a_job_without_turns() {
    let mut fixture = Fixture::new();
    fixture.threads.pop();
    fixture.add_sequence(0, &PROMPT);
    let job = fixture.job(JobKind::Save, 0, 6, &prefix(&[0, 1, 2]));
    fixture.manager.add_job(job);

    fixture.manager.poll(Instant::now()).unwrap();
    assert_eq!(fixture.manager.count_copy_turns()[1], Some(0));
}

#[test]
fn save_is_discarded_if_the_engine_gave_up_on_it() {
    let mut fixture = Fixture::new();
    fixture.engine_socket.shutdown(Shutdown::Write).unwrap();
    fixture.run(JobKind::Save, 6, &prefix(&[0, 1, 2]));
    assert_eq!(fixture.hit(&PROMPT), 0);
}

#[test]
fn block_number_beyond_the_engine_cache_is_rejected() {
    let mut fixture = Fixture::new();
    fixture.run(JobKind::Save, 6, &prefix(&[0, 1, NUM_BLOCKS as u32]));
    assert_eq!(fixture.hit(&PROMPT), 0);
}

#[test]
fn connector_of_an_older_protocol_is_told_to_upgrade() {
    let directory = tempfile::tempdir().unwrap();
    let socket = ConnectorSocket::bind(&directory.path().join("kv.sock")).unwrap();
    let _listener = Listener::start(&socket, registrar(None), Arc::new(|| {})).unwrap();

    let mut stream = UnixStream::connect(&socket.path).unwrap();
    stream.write_all(&[PROTOCOL_VERSION - 1]).unwrap();
    let mut reply = String::new();
    stream.read_to_string(&mut reply).unwrap();
    assert!(reply.contains("install the Python package"), "{reply}");
}

#[test]
fn engine_reads_eof_only_after_the_last_job_has_ended() {
    let mut fixture = Fixture::new();
    let job = fixture.job(JobKind::Load, 1, 6, &prefix(&[0, 1, 2]));
    drop(fixture.connection);
    fixture.engine_socket.shutdown(Shutdown::Write).unwrap();
    fixture.engine_socket.set_nonblocking(true).unwrap();
    assert!(fixture.engine_socket.read(&mut [0]).is_err());
    drop(job);
    assert_eq!(fixture.engine_socket.read(&mut [0]).unwrap(), 0);
}

#[tokio::test]
async fn messages_to_an_engine_that_reads_late_neither_block_nor_get_lost() {
    let (registered, engine) = tokio::net::UnixStream::pair().unwrap();
    let stream = registered.as_fd().try_clone_to_owned().unwrap();
    let (socket, backlog) = SessionSocket::new(stream.into());

    let mut num_sent = 0;
    while backlog.len() < 100 {
        socket.send(&NodeMessage::Pending { job: num_sent });
        num_sent += 1;
    }

    let read_all = async {
        let mut lines = tokio::io::BufReader::new(engine).lines();
        for job in 0..num_sent {
            let line = lines.next_line().await.unwrap().unwrap();
            assert_eq!(serde_json::from_str::<Value>(&line).unwrap()["job"], job);
        }
    };
    tokio::select! {
        () = read_all => {}
        result = socket.write_backlog(&registered, backlog) => panic!("{result:?}"),
    }
}

#[test]
fn unidentified_weights_are_shared_only_under_a_revision() {
    for source in [
        Value::Null,
        json!({"files": {"path": "/nonexistent", "stats": {}}}),
    ] {
        let model = ModelReport {
            source: serde_json::from_value(source).unwrap(),
            ..ModelReport::default()
        };
        let rejection = registrar(None).check_weights(&model).unwrap_err();
        assert!(rejection.to_string().contains("--label revision=NAME"));
        registrar(Some("1")).check_weights(&model).unwrap();
    }
}

#[test]
fn host_cache_is_reused_only_for_the_same_layout_and_numerics() {
    let mut registrar = registrar(None);
    let mut is_accepted = |key, value| {
        let registration = register_with(&mut registrar, key, value).unwrap();
        matches!(registration, Registration::Accepted { .. })
    };
    assert!(is_accepted("num_blocks", json!(NUM_BLOCKS)));
    assert!(is_accepted("num_blocks", json!(NUM_BLOCKS / 2)));
    assert!(!is_accepted("groups", hybrid_groups()));
    assert!(!is_accepted("format", json!("bfloat16")));
}

#[test]
fn inconsistent_description_is_rejected() {
    for (key, value, reason) in [
        (
            "groups",
            json!([{"sparse": null, "block_size": 4, "segments": []}]),
            "block size",
        ),
        ("num_blocks", json!(NUM_BLOCKS + 1), "exceed"),
        ("ranks", json!([{}]), "exceed"),
        ("groups", json!([group(&Value::Null, &[])]), "0 bytes"),
        (
            "groups",
            json!([group(&json!("recurrent"), &sharded(0))]),
            "wrong kind",
        ),
    ] {
        let error = register_with(&mut registrar(None), key, value)
            .err()
            .unwrap();
        assert!(error.to_string().contains(reason), "{error}");
    }
}

#[test]
fn bind_replaces_only_a_stale_socket() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("kv.sock");
    drop(UnixListener::bind(&path).unwrap());
    let socket = ConnectorSocket::bind(&path).unwrap();
    assert!(ConnectorSocket::bind(&path).is_err());
    drop(socket);
    std::fs::write(&path, "data").unwrap();
    assert!(ConnectorSocket::bind(&path).is_err());
}
