//! Tests the GPU path from the Python export to the copies.
//!
//! The tests use the driver emulator unless `STARLING_TEST_SYSTEM_CUDA` is set, as `make test-gpu`
//! does. Tests named `emulated_*` need the emulator.
#![cfg(test)]

use std::env;
use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::{Arc, mpsc};

use starling_cuda::{CudaDevice, CudaError};
use starling_kv_direct::{
    ConnectionId, CopyKind, Destination, DeviceThread, DirectError, HostBlock, HostCopy,
    HostCopyThread, HostPath, Plan, ReadySlice,
};
use starling_kv_transport::{
    Access, CacheLayout, CopyList, CudaAllocation, DeviceError, EngineCache, Extent, MemoryHandle,
    Pool, Rank, Region, Segment, UcxConfig, page_checksum,
};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
const DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/engine_memory");
/// Selects whichever driver the dynamic loader finds.
const SYSTEM_CUDA_ENV: &str = "STARLING_TEST_SYSTEM_CUDA";
const PAGE_BYTES: usize = 16 << 10;
const NUM_PAGES: usize = 128;
const SIZE: usize = NUM_PAGES * PAGE_BYTES;

/// Runs the body of the test `name`. Using the emulator takes a child process, because the loader
/// reads `LD_LIBRARY_PATH` only at startup.
fn with_driver(name: &str, emulator_settings: &[(&str, &str)], body: impl FnOnce()) {
    if env::var_os(SYSTEM_CUDA_ENV).is_some() {
        // A test may call this for several settings, and the child has only one of them.
        let is_set =
            |(name, value): &(&str, &str)| env::var_os(name).is_some_and(|set| set == *value);
        if emulator_settings.iter().all(is_set) {
            body();
        }
        return;
    }

    let emulator = format!("{ROOT}/target/cuda-emulator");
    let mut build = Command::new(format!("{ROOT}/scripts/build_cuda_emulator.sh"));
    assert!(build.arg(&emulator).status().unwrap().success());

    let inherited = env::var_os("LD_LIBRARY_PATH").unwrap_or_default();
    let search_path = std::iter::once(emulator.into()).chain(env::split_paths(&inherited));
    let output = Command::new(env::current_exe().unwrap())
        .args(["--exact", name])
        .env(SYSTEM_CUDA_ENV, "1")
        .envs(emulator_settings.iter().copied())
        .env("LD_LIBRARY_PATH", env::join_paths(search_path).unwrap())
        .stderr(Stdio::inherit())
        .output()
        .unwrap();

    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && stdout.contains("1 passed"),
        "{stdout}"
    );
}

/// A process that owns GPU memory. Killed on drop.
struct Engine {
    child: Child,
    stdout: BufReader<ChildStdout>,
    allocation: CudaAllocation,
}

impl Engine {
    fn command(rank: usize) -> Command {
        let mut command = Command::new("python3");
        command.args([
            format!("{DIR}/engine.py"),
            rank.to_string(),
            SIZE.to_string(),
        ]);
        command
    }

    fn start(rank: usize, contents: &[u8]) -> Self {
        let mut child = Self::command(rank)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdin.as_mut().unwrap().write_all(contents).unwrap();
        let mut stdout = BufReader::new(child.stdout.take().unwrap());
        let mut line = String::new();
        stdout.read_line(&mut line).unwrap();
        Self {
            child,
            stdout,
            allocation: serde_json::from_str(&line).unwrap(),
        }
    }

    fn open(&self) -> Rank {
        CudaDevice::open_rank(vec![self.allocation.clone()], &[]).unwrap()
    }

