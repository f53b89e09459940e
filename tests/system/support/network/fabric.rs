//! Forwards packets between namespaces and injects loss, delay and partitions.
//!
//! The fabric has its own thread and runtime so that a busy test does not delay packets. Dropping
//! it removes the devices.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::measurements::uses_long_faults;
use super::packet::{Flow, Nat, parse_header};

/// Packets beyond this limit are counted but not captured.
const MAX_CAPTURE_BYTES: usize = 64 << 20;

/// Fault settings and counters. Traffic to or from the test process is exempt from faults.
#[derive(Debug, Default)]
pub(crate) struct FabricState {
    /// `(source, destination)` pairs whose packets are dropped.
    pub(crate) blocked_pairs: HashSet<(Ipv4Addr, Ipv4Addr)>,
    /// Fraction of packets that are dropped, from 0 to 1.
    pub(crate) loss: f64,
    /// Minimum delay. Jitter adds up to the same amount.
    pub(crate) delay: Duration,
    /// NAT mappings. Other hosts cannot reach the inner addresses directly.
    pub(crate) nats: Vec<Nat>,
    /// Enables packet capture.
    pub(crate) capture: bool,
    harness_ip: Option<Ipv4Addr>,
    /// Drops packets independently of each other instead of at even intervals.
    is_loss_random: bool,
    /// Each packet adds `loss` to its flow's entry, and is dropped if the sum reaches 1.
    accumulated_loss: HashMap<Flow, f64>,
    rng_state: u64,
    stats: TrafficStats,
}

#[derive(Debug, Default, Clone)]
pub(crate) struct TrafficStats {
    pub(crate) delivered: u64,
    /// Packets dropped by packet loss, a partition or NAT.
    pub(crate) dropped: u64,
    /// Payload of the largest UDP datagram, in bytes.
    pub(crate) max_datagram_size: usize,
    /// Number of IP fragments.
    pub(crate) fragments: u64,
    /// Captured packets, concatenated.
    pub(crate) captured: Vec<u8>,
}

impl FabricState {
    /// Returns the packet's destination and delay, or `None` to drop it.
    fn route(&mut self, source: Ipv4Addr, packet: &mut [u8]) -> Option<(Ipv4Addr, Duration)> {
        let header = parse_header(packet)?;

        let nats = std::mem::take(&mut self.nats);
        for nat in &nats {
            nat.translate_outbound(packet);
        }
        let bypasses_nat = nats
            .iter()
            .any(|nat| *nat.inner.ip() == header.destination && header.destination != source);
        for nat in &nats {
            nat.translate_inbound(packet);
        }
        self.nats = nats;
        let destination = parse_header(packet)?.destination;

        self.stats.max_datagram_size = self
            .stats
            .max_datagram_size
            .max(header.udp_payload_len.unwrap_or(0));
        self.stats.fragments += u64::from(header.is_fragment);

        let is_harness_traffic =
            Some(source) == self.harness_ip || Some(destination) == self.harness_ip;
        if self.capture && !is_harness_traffic && self.stats.captured.len() < MAX_CAPTURE_BYTES {
            self.stats.captured.extend_from_slice(packet);
        }

        let lost = !is_harness_traffic
            && (bypasses_nat
                || self.blocked_pairs.contains(&(source, destination))
                || self.is_lost(header.flow(packet)));
        self.stats.dropped += u64::from(lost);
        self.stats.delivered += u64::from(!lost);

        let delay = if is_harness_traffic {
            Duration::ZERO
        } else {
            self.delay.mul_f64(1.0 + self.sample_uniform())
        };
        (!lost).then_some((destination, delay))
    }

    /// Decides whether packet loss drops the next packet of `flow`.
    ///
    /// An unlucky run of random losses is indistinguishable from a dead node, so by default each
    /// flow loses every Nth packet, starting at a random one.
    fn is_lost(&mut self, flow: Flow) -> bool {
        let sample = self.sample_uniform();
        if self.is_loss_random {
            return sample < self.loss;
        }

        let accumulated = self.accumulated_loss.entry(flow).or_insert(sample);
        let sum = *accumulated + self.loss;
        *accumulated = sum.fract();
        sum >= 1.0
    }

    /// Samples from `[0, 1)` with SplitMix64.
    fn sample_uniform(&mut self) -> f64 {
        self.rng_state = self.rng_state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.rng_state;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((z ^ (z >> 31)) >> 11) as f64 / (1u64 << 53) as f64
    }
}

