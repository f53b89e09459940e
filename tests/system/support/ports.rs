//! Reserves ports against the other test processes on the machine.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self, UnixDatagram};

/// Below the ephemeral range, so that the kernel assigns none of them to another socket, and below
/// the ranges of managed engines and the Python tests.
const PORTS: Range<u16> = 10_000..15_000;

/// Returns a free loopback address, which stays reserved until this process exits.
pub(crate) fn free_address() -> SocketAddr {
    // A random start makes it unlikely that a port is reused while connections to it linger.
    let start = rand::random_range(PORTS);
    (start..PORTS.end)
        .chain(PORTS.start..start)
        .find_map(try_reserve)
        .expect("no free port")
}

/// Returns `N` distinct results of [`free_address`].
pub(crate) fn free_addresses<const N: usize>() -> [SocketAddr; N] {
    std::array::from_fn(|_| free_address())
}

fn try_reserve(port: u16) -> Option<SocketAddr> {
    // An abstract socket is a lock that the kernel releases even after a crash.
    let name = net::SocketAddr::from_abstract_name(format!("starling-test-port-{port}")).ok()?;
    let lock = UnixDatagram::bind_addr(&name).ok()?;

    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    TcpListener::bind(address).ok()?;
    UdpSocket::bind(address).ok()?;

    std::mem::forget(lock);
    Some(address)
}
