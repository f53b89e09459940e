//! A process: a paused tokio runtime with its own threads, sockets and metrics.

use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusRecorder};
use starling_platform::simulator::{DatagramSocket, Listener, Simulator, ThreadBody};
use tokio::io::DuplexStream;
use tokio::runtime::{Builder, Runtime};
use tokio::task::LocalSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::libc_overrides::CLOCK_SKEW_SECS;
use super::network::{Machine, Sockets};

/// Time for the kernel to send what a process wrote before it returned from `main`.
const LINGER: Duration = Duration::from_millis(50);

/// A process without input runs this often, which delays its timers and saves most of its ticks.
const TIMER_SLACK: Duration = Duration::from_millis(20);

thread_local! {
    static CURRENT: RefCell<Option<Rc<Process>>> = const { RefCell::new(None) };
}

struct Executor {
    threads: LocalSet,
    runtime: Runtime,
}

pub(crate) struct Process {
    /// `None` after the exit.
    executor: RefCell<Option<Executor>>,
    sockets: Sockets,
    unix_listeners: RefCell<Vec<PathBuf>>,
    recorder: PrometheusRecorder,
    frozen_until: Cell<Instant>,
    /// Time that has passed since the process last ran.
    missed: Cell<Duration>,
    /// While the engine threads hang, holds the wakers of those that want to run.
    hung_engines: RefCell<Option<Vec<Waker>>>,
}

impl Process {
    pub(super) fn new(machine: Rc<Machine>, main: impl Future<Output = ()> + 'static) -> Self {
        // The I/O driver serves only listeners that nothing connects to, such as ractor_cluster's.
        let runtime = Builder::new_current_thread()
            .enable_all()
            .start_paused(true)
            .build()
            .unwrap();

        let exit = CancellationToken::new();
        let threads = LocalSet::new();
        let exit_guard = exit.clone().drop_guard();
        threads.spawn_local(async move {
            main.await;
            sleep(LINGER).await;
            drop(exit_guard);
        });

        Self {
            executor: RefCell::new(Some(Executor { threads, runtime })),
            sockets: Sockets { machine, exit },
            unix_listeners: RefCell::default(),
            recorder: PrometheusBuilder::new()
                .set_buckets(&[1.0])
                .unwrap()
                .build_recorder(),
            frozen_until: Cell::new(Instant::now()),
            missed: Cell::default(),
            hung_engines: RefCell::default(),
        }
    }

    /// Returns the machine of the running process.
    pub(crate) fn current_machine() -> Option<Rc<Machine>> {
        CURRENT.with_borrow(|process| Some(process.as_ref()?.sockets.machine.clone()))
    }

    /// Makes these sockets unreachable at the exit. Their descriptors are real, and stay open if the
    /// process leaks them.
    pub(crate) fn own_unix_listeners(&self, paths: Vec<PathBuf>) {
        self.unix_listeners.replace(paths);
    }

    pub(crate) fn kill(&self) {
        self.sockets.exit.cancel();
    }

    pub(crate) fn has_exited(&self) -> bool {
        self.executor.borrow().is_none()
    }

    pub(crate) async fn freeze(&self, duration: Duration) {
        self.freeze_until(Instant::now() + duration);
        sleep(duration).await;
    }

    pub(crate) fn freeze_until(&self, time: Instant) {
        self.frozen_until.set(time);
    }

    pub(crate) async fn hang_engines(&self, duration: Duration) {
        self.hung_engines.borrow_mut().get_or_insert_default();
        sleep(duration).await;
        self.hung_engines
            .take()
            .into_iter()
            .flatten()
            .for_each(Waker::wake);
    }

    /// Returns each series, as in `name{label="value"}`, with its value.
    pub(crate) fn metrics(&self) -> Vec<(String, f64)> {
        let text = self.recorder.handle().render();
        let samples = text.lines().filter_map(|line| {
            let (series, value) = line.rsplit_once(' ')?;
            Some((series.to_owned(), value.parse().ok()?))
        });
        samples.collect()
    }

    pub(super) fn tick(self: &Rc<Self>, duration: Duration) {
        CURRENT.set(Some(self.clone()));
        CLOCK_SKEW_SECS.set(self.sockets.machine.clock_skew_secs.get());
        let _recorder = metrics::set_default_local_recorder(&self.recorder);

        if self.sockets.exit.is_cancelled() {
            self.release();
        } else if Instant::now() < self.frozen_until.get() || !self.is_due() {
            self.missed.update(|missed| missed + duration);
        } else {
            self.run_for(duration);
        }
        CLOCK_SKEW_SECS.set(0);
        CURRENT.set(None);
    }

    fn is_due(&self) -> bool {
        self.sockets.machine.has_input.take() || self.missed.get() >= TIMER_SLACK
    }

    fn run_for(&self, duration: Duration) {
        let executor = self.executor.borrow();
        let Executor { threads, runtime } = executor.as_ref().unwrap();
        threads.block_on(runtime, async {
            let missed = self.missed.take();
            if !missed.is_zero() {
                tokio::time::advance(missed).await;
            }
            sleep(duration).await;
        });
    }

    fn release(&self) {
        if let Some(Executor { threads, runtime }) = self.executor.take() {
            // Destructors may spawn tasks, which never run.
            let _context = runtime.enter();
            drop(threads);
        }

        for path in self.unix_listeners.take() {
            std::fs::remove_file(path).ok();
        }
    }
}

fn current() -> Rc<Process> {
    CURRENT
        .with_borrow(Clone::clone)
        .expect("a process is running")
}

pub(super) struct SystemCalls;

impl Simulator for SystemCalls {
    fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(current().sockets.listen(address)))
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<DuplexStream>> {
        current().sockets.connect(address)
    }

    fn bind_udp(&self, address: SocketAddr) -> io::Result<Box<dyn DatagramSocket>> {
        Ok(Box::new(current().sockets.bind_udp(address)))
    }

    fn boot_id(&self) -> String {
        current().sockets.machine.disk.boot_id()
    }

    fn check_write(&self, _: &Path) -> io::Result<()> {
        current().sockets.machine.disk.check_write()
    }

    fn on_sync(&self, database: &Path) {
        current().sockets.machine.disk.on_sync(database);
    }

    fn spawn_thread(&self, name: String, body: ThreadBody) {
        let is_engine = name.starts_with("engine-");
        let mut body = body();
        let thread = std::future::poll_fn(move |context| {
            if is_engine && let Some(wakers) = &mut *current().hung_engines.borrow_mut() {
                wakers.push(context.waker().clone());
                return Poll::Pending;
            }
            body.as_mut().poll(context)
        });

        if let Some(executor) = &*current().executor.borrow() {
            executor.threads.spawn_local(thread);
        }
    }
}
