//! Selects the fastest transport to a peer by transferring a few megabytes over each.
//!
//! TCP is skipped when shared memory works, because sockets copy the data twice.

use std::time::{Duration, Instant};

use crate::Fabric;
use crate::batch::{Batch, Direction, Page};
use crate::descriptor::{RegionDescriptor, TransportKind};
use crate::error::TransferError;
use crate::region::Region;
use crate::server_state::{Host, PROBE_BYTES, PROBE_REGION};
use crate::session::Session;
use crate::ucx::UcxConfig;

/// Time limit for probing one transport.
pub const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const READS_PER_ROUND: usize = 4;
/// Measurement rounds per transport. The fastest is used, because contention can only slow a round
/// down.
const PROBE_ROUNDS: usize = 3;
/// How much faster a transport must be to be chosen over one earlier in the preference order.
/// Smaller differences are noise, and earlier transports put less load on the peer.
const MIN_SPEEDUP: f64 = 1.25;

/// Selects the transports that a process enables.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TransportPreference {
    /// Forces one inter-process transport. `None` selects by probing.
    pub forced: Option<TransportKind>,
    /// Lets probing select UCX, which has neither encryption nor authentication.
    pub allow_unencrypted: bool,
    /// Port of the TCP listener; 0 picks a free port.
    pub port: u16,
    /// UCX library and options.
    pub ucx: UcxConfig,
}

impl TransportPreference {
    /// Returns the transports to start, in order of preference. If all peers are on this machine
    /// (`local_only`), UCX is skipped unless forced, because shared memory is cheaper. Plaintext
    /// TCP is used only if forced.
    pub fn kinds(&self, local_only: bool) -> Vec<TransportKind> {
        let inter_process = match self.forced {
            Some(forced) => vec![forced],
            None if local_only || !self.allow_unencrypted => {
                vec![TransportKind::Shm, TransportKind::Tcp]
            }
            None => vec![TransportKind::Shm, TransportKind::Ucx, TransportKind::Tcp],
        };
        std::iter::once(TransportKind::Mem)
            .chain(inter_process)
            .collect()
    }
}

/// Returns the index of the transport to use, given bandwidths in order of preference.
pub(crate) fn fastest(rates: &[f64]) -> Option<usize> {
    let better = |best: Option<usize>, index: usize| match best {
        Some(best) if rates[index] <= rates[best] * MIN_SPEEDUP => Some(best),
        _ => Some(index),
    };
    (0..rates.len()).fold(None, better)
}

/// See [`Fabric::connect_fastest`].
pub(crate) fn connect_fastest(
    fabric: &Fabric,
    peer: &RegionDescriptor,
) -> Result<Session, TransferError> {
    let local_kinds = fabric.kinds();
    let is_supported =
        |kind: TransportKind| peer.address(kind).is_some() && local_kinds.contains(&kind);
    if is_supported(TransportKind::Mem) && Host::find(peer.host).is_some() {
        return fabric.connect(peer, TransportKind::Mem);
    }
    let mut last_error = TransferError::Unreachable("no transport in common".to_owned());
    let mut sessions = Vec::new();
    let mut rates = Vec::new();
    for kind in [
        TransportKind::Shm,
        TransportKind::Ucx,
        TransportKind::Tcp,
        TransportKind::TcpPlaintext,
    ] {
        let has_shm = sessions
            .iter()
            .any(|session: &Session| session.kind() == TransportKind::Shm);
        let is_tcp = matches!(kind, TransportKind::Tcp | TransportKind::TcpPlaintext);
        if !is_supported(kind) || (is_tcp && has_shm) {
            continue;
        }
        let result = fabric
            .connect(peer, kind)
            .and_then(|session| probe(&session, peer).map(|rate| (session, rate)));
        match result {
            Ok((session, rate)) => {
                tracing::debug!(%kind, gb_per_s = rate / 1e9, "measured transport bandwidth to peer");
                sessions.push(session);
                rates.push(rate);
            }
            Err(error) => {
                tracing::debug!(%kind, %error, "transport probe failed");
                last_error = error;
            }
        }
    }
    match fastest(&rates) {
        Some(best) => Ok(sessions.swap_remove(best)),
        None => Err(last_error),
    }
}

/// Measures bandwidth in bytes per second. The first, smaller read establishes the connection.
fn probe(session: &Session, peer: &RegionDescriptor) -> Result<f64, TransferError> {
    let deadline = Instant::now() + PROBE_TIMEOUT;
    let local = Region::private(READS_PER_ROUND * PROBE_BYTES)?;
    let read = |count: usize| {
        let page = |index: usize| Page {
            local: (index * PROBE_BYTES) as u64,
            remote: 0,
            len: PROBE_BYTES as u32,
        };
        let batch = Batch::new(
            Direction::Pull,
            &local,
            PROBE_REGION,
            (0..count).map(page).collect(),
            peer.connect_token,
        );
        session
            .submit(batch.with_timeout(deadline.saturating_duration_since(Instant::now())))
            .wait()
    };
    let mut best: f64 = 0.0;
    for round in 0..=PROBE_ROUNDS {
        let stats = match read(if round == 0 { 1 } else { READS_PER_ROUND }) {
            Ok(stats) => stats,
            // On a slow transport, use the rounds that completed.
            Err(TransferError::Timeout) if best > 0.0 => break,
            Err(error) => return Err(error),
        };
        best = best.max(stats.bytes as f64 / stats.elapsed.as_secs_f64().max(1e-9));
    }
    Ok(best)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fastest_transport_wins_unless_within_margin() {
        assert_eq!(fastest(&[]), None);
        assert_eq!(fastest(&[5.0]), Some(0));
        assert_eq!(fastest(&[5.0, 6.0]), Some(0));
        assert_eq!(fastest(&[5.0, 6.5, 7.0]), Some(1));
        assert_eq!(fastest(&[5.0, 1.0, 9.0]), Some(2));
    }

    #[test]
    fn ucx_needs_remote_peers_and_permission_to_send_plaintext() {
        use TransportKind::{Mem, Shm, Tcp, Ucx};
        assert_eq!(TransportPreference::default().kinds(false), [Mem, Shm, Tcp]);
        let permissive = TransportPreference {
            allow_unencrypted: true,
            ..TransportPreference::default()
        };
        assert_eq!(permissive.kinds(true), [Mem, Shm, Tcp]);
        assert_eq!(permissive.kinds(false), [Mem, Shm, Ucx, Tcp]);
        assert_eq!(
            TransportPreference {
                forced: Some(Ucx),
                ..TransportPreference::default()
            }
            .kinds(true),
            [Mem, Ucx]
        );
    }
}