/// Handle to the forwarding thread.
#[derive(Debug)]
pub(crate) struct Fabric {
    state: Arc<Mutex<FabricState>>,
    device_tx: Option<mpsc::UnboundedSender<(Ipv4Addr, File)>>,
    thread: Option<JoinHandle<()>>,
}

impl Fabric {
    /// Starts a fabric with no devices. `harness_ip` is the address of the test process.
    pub(crate) fn start(harness_ip: Ipv4Addr, seed: u64) -> Self {
        let state = Arc::new(Mutex::new(FabricState {
            harness_ip: Some(harness_ip),
            is_loss_random: uses_long_faults(),
            rng_state: seed,
            ..FabricState::default()
        }));

        let (device_tx, device_rx) = mpsc::unbounded_channel();
        let shared = state.clone();
        let thread = std::thread::spawn(move || {
            // This one thread does the kernel's receive work for every node. With only a fair share
            // of the CPU, it falls behind a large cluster. On Linux, niceness is per thread.
            if let Err(error) = rustix::process::setpriority_process(None, -20) {
                eprintln!("failed to raise the fabric's priority: {error}");
            }

            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("failed to build the runtime");
            runtime.block_on(run(&shared, device_rx));
        });

        Self {
            state,
            device_tx: Some(device_tx),
            thread: Some(thread),
        }
    }

    /// Starts forwarding packets to and from the TUN device of the host at `address`.
    pub(crate) fn attach(&self, address: Ipv4Addr, device: File) {
        let device_tx = self
            .device_tx
            .as_ref()
            .expect("the sender exists until drop");
        device_tx
            .send((address, device))
            .expect("the fabric thread should be running");
    }

    /// Runs `change` with the state locked.
    pub(crate) fn with_state<T>(&self, change: impl FnOnce(&mut FabricState) -> T) -> T {
        change(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn stats(&self) -> TrafficStats {
        self.with_state(|state| state.stats.clone())
    }
}

impl Drop for Fabric {
    fn drop(&mut self) {
        drop(self.device_tx.take());
        if let Some(thread) = self.thread.take() {
            let result = thread.join();
            assert!(
                result.is_ok() || std::thread::panicking(),
                "the fabric thread panicked"
            );
        }
    }
}

type DeviceMap = std::cell::RefCell<HashMap<Ipv4Addr, std::rc::Rc<AsyncFd<File>>>>;

async fn run(
    state: &Arc<Mutex<FabricState>>,
    mut device_rx: mpsc::UnboundedReceiver<(Ipv4Addr, File)>,
) {
    let devices = std::rc::Rc::new(DeviceMap::default());
    let local_set = tokio::task::LocalSet::new();

    local_set
        .run_until(async {
            let mut tasks = JoinSet::new();
            while let Some((address, device)) = device_rx.recv().await {
                // SAFETY: `File` keeps its descriptor open and the same until the `AsyncFd` that
                // owns it is dropped.
                let registered =
                    unsafe { AsyncFd::register_with_interest(device, Interest::READABLE) };
                let device =
                    std::rc::Rc::new(registered.expect("failed to register the TUN device"));
                devices.borrow_mut().insert(address, device.clone());
                tasks.spawn_local(forward_packets(
                    state.clone(),
                    devices.clone(),
                    address,
                    device,
                ));
            }
        })
        .await;
}

/// Forwards packets from one device until it is removed.
async fn forward_packets(
    state: Arc<Mutex<FabricState>>,
    devices: std::rc::Rc<DeviceMap>,
    address: Ipv4Addr,
    device: std::rc::Rc<AsyncFd<File>>,
) {
    let mut buffer = vec![0; 65_536];
    loop {
        let read = device
            .async_io(Interest::READABLE, |mut file| {
                std::io::Read::read(&mut file, &mut buffer)
            })
            .await;
        let Ok(length) = read else { return };
        let packet = &mut buffer[..length];

        let route = state
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .route(address, packet);
        let Some((destination, delay)) = route else {
            continue;
        };
        let Some(target) = devices.borrow().get(&destination).cloned() else {
            continue;
        };

        if delay.is_zero() {
            deliver(&target, packet);
        } else {
            let packet = packet.to_vec();
            tokio::task::spawn_local(async move {
                tokio::time::sleep(delay).await;
                deliver(&target, &packet);
            });
        }
    }
}

/// Writes a packet, dropping it if the queue is full or the device is down.
fn deliver(destination: &AsyncFd<File>, packet: &[u8]) {
    let written = std::io::Write::write(&mut destination.get_ref(), packet);
    drop(written);
}
