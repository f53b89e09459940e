//! Tests the GPU path from the Python export to the copies.
//!
//! The tests use `stub_driver.c` unless `STARLING_TEST_SYSTEM_CUDA` is set, as `make test-gpu`
//! does. Tests named `stub_*` inject faults and need the stub.
#![cfg(test)]

use std::env;
use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use starling_cuda::{CudaAllocation, CudaEngineMemory, CudaError};
use starling_kv_transport::{
    Batch, CopyDirection, EngineMemory, Fabric, FabricConfig, Grant, GrantToken, HostId, Page,
    Region, TransferError, TransportKind, page_checksum,
};

const DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/engine_memory");
/// Selects whichever driver the dynamic loader finds.
const SYSTEM_CUDA_ENV: &str = "STARLING_TEST_SYSTEM_CUDA";
const PAGE_BYTES: usize = 16 << 10;
const NUM_PAGES: usize = 128;
const SIZE: usize = NUM_PAGES * PAGE_BYTES;
/// Copy sizes at which the stub fails.
const FAILS_TO_ENQUEUE: u32 = 13;
const FAILS_TO_EXECUTE: u32 = 17;

/// Runs the body of the test `name`. Using the stub takes a child process, because the loader reads
/// `LD_LIBRARY_PATH` only at startup.
fn with_driver(name: &str, body: impl FnOnce()) {
    if env::var_os(SYSTEM_CUDA_ENV).is_some() {
        return body();
    }

    let dir = tempfile::tempdir().unwrap();
    let library = dir.path().join("libcuda.so.1");
    let compiled = Command::new("cc")
        .args(["-shared", "-fPIC", &format!("{DIR}/stub_driver.c"), "-o"])
        .arg(&library)
        .status();
    assert!(compiled.unwrap().success());
    std::os::unix::fs::symlink(&library, dir.path().join("libcuda.so")).unwrap();

    let inherited = env::var_os("LD_LIBRARY_PATH").unwrap_or_default();
    let search_path = std::iter::once(dir.path().to_owned()).chain(env::split_paths(&inherited));
    let output = Command::new(env::current_exe().unwrap())
        .args(["--exact", name])
        .env(SYSTEM_CUDA_ENV, "1")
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

    fn open(&self, host: &Region) -> CudaEngineMemory {
        CudaEngineMemory::open(&self.allocation, host).unwrap()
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
    let [producer, consumer] = [1, 2].map(|id| {
        let mut config = FabricConfig::new(HostId(id), GrantToken([0; 16]));
        config.transports = vec![TransportKind::Ucx];
        config.ucx.library = env::var_os("STARLING_UCX_LIB").map(Into::into);
        Fabric::start(config).unwrap()
    });
    producer
        .ucx_version()
        .expect("this test needs UCX; see docs/testing.md");

    let region = producer.register(source).unwrap();
    let token = GrantToken([1; 16]);
    let timeout = Duration::from_secs(60);
    let grant = Grant {
        token,
        region,
        ranges: std::iter::once(0..SIZE as u64).collect(),
        expires: Instant::now() + timeout,
    };
    producer.grants().issue(grant).unwrap();

    let descriptor = producer.describe(region, 0).unwrap();
    let session = consumer.connect(&descriptor, TransportKind::Ucx).unwrap();
    let checksum = source.checksum(0, SIZE as u64).unwrap();
    let pages = vec![page(0, 0, SIZE as u32)];
    let batch = Batch::new(destination, region, pages, token)
        .with_checksums(vec![checksum])
        .with_timeout(timeout);

    session.submit(batch).wait().unwrap();
}

#[test]
fn pages_move_between_gpus_over_ucx() {
    with_driver("pages_move_between_gpus_over_ucx", || {
        let contents = pattern();
        let prefill = Engine::start(0, &contents);
        let decode = Engine::start(1, &vec![0; SIZE]);
        let prefill_pool = host_pool();
        let decode_pool = host_pool();
        let gather = strided_pages(37);
        let scatter = strided_pages(5);

        prefill
            .open(&prefill_pool)
            .copy(CopyDirection::ToHost, &gather)
            .unwrap();
        pull_over_ucx(&prefill_pool, &decode_pool);
        decode
            .open(&decode_pool)
            .copy(CopyDirection::ToEngine, &scatter)
            .unwrap();

        let received = decode.into_contents();
        for (from, to) in gather.iter().zip(&scatter) {
            let expected = &contents[from.remote as usize..][..PAGE_BYTES];
            assert!(
                received[to.remote as usize..].starts_with(expected),
                "{to:?}"
            );
        }
    });
}

#[test]
fn ranks_share_the_host_pool_and_handles() {
    with_driver("ranks_share_the_host_pool_and_handles", || {
        let contents = pattern();
        let ranks = [0, 1].map(|rank| Engine::start(rank, &contents));
        let host = host_pool();
        // The second round fails if the first left anything registered.
        for round in 0..2 {
            let first = ranks[0].open(&host);
            let memories = ranks.each_ref().map(|rank| rank.open(&host));
            drop(first);
            for (rank, memory) in memories.into_iter().enumerate() {
                // Unaligned, adjacent pages, copied on a thread without a current context.
                let start = 1 + 2 * round + rank;
                let pages = [page(3, start, 7), page(10, start + 7, 1000)];
                let copy = std::thread::spawn(move || memory.copy(CopyDirection::ToHost, &pages));
                copy.join().unwrap().unwrap();
                assert_eq!(
                    host.checksum(3, 1007),
                    Some(page_checksum(&contents[start..][..1007]))
                );
            }
        }
    });
}

#[test]
fn invalid_allocations_are_rejected() {
    with_driver("invalid_allocations_are_rejected", || {
        let engine = Engine::start(0, &pattern());
        let host = host_pool();
        let open_with = |edit: fn(&mut CudaAllocation)| {
            let mut allocation = engine.allocation.clone();
            edit(&mut allocation);
            CudaEngineMemory::open(&allocation, &host).unwrap_err()
        };
        let error = open_with(|allocation| allocation.device_uuid = "0".repeat(32));
        assert!(matches!(error, CudaError::DeviceNotFound(_)), "{error}");
        for error in [
            open_with(|allocation| allocation.ipc_handle.truncate(10)),
            open_with(|allocation| allocation.size = 1 << 40),
            open_with(|allocation| allocation.offset = u64::MAX),
        ] {
            assert!(matches!(error, CudaError::InvalidAllocation(_)), "{error}");
        }
        let copied = engine
            .open(&host)
            .copy(CopyDirection::ToEngine, &[page(0, SIZE - 1, 2)]);
        assert_eq!(copied, Err(TransferError::OutOfBounds { page: 0 }));
    });
}

#[test]
fn unshareable_memory_names_the_remedy() {
    with_driver("unshareable_memory_names_the_remedy", || {
        let output = Engine::command(0)
            .arg("--async-allocator")
            .output()
            .unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(stderr.contains("without --enable-sleep-mode"), "{stderr}");
    });
}

#[test]
fn stub_failure_leaves_no_copy_pending() {
    with_driver("stub_failure_leaves_no_copy_pending", || {
        let engine = Engine::start(0, &pattern());
        let host = host_pool();
        let memory = engine.open(&host);
        for len in [FAILS_TO_ENQUEUE, FAILS_TO_EXECUTE] {
            let copied = memory.copy(
                CopyDirection::ToHost,
                &[page(0, 0, 64), page(128, 128, len)],
            );
            assert!(
                matches!(copied, Err(TransferError::Gpu { .. })),
                "{copied:?}"
            );
            host.write(0, &[0; 64]).unwrap();
            // Synchronizes the stream, which runs any copy that was left on it.
            memory
                .copy(CopyDirection::ToHost, &[page(256, 0, 1)])
                .unwrap();
            assert_eq!(host.checksum(0, 64), Some(page_checksum(&[0; 64])));
        }
    });
}