    fn into_contents(mut self) -> Vec<u8> {
        drop(self.child.stdin.take());
        let mut contents = Vec::new();
        self.stdout.read_to_end(&mut contents).unwrap();
        contents
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

fn pattern() -> Vec<u8> {
    (0..SIZE).map(|index| (index % 251) as u8).collect()
}

fn host_pool() -> Region {
    Region::shared("host-pool", SIZE).unwrap()
}

/// The threads that save and load for one engine.
struct HostCopier {
    cache: Arc<EngineCache>,
    host: Region,
    threads: Vec<HostCopyThread>,
}

impl HostCopier {
    /// Copies each page as a block with a shape of its own.
    fn copy(
        &self,
        kind: CopyKind,
        step: u64,
        pages_by_rank: &[Vec<Page>],
    ) -> Result<(), DirectError> {
        let mut blocks = Vec::new();
        let mut shapes = Vec::new();
        for (rank, pages) in pages_by_rank.iter().enumerate() {
            for page in pages {
                blocks.push(HostBlock {
                    id: page.local as u32,
                    shape: shapes.len(),
                    engine_ids: vec![0],
                });
                shapes.push(vec![Segment {
                    ranks: vec![rank],
                    table: 0,
                    offset: page.remote,
                    stride: 0,
                    size: page.len,
                }]);
            }
        }

        let (reply, result) = mpsc::channel();
        let path = HostPath::new(self.cache.clone(), &self.host, 1, shapes)?;
        path.submit(HostCopy { kind, step, blocks }, move |ended| {
            reply.send(ended).unwrap()
        });
        result.recv().unwrap().map(drop)
    }
}

impl Drop for HostCopier {
    fn drop(&mut self) {
        // The memory must be unmapped before its engine exits.
        self.threads.clear();
        while Arc::strong_count(&self.cache) > 1 {
            std::thread::yield_now();
        }
    }
}

fn host_copier(engines: &[Engine], host: &Region) -> HostCopier {
    let layout = CacheLayout {
        num_blocks: 1,
        groups: Vec::new(),
    };
    let ranks = engines.iter().map(Engine::open).collect();
    let cache = Arc::new(EngineCache::new(layout, 0, ranks));

    let spawn = |rank| HostCopyThread::spawn(cache.clone(), rank, ()).unwrap();
    HostCopier {
        threads: (0..engines.len()).map(spawn).collect(),
        host: host.clone(),
        cache,
    }
}

/// `len` bytes at `local` in the host cache and at `remote` in the engine.
#[derive(Debug, Clone, Copy)]
struct Page {
    local: u64,
    remote: u64,
    len: u32,
}

fn page(local: usize, remote: usize, len: u32) -> Page {
    Page {
        local: local as u64,
        remote: remote as u64,
        len,
    }
}

/// Pages that are sequential in the host cache and `stride` pages apart in the engine.
fn strided_pages(stride: usize) -> Vec<Page> {
    (0..SIZE)
        .step_by(PAGE_BYTES)
        .map(|offset| page(offset, offset * stride % SIZE, PAGE_BYTES as u32))
        .collect()
}

fn pull_over_ucx(source: &Region, destination: &Region) {
    let [(cache, sender, offer), (_, receiver, _)] = [source, destination].map(|region| {
        let pool = Pool {
            region: region.clone(),
            block_bytes: SIZE as u64,
            has_trailers: false,
        };
        let cache = Arc::new(EngineCache::from_pool(pool, 0).unwrap());
        let ucx = UcxConfig {
            library: env::var_os("STARLING_UCX_LIB").map(Into::into),
            transports: None,
        };

        let (started, offer) = mpsc::channel();
        let thread = DeviceThread::spawn(cache.clone(), 0, Some(ucx), move |offer| {
            started.send(offer).unwrap()
        });
        (cache, thread.unwrap(), offer.recv().unwrap().unwrap())
    });
    assert_eq!(offer.ucx_error(), None, "see docs/development/testing.md");

    let plan = Plan::between_pools(&cache.layout, &cache.layout).unwrap();
    let blocks = Plan::probe_blocks(1);
    let slice = plan.slices(&blocks, 0).remove(0);
    let ready = ReadySlice::from_pool(cache.pool.as_ref().unwrap(), &plan, slice).unwrap();

    let (reply, result) = mpsc::channel();
    receiver.submit(move |worker| {
        worker.connect_ucx(ConnectionId(0), 0, &offer).unwrap();
        let received = worker.receive(ConnectionId(0), &plan, &ready, &Destination::new(blocks, 0));
        reply.send(received).unwrap();
    });
    result.recv().unwrap().unwrap();

    receiver.stop();
    sender.stop();
}

/// Checks that `move_pages` takes the engine's pages of the first list to those of the second.
fn check_moved_pages(move_pages: impl FnOnce(&[Engine; 2], &[Page], &[Page])) {
    let contents = pattern();
    let engines = [
        Engine::start(0, &contents),
        Engine::start(1, &vec![0; SIZE]),
    ];
    let gather = strided_pages(37);
    let scatter = strided_pages(5);

    move_pages(&engines, &gather, &scatter);

    let [_, decode] = engines;
    let received = decode.into_contents();
    for (from, to) in gather.iter().zip(&scatter) {
        let expected = &contents[from.remote as usize..][..PAGE_BYTES];
        assert!(
            received[to.remote as usize..].starts_with(expected),
            "{to:?}"
        );
    }
}

fn check_device_to_device_copy() {
    check_moved_pages(|[prefill, decode], gather, scatter| {
        let target = decode.open();
        let handle = MemoryHandle::Cuda(vec![prefill.allocation.clone()]);
        let source = target.device.import(&handle, Access::ReadOnly).unwrap();

        let extent = |page: &Page| Extent {
            offset: page.remote,
            len: page.len,
        };
        let offsets = scatter.iter().map(|page| page.remote);
        let pages = gather.iter().map(extent).zip(offsets);
        let mut copies = CopyList::default();
        copies.add(&source, &target.memory, pages).unwrap();

        let mut stream = target.device.create_stream().unwrap();
        stream.copy(&copies).unwrap();
    });
}

#[test]
fn pages_move_from_gpu_to_gpu() {
    with_driver(
        "pages_move_from_gpu_to_gpu",
        &[],
        check_device_to_device_copy,
    );
}

#[test]
fn emulated_older_drivers_move_pages_too() {
    for version in ["12080", "12040"] {
        let settings = [("CUDA_EMULATOR_DRIVER_VERSION", version)];
        let name = "emulated_older_drivers_move_pages_too";
        with_driver(name, &settings, check_device_to_device_copy);
    }
}

#[test]
fn staged_pages_move_between_gpus_over_ucx() {
    with_driver("staged_pages_move_between_gpus_over_ucx", &[], || {
        check_moved_pages(|engines, gather, scatter| {
            let [prefill_pool, decode_pool] = [host_pool(), host_pool()];

            host_copier(&engines[..1], &prefill_pool)
                .copy(CopyKind::Save, 0, &[gather.to_vec()])
                .unwrap();
            pull_over_ucx(&prefill_pool, &decode_pool);
            host_copier(&engines[1..], &decode_pool)
                .copy(CopyKind::Load, 0, &[scatter.to_vec()])
                .unwrap();
        });
    });
}

#[test]
fn ranks_share_the_host_pool_and_handles() {
    with_driver("ranks_share_the_host_pool_and_handles", &[], || {
        let contents = pattern();
        let engines = [0, 1].map(|rank| Engine::start(rank, &contents));
        let host = host_pool();

        // The second round fails if the first left anything registered.
        for round in 0..2 {
            let first = engines[0].open();
            let _pinned = first.device.pin(&host, 0..SIZE as u64).unwrap();
            let copier = host_copier(&engines, &host);
            drop(first);

            // Unaligned, adjacent pages, copied on a thread without a current context.
            let start = 1 + round;
            let pages = [vec![page(3, start, 7)], vec![page(10, start + 7, 1000)]];
            let copy = std::thread::spawn(move || copier.copy(CopyKind::Save, 0, &pages));
            copy.join().unwrap().unwrap();

            let expected = page_checksum(&contents[start..][..1007]);
            assert_eq!(host.checksum(3, 1007), Some(expected));
        }
    });
}

#[test]
fn invalid_allocations_are_rejected() {
    with_driver("invalid_allocations_are_rejected", &[], || {
        let engines = [Engine::start(0, &pattern())];
        let open_with = |edit: fn(&mut CudaAllocation)| {
            let mut allocation = engines[0].allocation.clone();
            edit(&mut allocation);
            CudaDevice::open_rank(vec![allocation], &[]).unwrap_err()
        };

        let error = open_with(|allocation| allocation.device_uuid = "0".repeat(32));
        assert!(matches!(error, CudaError::DeviceNotFound(_)), "{error}");
        for error in [
            open_with(|allocation| allocation.ipc_handle.truncate(10)),
            open_with(|allocation| allocation.size = 1 << 40),
            open_with(|allocation| allocation.offset = u64::MAX),
        ] {
            let is_invalid = matches!(error, CudaError::Device(DeviceError::InvalidHandle(_)));
            assert!(is_invalid, "{error}");
        }

        let pages = [vec![page(0, SIZE - 1, 2)]];
        let copied = host_copier(&engines, &host_pool()).copy(CopyKind::Load, 0, &pages);
        assert_eq!(copied, Err(DirectError::Device(DeviceError::OutOfBounds)));
    });
}

#[test]
fn unshareable_memory_names_the_remedy() {
    with_driver("unshareable_memory_names_the_remedy", &[], || {
        let output = Engine::command(0)
            .arg("--async-allocator")
            .output()
            .unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(stderr.contains("without --enable-sleep-mode"), "{stderr}");
    });
}

#[test]
fn emulated_failure_leaves_no_copy_pending() {
    // Both faults strike while a rank's batch has not started.
    check_failure_leaves_no_copy_pending("cuMemcpyBatchAsync_v2:999:1:1", 2);
    check_failure_leaves_no_copy_pending("cuStreamSynchronize:999:0:1", 1);
}

fn check_failure_leaves_no_copy_pending(fault: &str, num_ranks: usize) {
    let settings = [
        ("CUDA_EMULATOR_FAULTS", fault),
        ("CUDA_EMULATOR_STREAM_LATENCY_US", "50000"),
    ];
    with_driver("emulated_failure_leaves_no_copy_pending", &settings, || {
        let engines = [0, 1].map(|rank| Engine::start(rank, &pattern()));
        let host = host_pool();
        let copier = host_copier(&engines, &host);

        let pages = [vec![page(0, 0, 64)], vec![page(128, 128, 64)]];
        let copied = copier.copy(CopyKind::Save, 0, &pages[..num_ranks]);
        assert!(
            matches!(copied, Err(DirectError::Device(DeviceError::Driver { .. }))),
            "{copied:?}"
        );
        host.write(0, &[0; 192]).unwrap();

        // Runs after any copy that was left on either stream.
        let pages = [vec![page(256, 0, 1)], vec![page(257, 0, 1)]];
        copier.copy(CopyKind::Save, 0, &pages).unwrap();
        assert_eq!(host.checksum(0, 192), Some(page_checksum(&[0; 192])));
    });
}
