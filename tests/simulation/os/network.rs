//! Relays traffic between the sockets of simulated processes and the turmoil network.
//!
//! Partitions are applied here, because turmoil drops TCP segments without retransmitting them.
//! A cut direction drops datagrams, and holds stream data until it heals.

use std::cell::Cell;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, LocalBoxFuture, join, try_join};
use starling_platform::simulator::{DatagramSocket, Listener};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::{Mutex, Notify, mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use turmoil::net::{TcpListener, TcpStream, UdpSocket};

use super::disk::Disk;
use super::kv_faults::KvFaults;
use crate::history;

/// No fault affects connections to this port, so clients see both sides of a partition.
pub(crate) const HTTP_PORT: u16 = 8000;

const BUFFER_BYTES: usize = 64 << 10;
const QUEUE_CAPACITY: usize = 256;
const CONGESTION_LOSS: f64 = 0.3;
const MAX_CONGESTION_DELAY: Duration = Duration::from_millis(800);

type Datagram = (Vec<u8>, SocketAddr);

#[derive(Clone, Default)]
pub(crate) struct Network {
    /// The source and destination of each cut. Overlapping partitions repeat an entry.
    cuts: watch::Sender<Vec<(IpAddr, IpAddr)>>,
    pub(crate) kv_faults: Rc<KvFaults>,
}

impl Network {
    pub(crate) fn add_machine(&self, kernels: &mut turmoil::Sim<'_>, name: &str) -> Rc<Machine> {
        let (kernel, tasks) = mpsc::unbounded_channel();
        let tasks = Cell::new(Some(tasks));
        kernels.host(name, move || {
            let mut tasks = tasks.take().expect("a kernel starts once");
            async move {
                while let Some(task) = tasks.recv().await {
                    tokio::task::spawn_local(task);
                }
                Ok(())
            }
        });

        Rc::new(Machine {
            name: name.to_owned(),
            ip: kernels.lookup(name),
            network: self.clone(),
            kernel,
            clock_skew_secs: Cell::new(0),
            disk: Disk::default(),
            has_input: Cell::new(false),
            reset: Notify::new(),
            is_congested: Cell::new(false),
        })
    }

    /// Cuts the `directions` for `duration`.
    pub(crate) async fn cut(&self, directions: Vec<(IpAddr, IpAddr)>, duration: Duration) {
        self.begin_cut(&directions);
        tokio::time::sleep(duration).await;
        self.end_cut(&directions);
    }

    pub(crate) fn begin_cut(&self, directions: &[(IpAddr, IpAddr)]) {
        self.cuts.send_modify(|cuts| cuts.extend(directions));
    }

    pub(crate) fn end_cut(&self, directions: &[(IpAddr, IpAddr)]) {
        self.cuts.send_modify(|cuts| {
            for direction in directions {
                let index = cuts.iter().position(|cut| cut == direction);
                cuts.swap_remove(index.unwrap());
            }
        });
    }

    fn is_cut(&self, from: IpAddr, to: IpAddr) -> bool {
        self.cuts.borrow().contains(&(from, to))
    }

    async fn wait_until_open(&self, from: SocketAddr, to: SocketAddr) {
        while !is_http(from, to) && self.is_cut(from.ip(), to.ip()) {
            self.cuts.subscribe().changed().await.unwrap();
        }
    }
}

fn is_http(from: SocketAddr, to: SocketAddr) -> bool {
    from.port() == HTTP_PORT || to.port() == HTTP_PORT
}

pub(crate) struct Machine {
    pub(crate) name: String,
    pub(crate) ip: IpAddr,
    /// How far the wall clock is ahead.
    pub(crate) clock_skew_secs: Cell<i64>,
    pub(crate) disk: Disk,
    network: Network,
    kernel: mpsc::UnboundedSender<LocalBoxFuture<'static, ()>>,
    /// Set when a socket receives something.
    pub(super) has_input: Cell<bool>,
    reset: Notify,
    is_congested: Cell<bool>,
}

impl Machine {
    pub(crate) fn reset_connections(&self) {
        self.reset.notify_waiters();
    }

    /// Delays the stream data that arrives during `duration`, and drops some of the datagrams.
    pub(crate) async fn congest(&self, duration: Duration) {
        self.is_congested.set(true);
        tokio::time::sleep(duration).await;
        self.is_congested.set(false);
    }
}

/// The sockets of one process.
#[derive(Clone)]
pub(super) struct Sockets {
    pub(super) machine: Rc<Machine>,
    /// Cancelled when the process exits, which closes its sockets.
    pub(super) exit: CancellationToken,
}

impl Sockets {
    pub(super) fn listen(&self, address: SocketAddr) -> impl Listener + use<> {
        let (backlog, accepted) = mpsc::channel(QUEUE_CAPACITY);
        let is_dropped = backlog.clone();
        self.spawn(async move |sockets| {
            let accept = async {
                // turmoil cannot bind a machine's own address.
                let wildcard = SocketAddr::from((Ipv4Addr::UNSPECIFIED, address.port()));
                let listener = bind(async || TcpListener::bind(wildcard).await).await;
                while let Ok((stream, peer)) = listener.accept().await {
                    backlog.try_send((sockets.attach(stream), peer)).ok();
                }
            };
            tokio::select! {
                () = is_dropped.closed() => {}
                () = accept => {}
            }
        });

        BoundListener {
            address,
            accepted: Mutex::new(accepted),
        }
    }

    pub(super) fn connect(
        &self,
        address: SocketAddr,
    ) -> BoxFuture<'static, io::Result<DuplexStream>> {
        let (result, connected) = oneshot::channel();
        self.spawn(async move |sockets| {
            let Machine { network, ip, .. } = &*sockets.machine;
            let local = SocketAddr::new(*ip, 0);
            network.wait_until_open(local, address).await;
            network.wait_until_open(address, local).await;

            if !result.is_closed() {
                let stream = TcpStream::connect(address).await;
                result
                    .send(stream.map(|stream| sockets.attach(stream)))
                    .ok();
            }
        });
        Box::pin(async { connected.await.map_err(io::Error::other)? })
    }

    pub(super) fn bind_udp(&self, address: SocketAddr) -> impl DatagramSocket + use<> {
        let (outbound, mut to_send) = mpsc::channel::<Datagram>(QUEUE_CAPACITY);
        let (received, inbound) = mpsc::channel(QUEUE_CAPACITY);
        self.spawn(async move |sockets| {
            let Machine { network, ip, .. } = &*sockets.machine;
            let socket = bind(async || UdpSocket::bind(address).await).await;

            let send = async {
                while let Some((datagram, to)) = to_send.recv().await {
                    socket.send_to(&datagram, to).await.ok();
                }
            };
            let receive = async {
                let mut buffer = vec![0; BUFFER_BYTES];
                while let Ok((len, from)) = socket.recv_from(&mut buffer).await {
                    history::trace((from, ip, len));
                    let is_lost =
                        sockets.machine.is_congested.get() && rand::random_bool(CONGESTION_LOSS);
                    if !is_lost && !network.is_cut(from.ip(), *ip) {
                        sockets.machine.has_input.set(true);
                        received.try_send((buffer[..len].to_vec(), from)).ok();
                    }
                }
            };
            join(send, receive).await;
        });

        BoundUdpSocket {
            address,
            outbound,
            inbound: Mutex::new(inbound),
        }
    }

    /// Returns the process's end of `stream`.
    fn attach(&self, stream: TcpStream) -> DuplexStream {
        self.machine.has_input.set(true);
        let (process_end, kernel_end) = tokio::io::duplex(BUFFER_BYTES);
        self.spawn(async move |sockets| drop(sockets.relay(stream, kernel_end).await));
        process_end
    }

    async fn relay(&self, stream: TcpStream, process: DuplexStream) -> io::Result<()> {
        let local = stream.local_addr()?;
        let peer = stream.peer_addr()?;
        let (mut from_peer, mut to_peer) = stream.into_split();
        let (mut from_process, mut to_process) = tokio::io::split(process);

        let send = async {
            let sent = tokio::io::copy(&mut from_process, &mut to_peer).await;
            let closed = to_peer.shutdown().await;
            // The peer's reset must not cross a partition either.
            self.machine.network.wait_until_open(peer, local).await;
            sent.and(closed)
        };
        let receive = async {
            let mut buffer = vec![0; BUFFER_BYTES];
            let mut next_delay = Instant::now();
            loop {
                let received = from_peer.read(&mut buffer).await;
                if let Ok(len @ 1..) = received {
                    let faults = &self.machine.network.kv_faults;
                    faults.apply(&mut buffer[..len], peer, local).await?;
                }

                self.machine.network.wait_until_open(peer, local).await;
                // The segments that queued up behind a delay follow at once.
                if self.machine.is_congested.get()
                    && !is_http(peer, local)
                    && Instant::now() > next_delay
                {
                    tokio::time::sleep(MAX_CONGESTION_DELAY.mul_f64(rand::random())).await;
                    next_delay = Instant::now();
                }

                // Not the length: TLS signatures use entropy that the seed does not control.
                history::trace((peer, local));
                self.machine.has_input.set(true);
                match received? {
                    0 => return to_process.shutdown().await,
                    len => to_process.write_all(&buffer[..len]).await?,
                }
            }
        };
        tokio::select! {
            result = try_join(send, receive) => result.map(drop),
            () = self.machine.reset.notified(), if !is_http(local, peer) => Ok(()),
        }
    }

    /// Runs `task` in the kernel until the process exits.
    fn spawn(&self, task: impl AsyncFnOnce(Self) + 'static) {
        let exit = self.exit.clone();
        let task = task(self.clone());
        let task = async move {
            tokio::select! {
                biased;
                () = exit.cancelled() => {}
                () = task => {}
            }
        };
        self.machine.kernel.send(task.boxed_local()).ok();
    }
}

