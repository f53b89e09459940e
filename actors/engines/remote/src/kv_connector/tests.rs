//! Tests of registration, copies and fencing. `tests/engines/test_kv_connector.py` covers the
//! connector end to end.

use std::fs::File;
use std::io::Read;
use std::net::Shutdown;
use std::os::unix::fs::FileExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use serde_json::{Value, json};
use starling_engine::{IdentityOptions, SequenceId, Waker};
use starling_kv::hash::HashSeed;

use super::ConnectorSocket;
use super::block_manager::BlockManager;
use super::connection::{Connection, Job, JobKind};
use super::host_cache::{BlockTable, HostCache};
use super::messages::JobRequest;
use super::registration::{Registrar, Registration};

const BLOCK_SIZE: u32 = 2;
const PAGE_BYTES: usize = 16;
const NUM_BLOCKS: usize = 8;

/// Two ranks with two layers each.
fn description() -> Value {
    let page = |layer| json!({"offset": layer * NUM_BLOCKS * PAGE_BYTES, "size": PAGE_BYTES});
    let rank = json!({"memory": "memfd", "pages": [page(0), page(1)], "page_format": "test"});
    json!({
        "block_size": BLOCK_SIZE,
        "num_blocks": NUM_BLOCKS,
        "weights": {"hub_commit": "org/name@abc"},
        "numerics": "float32",
        "ranks": [rank, rank],
    })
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
    let identity = IdentityOptions {
        revision: revision.map(str::to_owned),
        digest_cache: None,
    };
    Registrar::new(BLOCK_SIZE, 0, identity)
}

fn register_with(
    registrar: &mut Registrar,
    key: &str,
    value: Value,
) -> Result<Registration, super::rejection::Rejection> {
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
}

impl Fixture {
    fn new() -> Self {
        let ranks = engine_memory();
        let fds = ranks.iter().map(|file| file.try_clone().unwrap().into());
        let cache = serde_json::from_value(description()).unwrap();
        let registration = registrar(None).register(cache, fds.collect());
        let Ok(Registration::Accepted { copier, .. }) = registration else {
            panic!("registration failed");
        };

        let (node_socket, engine_socket) = UnixStream::pair().unwrap();
        let (wake, wakeups) = channel();
        let waker: Waker = Arc::new(move || wake.send(()).unwrap());
        let cache = HostCache::new(copier.host.clone(), BLOCK_SIZE as usize, None).unwrap();

        Self {
            manager: BlockManager::start(cache, &waker).unwrap(),
            connection: Arc::new(Connection::new(
                String::new(),
                0,
                copier,
                node_socket.into(),
            )),
            engine_socket,
            ranks,
            wakeups,
        }
    }

    /// Adds a sequence of three full blocks and returns how many of them can be loaded.
    fn add_sequence(&mut self, id: u64) -> usize {
        let request = crate::tests::request(id, &[1, 2, 3, 4, 5, 6, 7]);
        self.manager.add_sequence(&request)
    }

    fn job(&self, kind: JobKind, sequence: u64, block_ids: [u32; 3]) -> Job {
        let request = JobRequest {
            job: sequence,
            sequence,
            first_block: 0,
            block_ids: block_ids.into(),
            output_tokens: Vec::new(),
        };
        Job::new(kind, request, &self.connection).unwrap()
    }

