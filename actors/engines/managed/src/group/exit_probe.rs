//! Tells a silent member whose process has exited from one that is paused or cut off.
//!
//! The kernel accepts connections for a paused process, and refuses them once it has exited.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout_at};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// At most one round of probes.
#[derive(Default)]
pub(super) struct ExitProbes(JoinSet<Option<SocketAddr>>);

impl ExitProbes {
    /// Probes `addresses`, unless a round is still running.
    pub(super) fn start(&mut self, addresses: impl Iterator<Item = SocketAddr>) {
        if self.0.is_empty() {
            self.0.extend(addresses.map(probe));
        }
    }

    /// Returns the addresses that have refused a connection since the last call.
    pub(super) fn take_exited(&mut self) -> Vec<SocketAddr> {
        let finished = std::iter::from_fn(|| self.0.try_join_next());
        finished.filter_map(|result| result.ok()?).collect()
    }
}

async fn probe(address: SocketAddr) -> Option<SocketAddr> {
    let deadline = Instant::now() + PROBE_INTERVAL;
    if let Ok(Err(error)) = timeout_at(deadline, TcpStream::connect(address)).await
        && error.kind() == ErrorKind::ConnectionRefused
    {
        return Some(address);
    }

    sleep_until(deadline).await;
    None
}