/// Waits for the kernel to release a port whose socket the process has just closed.
async fn bind<T>(try_bind: impl AsyncFn() -> io::Result<T>) -> T {
    if let Ok(socket) = try_bind().await {
        return socket;
    }
    tokio::time::sleep(Duration::from_millis(1)).await;
    try_bind().await.unwrap()
}

#[derive(Debug)]
struct BoundListener {
    address: SocketAddr,
    accepted: Mutex<mpsc::Receiver<(DuplexStream, SocketAddr)>>,
}

impl Listener for BoundListener {
    fn local_addr(&self) -> SocketAddr {
        self.address
    }

    fn accept(&self) -> BoxFuture<'_, (DuplexStream, SocketAddr)> {
        Box::pin(async { self.accepted.lock().await.recv().await.unwrap() })
    }
}

#[derive(Debug)]
struct BoundUdpSocket {
    address: SocketAddr,
    outbound: mpsc::Sender<Datagram>,
    inbound: Mutex<mpsc::Receiver<Datagram>>,
}

impl DatagramSocket for BoundUdpSocket {
    fn local_addr(&self) -> SocketAddr {
        self.address
    }

    fn send_to(&self, datagram: &[u8], to: SocketAddr) {
        self.outbound.try_send((datagram.to_vec(), to)).ok();
    }

    fn recv_from(&self) -> BoxFuture<'_, Datagram> {
        Box::pin(async { self.inbound.lock().await.recv().await.unwrap() })
    }
}
