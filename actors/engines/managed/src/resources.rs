//! Guards for the engine's runtime directory and ports.

use std::fs::DirBuilder;
use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use super::LaunchError;
use super::options::env_var;

/// Longest `TMPDIR` that leaves room for socket names within the 107 bytes of a socket address.
const MAX_PARENT_BYTES: usize = 50;
/// Below the ephemeral range, so that no outgoing connection takes the port while the engine loads.
const PORTS: Range<u16> = 15_000..20_000;

/// A directory that only this user can access. Removed when dropped.
pub(super) struct RuntimeDir {
    pub(super) path: String,
}

impl RuntimeDir {
    pub(super) fn create() -> Result<Self, LaunchError> {
        let parent =
            env_var("TMPDIR").filter(|dir| dir.starts_with('/') && dir.len() <= MAX_PARENT_BYTES);
        let parent = parent.as_deref().unwrap_or("/tmp");
        let path = format!("{parent}/starling-{:016x}", rand::random::<u64>());

        match DirBuilder::new().mode(0o700).create(&path) {
            Ok(()) => Ok(Self { path }),
            Err(error) => Err(LaunchError::RuntimeDir(path, error)),
        }
    }
}

impl Drop for RuntimeDir {
    fn drop(&mut self) {
        std::fs::remove_dir_all(&self.path).ok();
    }
}

/// A free loopback port that no other node will choose.
pub(super) struct PortReservation {
    pub(super) port: u16,
    /// An abstract socket named after the port. The port itself must stay unbound for the engine.
    _lock: UnixDatagram,
}

impl PortReservation {
    pub(super) fn acquire() -> Result<Self, LaunchError> {
        let offset = rand::random_range(0..PORTS.len());
        let mut ports = PORTS.cycle().skip(offset).take(PORTS.len());
        ports
            .find_map(Self::try_acquire)
            .ok_or(LaunchError::NoFreePort(PORTS))
    }

    fn try_acquire(port: u16) -> Option<Self> {
        let name = SocketAddr::from_abstract_name(format!("starling-engine-port-{port}")).ok()?;
        let lock = UnixDatagram::bind_addr(&name).ok()?;
        TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok()?;
        Some(Self { port, _lock: lock })
    }
}

/// Hands out blocks of consecutive ports for an engine group's rendezvous. Cycles through all blocks
/// before it repeats one, so that a rank left over from an earlier generation finds no listener.
pub(super) struct RendezvousPorts {
    next_block: u16,
    reserved: Vec<PortReservation>,
}

impl RendezvousPorts {
    /// SGLang derives up to seven more ports from the first.
    const BLOCK_SIZE: u16 = 8;
    const NUM_BLOCKS: u16 = (PORTS.end - PORTS.start) / Self::BLOCK_SIZE;

    pub(super) fn new() -> Self {
        Self {
            next_block: rand::random_range(0..Self::NUM_BLOCKS),
            reserved: Vec::new(),
        }
    }

    /// Releases the current block and returns the first port of the next free one.
    pub(super) fn advance(&mut self) -> Result<u16, LaunchError> {
        for _ in 0..Self::NUM_BLOCKS {
            let first = PORTS.start + self.next_block * Self::BLOCK_SIZE;
            self.next_block = (self.next_block + 1) % Self::NUM_BLOCKS;

            let block = (first..first + Self::BLOCK_SIZE).map(PortReservation::try_acquire);
            if let Some(reserved) = block.collect() {
                self.reserved = reserved;
                return Ok(first);
            }
        }
        Err(LaunchError::NoFreePort(PORTS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_port_is_not_chosen_again() {
        let reservation = PortReservation::acquire().unwrap();
        assert!(PortReservation::try_acquire(reservation.port).is_none());
    }
}