    /// Runs a sequence with a single job to its end.
    fn run(&mut self, kind: JobKind, id: u64, block_ids: [u32; 3]) {
        self.add_sequence(id);
        self.manager.add_job(self.job(kind, id, block_ids));
        self.manager.finish_saves(SequenceId(id));
        self.manager.end_sequence(SequenceId(id), Instant::now());
        self.wakeups.recv_timeout(Duration::from_secs(30)).unwrap();
        assert!(self.manager.poll(Instant::now()).unwrap());
        let counts = self.manager.cache.pool().counts();
        assert_eq!(counts.pinned + counts.filling, 0);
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
    fixture.run(JobKind::Save, 1, [2, 0, 1]);
    fixture.run(JobKind::Load, 2, [4, 7, 5]);
    let stats = fixture.manager.cache.stats();
    assert_eq!((stats.host.fetched, stats.lookups), (3, 6));
    for (source, target) in [(2, 4), (0, 7), (1, 5)] {
        assert_eq!(fixture.engine_block(target), fixture.engine_block(source));
    }
}

#[test]
fn partial_block_matches_only_the_same_prompt_and_is_replaced_by_output() {
    let mut fixture = Fixture::new();
    let cache = &mut fixture.manager.cache;
    let table = |tokens: &[u32]| BlockTable::new(HashSeed(1), BLOCK_SIZE as usize, tokens);
    let mut saved = table(&[1, 2, 3]);
    let block_ids = cache.allocate(2);
    cache.commit(&mut saved, &block_ids);
    for (tokens, hits) in [(&[1, 2, 3][..], 2), (&[1, 2, 4], 1), (&[1, 2, 3, 4], 1)] {
        let mut other = table(tokens);
        cache.pin_cached(&mut other, 2);
        assert_eq!(other.blocks, block_ids[..hits]);
    }
    assert_eq!(saved.append_output(&[4]), block_ids[1..]);
    assert_eq!(saved.hashes(), table(&[1, 2, 3, 4]).hashes());
}

#[test]
fn corrupt_block_is_not_loaded_and_is_evicted_with_its_descendants() {
    let mut fixture = Fixture::new();
    fixture.run(JobKind::Save, 1, [0, 1, 2]);
    let cache = &fixture.manager.cache;
    let (_, hash) = cache.pool().inventory()[1];
    let offset = cache
        .memory
        .offset(cache.pool().find_by_hash(hash).unwrap());
    cache.memory.region.write(offset, &[0xff]).unwrap();
    let untouched = fixture.engine_block(5);
    fixture.run(JobKind::Load, 2, [4, 5, 6]);
    assert_eq!(fixture.engine_block(4), fixture.engine_block(0));
    assert_eq!(fixture.engine_block(5), untouched);
    assert_eq!(fixture.add_sequence(3), 1);
}

#[test]
fn save_is_discarded_if_the_engine_gave_up_on_it() {
    let mut fixture = Fixture::new();
    fixture.engine_socket.shutdown(Shutdown::Write).unwrap();
    fixture.run(JobKind::Save, 1, [0, 1, 2]);
    assert_eq!(fixture.add_sequence(2), 0);
}

#[test]
fn block_number_beyond_the_engine_cache_is_rejected() {
    let mut fixture = Fixture::new();
    fixture.run(JobKind::Save, 1, [0, 1, NUM_BLOCKS as u32]);
    assert_eq!(fixture.add_sequence(2), 0);
}

#[test]
fn engine_reads_eof_only_after_the_last_job_has_ended() {
    let mut fixture = Fixture::new();
    let job = fixture.job(JobKind::Load, 1, [0, 1, 2]);
    drop(fixture.connection);
    fixture.engine_socket.shutdown(Shutdown::Write).unwrap();
    fixture.engine_socket.set_nonblocking(true).unwrap();
    assert!(fixture.engine_socket.read(&mut [0]).is_err());
    drop(job);
    assert_eq!(fixture.engine_socket.read(&mut [0]).unwrap(), 0);
}

#[test]
fn unidentified_weights_are_shared_only_under_a_revision() {
    for weights in [Value::Null, json!({"path": "/nonexistent"})] {
        let rejected = register_with(&mut registrar(None), "weights", weights.clone());
        assert!(
            rejected
                .err()
                .unwrap()
                .to_string()
                .contains("--label revision=NAME")
        );
        assert!(register_with(&mut registrar(Some("1")), "weights", weights).is_ok());
    }
}

#[test]
fn host_cache_is_reused_only_for_the_same_weights_and_numerics() {
    let mut registrar = registrar(None);
    let mut is_accepted = |key, value| {
        let registration = register_with(&mut registrar, key, value).unwrap();
        matches!(registration, Registration::Accepted { .. })
    };
    assert!(is_accepted("num_blocks", json!(NUM_BLOCKS)));
    assert!(is_accepted("num_blocks", json!(NUM_BLOCKS / 2)));
    assert!(!is_accepted("numerics", json!("bfloat16")));
    assert!(!is_accepted(
        "weights",
        json!({"hub_commit": "org/name@def"})
    ));
}

#[test]
fn inconsistent_description_is_rejected() {
    for (key, value, reason) in [
        ("block_size", json!(4), "block size"),
        ("num_blocks", json!(NUM_BLOCKS + 1), "exceed"),
        ("ranks", json!([]), "0 bytes"),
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
