//! Loopback tests against the real UCX library, using two contexts in one process.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use ucx_sys::{
    Context, Endpoint, Library, LoadError, MIN_VERSION, MemoryRegistration, MemoryType, Request,
    Worker,
};

const BYTES: usize = 1 << 20;

/// Shared-memory transports with peer error handling.
const OPTIONS: &[(&str, &str)] = &[("TLS", "posix,sysv,self"), ("MM_ERROR_HANDLING", "y")];

fn library() -> Arc<Library> {
    let path = std::env::var_os("STARLING_UCX_LIB").map(PathBuf::from);
    Library::load(path.as_deref(), true)
        .expect("this test needs UCX; see docs/development/testing.md")
}

/// A thread that serves registered memory until shut down.
struct Peer {
    stop: Arc<AtomicBool>,
    thread: Option<thread::JoinHandle<Vec<u8>>>,
    address: Vec<u8>,
    key: Vec<u8>,
    base: u64,
}

fn serve(
    library: &Arc<Library>,
    stop: &AtomicBool,
    ready_tx: &mpsc::Sender<(Vec<u8>, Vec<u8>, u64)>,
) -> Vec<u8> {
    let context = Context::open(library, OPTIONS).expect("create UCX context");
    let mut bytes: Vec<u8> = (0..BYTES).map(|offset| (offset % 251) as u8).collect();
    let base = bytes.as_mut_ptr();
    // SAFETY: `bytes` outlives the memory and the worker.
    let memory =
        unsafe { context.register(base, BYTES, MemoryType::Host) }.expect("register memory");

    let worker = Worker::new(&context).expect("create UCX worker");
    let sent = ready_tx.send((
        worker.address().expect("get worker address"),
        memory.pack_rkey().expect("valid remote key"),
        base as u64,
    ));
    sent.expect("send peer address");

    while !stop.load(Ordering::Acquire) {
        if !worker.progress() {
            thread::yield_now();
        }
    }

    drop(worker);
    drop(memory);
    bytes
}

impl Peer {
    fn start(library: &Arc<Library>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let (ready_tx, ready_rx) = mpsc::channel();
        let thread_stop = Arc::clone(&stop);
        let library = Arc::clone(library);
        let thread = thread::spawn(move || serve(&library, &thread_stop, &ready_tx));
        let (address, key, base) = ready_rx.recv().expect("the peer starts");
        Self {
            stop,
            thread: Some(thread),
            address,
            key,
            base,
        }
    }

    fn shutdown(mut self) -> Vec<u8> {
        self.stop.store(true, Ordering::Release);
        self.thread
            .take()
            .expect("peer thread is not yet joined")
            .join()
            .expect("peer thread panicked")
    }
}

fn connect(worker: &Worker, peer: &Peer) -> Endpoint {
    // SAFETY: the address comes from `Worker::address`.
    unsafe { worker.connect(&peer.address) }.expect("create UCX endpoint")
}

fn wait_for(worker: &Worker, request: &Request) -> Result<(), ucx_sys::UcxError> {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !request.is_complete()? {
        assert!(Instant::now() < deadline, "request timed out");
        if !worker.progress() {
            thread::yield_now();
        }
    }
    Ok(())
}

fn registered_buffer(context: &Arc<Context>) -> (Vec<u8>, MemoryRegistration) {
    let mut bytes = vec![0_u8; BYTES];
    // SAFETY: the vector is never reallocated, and the tests drop it last.
    let memory = unsafe { context.register(bytes.as_mut_ptr(), BYTES, MemoryType::Host) }
        .expect("register memory");
    (bytes, memory)
}

#[test]
fn get_reads_remote_memory() {
    let library = library();
    assert!(library.version() >= MIN_VERSION);

    let peer = Peer::start(&library);
    let context = Context::open(&library, OPTIONS).expect("create UCX context");
    let (mut bytes, memory) = registered_buffer(&context);
    let worker = Worker::new(&context).expect("create UCX worker");
    let endpoint = connect(&worker, &peer);
    // SAFETY: the key comes from `MemoryRegistration::pack_rkey`.
    let key = unsafe { endpoint.unpack_rkey(&peer.key) }.expect("valid remote key");

    // SAFETY: `bytes` outlives the worker.
    let get = unsafe { key.get(bytes.as_mut_ptr(), 5_000, peer.base + 3, Some(&memory)) }
        .expect("start get");
    assert_eq!(wait_for(&worker, &get), Ok(()));
    assert!(
        bytes[..5_000]
            .iter()
            .zip(3..)
            .all(|(byte, offset)| usize::from(*byte) == offset % 251)
    );
    assert_eq!(endpoint.check_connected(), Ok(()));
    drop((get, endpoint));
    drop(key);
    drop((worker, memory));
    assert_eq!(peer.shutdown().len(), BYTES);
}

#[test]
fn idle_worker_arms_and_endpoint_closes_with_inflight_requests() {
    let library = library();
    let peer = Peer::start(&library);
    let context = Context::open(&library, OPTIONS).expect("create UCX context");
    let (mut bytes, memory) = registered_buffer(&context);

    for _ in 0..3 {
        let worker = Worker::new(&context).expect("create UCX worker");
        while !worker.arm().expect("arm worker") {
            let _progressed = worker.progress();
        }

        let endpoint = connect(&worker, &peer);
        // SAFETY: the key comes from `MemoryRegistration::pack_rkey`.
        let key = unsafe { endpoint.unpack_rkey(&peer.key) }.expect("valid remote key");
        let requests: Vec<Request> = (0..50)
            .map(|_| {
                // SAFETY: `bytes` outlives the worker.
                unsafe { key.get(bytes.as_mut_ptr(), BYTES, peer.base, Some(&memory)) }
                    .expect("start get")
            })
            .collect();
        drop((requests, key, endpoint));
    }

    drop(memory);
    assert_eq!(peer.shutdown().len(), BYTES);
}

#[test]
fn missing_library_error_is_one_line_with_path() {
    let error = Library::load(Some(Path::new("/nowhere/libucp.so.0")), true)
        .expect_err("library path does not exist");
    let LoadError::NotFound(text) = &error else {
        panic!("{error}")
    };
    assert!(text.contains("/nowhere/"), "{text}");
    assert!(!text.contains('\n'));
}
