//! Selects the transport to a peer. Each candidate is tested with one small read. If several work,
//! a few megabytes are transferred over each to find the fastest.
//!
//! TCP is skipped when shared memory works, because sockets copy the data twice.

use std::time::{Duration, Instant};

use crate::Fabric;
use crate::batch::{Batch, Page};
use crate::descriptor::RegionDescriptor;
use crate::error::{ConnectError, TransferError};
use crate::kind::TransportKind;
use crate::region::Region;
use crate::server_state::{Host, PROBE_BYTES, PROBE_REGION};
use crate::session::Session;
use crate::transfer_handle::TransferStats;
use crate::ucx::UcxConfig;

/// Time limit for connecting over one transport, and again for measuring it.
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

    let mut last_error = ConnectError::NoCommonTransport.into();
    let mut sessions: Vec<Session> = Vec::new();
    let mut timed_out = None;
    for kind in local_kinds.iter().copied() {
        let has_shm = sessions
            .iter()
            .any(|open| open.kind() == TransportKind::Shm);
        let is_tcp = matches!(kind, TransportKind::Tcp | TransportKind::TcpPlaintext);
        if kind == TransportKind::Mem || !is_supported(kind) || (is_tcp && has_shm) {
            continue;
        }

        match connect_and_test(fabric, peer, kind) {
            Ok(session) => sessions.push(session),
            Err(error) => {
                tracing::debug!(%kind, %error, "failed to connect over KV transport");
                if sessions.is_empty() && error == TransferError::Timeout {
                    timed_out.get_or_insert(kind);
                }
                last_error = error;
            }
        }
    }

    // A later transport answered, so the peer may only have paused. Without a second attempt, the
    // slower transport would be used for as long as the session lasts.
    if let Some(preferred) = timed_out
        && !sessions.is_empty()
        && let Ok(session) = connect_and_test(fabric, peer, preferred)
    {
        return Ok(session);
    }

    if sessions.len() <= 1 {
        return sessions.pop().ok_or(last_error);
    }

    let scratch = Region::private(READS_PER_ROUND * PROBE_BYTES)?;
    let measure = |session| measure_bandwidth(session, peer, &scratch);
    let rates: Vec<f64> = sessions.iter().map(measure).collect();
    Ok(sessions.swap_remove(fastest(&rates).ok_or(last_error)?))
}

/// Sessions connect lazily, and an offer may not work: a peer in another network namespace offers
/// shared memory, but its socket is out of reach.
fn connect_and_test(
    fabric: &Fabric,
    peer: &RegionDescriptor,
    kind: TransportKind,
) -> Result<Session, TransferError> {
    let session = fabric.connect(peer, kind)?;
    read_probe(&session, peer, &Region::private(1)?, PROBE_TIMEOUT)?;
    Ok(session)
}

/// Returns the bytes per second of the fastest round that completes in time.
fn measure_bandwidth(session: &Session, peer: &RegionDescriptor, scratch: &Region) -> f64 {
    let deadline = Instant::now() + PROBE_TIMEOUT;
    let time_left = || deadline.saturating_duration_since(Instant::now());
    let rate = (0..PROBE_ROUNDS)
        .map_while(|_| read_probe(session, peer, scratch, time_left()).ok())
        .map(|stats| stats.bytes_per_second())
        .fold(0.0, f64::max);

    let kind = session.kind();
    tracing::debug!(%kind, gb_per_s = rate / 1e9, "measured transport bandwidth to peer");
    rate
}

/// Fills `local` with copies of the peer's probe region.
fn read_probe(
    session: &Session,
    peer: &RegionDescriptor,
    local: &Region,
    timeout: Duration,
) -> Result<TransferStats, TransferError> {
    let pages = (0..local.len()).step_by(PROBE_BYTES).map(|offset| Page {
        local: offset as u64,
        remote: 0,
        len: PROBE_BYTES.min(local.len() - offset) as u32,
    });
    let batch = Batch::new(local, PROBE_REGION, pages.collect(), peer.connect_token);
    session.submit(batch.with_timeout(timeout)).wait()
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
