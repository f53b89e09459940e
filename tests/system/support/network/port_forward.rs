//! A TCP and UDP port forwarder that simulates a proxy or container port mapping.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;

use crate::support::ports::free_address;

/// A forwarded port; it closes when this is dropped.
#[derive(Debug)]
pub(crate) struct PortForwarder {
    pub(crate) address: SocketAddr,
    /// Numbers of TCP connections and UDP datagrams received.
    counters: Arc<(AtomicU64, AtomicU64)>,
    _tasks: JoinSet<()>,
}

impl PortForwarder {
    /// Forwards a free loopback port to `target`.
    pub(crate) async fn start(target: SocketAddr) -> Self {
        let address = free_address();
        let listener = TcpListener::bind(address).await.unwrap();
        let socket = UdpSocket::bind(address).await.unwrap();
        let counters: Arc<(AtomicU64, AtomicU64)> = Arc::default();
        let mut tasks = JoinSet::new();

        let task_counters = counters.clone();
        tasks.spawn(async move {
            let mut buffer = [0; 2048];
            while let Ok((length, _)) = socket.recv_from(&mut buffer).await {
                task_counters.1.fetch_add(1, Relaxed);
                if let Err(error) = socket.send_to(&buffer[..length], target).await {
                    eprintln!("failed to forward datagram: {error}");
                }
            }
        });

        let task_counters = counters.clone();
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((mut downstream, _)) = listener.accept().await {
                task_counters.0.fetch_add(1, Relaxed);
                connections.spawn(async move {
                    let Ok(mut upstream) = TcpStream::connect(target).await else {
                        return;
                    };
                    if let Err(error) =
                        tokio::io::copy_bidirectional(&mut downstream, &mut upstream).await
                    {
                        eprintln!("a forwarded connection ended: {error}");
                    }
                });
            }
        });

        Self {
            address,
            counters,
            _tasks: tasks,
        }
    }

    /// Returns the numbers of TCP connections and UDP datagrams received.
    pub(crate) fn forwarded_counts(&self) -> (u64, u64) {
        (self.counters.0.load(Relaxed), self.counters.1.load(Relaxed))
    }
}
