//! What a simulation provides in place of the operating system.

use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::OnceLock;

use futures::future::{BoxFuture, LocalBoxFuture};
use tokio::io::DuplexStream;

static SIMULATOR: OnceLock<&dyn Simulator> = OnceLock::new();

/// Creates the future of a thread, which need not be `Send`.
pub type ThreadBody = Box<dyn FnOnce() -> LocalBoxFuture<'static, ()>>;

/// The system calls of the simulated process that is running.
pub trait Simulator: Sync {
    /// Binds a TCP listener.
    fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>>;

    /// Opens a TCP connection.
    fn connect(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<DuplexStream>>;

    /// Binds a UDP socket.
    fn bind_udp(&self, address: SocketAddr) -> io::Result<Box<dyn DatagramSocket>>;

    /// Runs `body` as a task of the process.
    fn spawn_thread(&self, name: String, body: ThreadBody);

    /// Identifies the boot of the process's machine. A new value stands for a power loss.
    fn boot_id(&self) -> String {
        String::new()
    }

    /// Fails if the disk that holds a database takes no writes.
    fn check_write(&self, _file: &Path) -> io::Result<()> {
        Ok(())
    }

    /// Notes that a power loss would keep the present contents of a database and its log.
    fn on_sync(&self, _file: &Path) {}
}

/// A simulated TCP listener.
pub trait Listener: Debug + Send + Sync {
    /// Returns the bound address.
    fn local_addr(&self) -> SocketAddr;

    /// Returns the next connection and its peer. Cancel safe.
    fn accept(&self) -> BoxFuture<'_, (DuplexStream, SocketAddr)>;
}

/// A simulated UDP socket.
pub trait DatagramSocket: Debug + Send + Sync {
    /// Returns the bound address.
    fn local_addr(&self) -> SocketAddr;

    /// Sends or drops a datagram.
    fn send_to(&self, datagram: &[u8], to: SocketAddr);

    /// Returns the next datagram and its sender. Cancel safe.
    fn recv_from(&self) -> BoxFuture<'_, (Vec<u8>, SocketAddr)>;
}

/// Replaces the operating system for the rest of this process.
///
/// # Panics
/// If a simulator is already installed.
pub fn install(simulator: &'static dyn Simulator) {
    let is_first = SIMULATOR.set(simulator).is_ok();
    assert!(is_first, "a simulator is already installed");
}

pub(crate) fn current() -> Option<&'static dyn Simulator> {
    SIMULATOR.get().copied()
}
