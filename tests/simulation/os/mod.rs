//! The simulated operating system.
//!
//! A turmoil host is the kernel of one machine, and a [`Process`] has a runtime of its own beside
//! it. As on a real machine, a frozen process therefore keeps its connections open, and a killed
//! one says nothing more while its kernel closes them.

mod disk;
mod kv_faults;
mod libc_overrides;
mod network;
mod process;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

pub(crate) use kv_faults::{KV_PORT, SegmentFault};
pub(crate) use libc_overrides::{elapsed, enable as simulate_clock_and_entropy};
pub(crate) use network::{HTTP_PORT, Machine, Network};
pub(crate) use process::Process;

use crate::history;

const TICK: Duration = Duration::from_millis(5);
const MAX_LATENCY: Duration = Duration::from_millis(10);
/// Segments or datagrams that a socket buffers.
const SOCKET_CAPACITY: usize = 1024;

type NewMachine = Box<dyn FnOnce(&mut turmoil::Sim<'_>)>;

thread_local! {
    static PROCESSES: RefCell<Vec<Rc<Process>>> = RefCell::default();
    /// turmoil cannot add a host from within a process's runtime, so these wait for the tick's end.
    static NEW_MACHINES: RefCell<Vec<NewMachine>> = RefCell::default();
}

/// Gives the calling thread simulated time, randomness, sockets and threads.
pub(crate) fn boot(seed: u64) -> turmoil::Sim<'static> {
    simulate_clock_and_entropy(seed);
    starling_platform::simulator::install(&process::SystemCalls);

    turmoil::Builder::new()
        .rng_seed(seed)
        .tick_duration(TICK)
        .max_message_latency(MAX_LATENCY)
        .tcp_capacity(SOCKET_CAPACITY)
        .udp_capacity(SOCKET_CAPACITY)
        .build()
}

/// Adds a machine to a running simulation.
pub(crate) async fn add_machine(network: Network, name: String) -> Rc<Machine> {
    let (sender, machine) = tokio::sync::oneshot::channel();
    NEW_MACHINES.with_borrow_mut(|machines| {
        machines.push(Box::new(move |kernels| {
            sender.send(network.add_machine(kernels, &name)).ok();
        }));
    });
    machine.await.unwrap()
}

/// Starts a process, which exits when `main` returns.
pub(crate) fn spawn(
    machine: &Rc<Machine>,
    main: impl Future<Output = ()> + 'static,
) -> Rc<Process> {
    let process = Rc::new(Process::new(machine.clone(), main));
    PROCESSES.with_borrow_mut(|processes| processes.push(process.clone()));
    process
}

/// Runs until `main` exits or an invariant is violated. Returns all processes that ever ran.
pub(crate) fn run(kernels: &mut turmoil::Sim<'_>, main: &Process) -> Vec<Rc<Process>> {
    while !main.has_exited() && !history::has_violation() {
        libc_overrides::advance_to(kernels.elapsed() + TICK);
        for process in PROCESSES.with_borrow(Vec::clone) {
            process.tick(TICK);
        }
        for add_machine in NEW_MACHINES.take() {
            add_machine(kernels);
        }
        kernels.step().unwrap();
    }
    PROCESSES.take()
}
