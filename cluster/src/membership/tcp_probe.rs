//! TCP fallback probes for members that do not ack over UDP.
//!
//! A connect probe only tests whether the port is open. A ping uses an existing connection, or else
//! a TLS handshake. Handshakes have a concurrency limit and exponential backoff, because they cost
//! CPU on both sides and a CPU-starved node can be mistaken for a failed one.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use starling_platform::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::driver::{Peer, TCP_PROBE_TIMEOUT, TcpProbeKind, TcpProbeResult};
use super::inbox::MembershipMessage;
use crate::control::ControlPlane;
use crate::error::RpcErrorKind;
use crate::security::{Alpn, ClusterTls, TlsError};

/// Slightly below the SWIM driver's probe timeout, so that the result arrives in time.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(TCP_PROBE_TIMEOUT.as_millis() as u64 - 100);
const MAX_CONNECT_PROBES: usize = 16;
const MAX_HANDSHAKES: usize = 2;
/// Minimum interval between handshake starts.
const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(8);

/// Probes a member over TCP. Returns `None` if the probe is inconclusive or was throttled.
pub type TcpProber =
    Arc<dyn Fn(Peer, TcpProbeKind) -> BoxFuture<'static, Option<TcpProbeResult>> + Send + Sync>;

/// Pings a member over an existing connection. Returns whether it responded in time, or `None`
/// without a connection.
pub type ConnectionPinger =
    Arc<dyn Fn(Peer, Duration) -> BoxFuture<'static, Option<bool>> + Send + Sync>;

/// Creates a prober that tries `pingers` in order and falls back to a TLS handshake.
pub fn new_tcp_prober(pingers: Vec<ConnectionPinger>, tls: ClusterTls) -> TcpProber {
    let pingers = Arc::new(pingers);
    let limiter = HandshakeLimiter::default();
    let connect_permits = Arc::new(Semaphore::new(MAX_CONNECT_PROBES));

    Arc::new(move |peer, kind| {
        let pingers = pingers.clone();
        let limiter = limiter.clone();
        let connect_permits = connect_permits.clone();
        let tls = tls.clone();
        Box::pin(async move {
            match kind {
                TcpProbeKind::Connect => {
                    let _permit = connect_permits.try_acquire().ok()?;
                    probe_connect(peer.address).await
                }
                TcpProbeKind::Ping => {
                    for pinger in pingers.iter() {
                        match pinger(peer.clone(), ATTEMPT_TIMEOUT).await {
                            Some(true) => return Some(TcpProbeResult::Alive),
                            Some(false) => return Some(TcpProbeResult::NoResponse),
                            None => {}
                        }
                    }

                    let permit = limiter.try_acquire(Instant::now())?;
                    let result = probe_handshake(&tls, &peer).await;
                    permit.record_result(result);
                    Some(result)
                }
            }
        })
    })
}

async fn probe_connect(address: SocketAddr) -> Option<TcpProbeResult> {
    match timeout(ATTEMPT_TIMEOUT, TcpStream::connect(address)).await {
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
            Some(TcpProbeResult::Refused)
        }
        _ => None,
    }
}

/// Succeeds only if the peer authenticates with the cluster key under the expected name. Sends no
/// data.
async fn probe_handshake(tls: &ClusterTls, peer: &Peer) -> TcpProbeResult {
    let handshake = tls.connect(peer.address, Some(&peer.node), Alpn::Link, ATTEMPT_TIMEOUT);
    match timeout(ATTEMPT_TIMEOUT, handshake).await {
        Ok(Ok(_connection)) => TcpProbeResult::Alive,
        Ok(Err(TlsError::Connect(_, error)))
            if error.kind() == io::ErrorKind::ConnectionRefused =>
        {
            TcpProbeResult::Refused
        }
        Ok(Err(error)) => {
            tracing::debug!(node = %peer.node, %error, "TLS handshake probe failed");
            TcpProbeResult::NoResponse
        }
        Err(_) => TcpProbeResult::NoResponse,
    }
}

/// Creates a pinger that uses the session (the connection for control messages) to the peer, if one
/// is open.
pub fn session_pinger(control: ControlPlane) -> ConnectionPinger {
    Arc::new(move |peer: Peer, limit| {
        let control = control.clone();
        Box::pin(async move {
            if !control.is_open(&peer.node, peer.incarnation) {
                return None;
            }
            let ping = |reply| MembershipMessage::Ping(peer.address, reply);
            let pong = control.call(&peer.node, ping, limit).await;
            match pong.map_err(|error| error.kind) {
                Ok(()) => Some(true),
                // A broken session, or an inbox that is restarting or busy, is not evidence that
                // the peer failed.
                Err(
                    RpcErrorKind::Unavailable | RpcErrorKind::NotFound | RpcErrorKind::Overloaded,
                ) => None,
                Err(_) => Some(false),
            }
        })
    })
}

/// Concurrency limit and backoff for handshake probes.
#[derive(Debug, Clone, Default)]
struct HandshakeLimiter {
    state: Arc<Mutex<LimiterState>>,
}

#[derive(Debug, Default)]
struct LimiterState {
    running: usize,
    backoff: Duration,
    next_allowed_at: Option<Instant>,
}

/// Releases its concurrency slot on drop.
#[derive(Debug)]
struct HandshakePermit(HandshakeLimiter);

impl HandshakeLimiter {
    fn try_acquire(&self, now: Instant) -> Option<HandshakePermit> {
        let mut state = self.state.lock();
        if state.running >= MAX_HANDSHAKES || state.next_allowed_at.is_some_and(|next| now < next) {
            return None;
        }
        state.running += 1;
        state.next_allowed_at = Some(now + state.backoff.max(INITIAL_BACKOFF));
        Some(HandshakePermit(self.clone()))
    }
}

impl HandshakePermit {
    fn record_result(&self, result: TcpProbeResult) {
        let mut state = self.0.state.lock();
        state.backoff = match result {
            TcpProbeResult::NoResponse => (state.backoff.max(INITIAL_BACKOFF) * 2).min(MAX_BACKOFF),
            TcpProbeResult::Alive | TcpProbeResult::Refused => INITIAL_BACKOFF,
        };
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        self.0.state.lock().running -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handshakes_are_limited_and_back_off_on_failure() {
        let limiter = HandshakeLimiter::default();
        let mut now = Instant::now();

        let first = limiter
            .try_acquire(now)
            .expect("first handshake should be allowed");
        assert!(
            limiter.try_acquire(now).is_none(),
            "minimum interval applies"
        );
        let second = limiter
            .try_acquire(now + INITIAL_BACKOFF)
            .expect("second handshake should be allowed");
        assert!(
            limiter.try_acquire(now + 9 * INITIAL_BACKOFF).is_none(),
            "at most two handshakes may run concurrently"
        );

        drop(second);
        first.record_result(TcpProbeResult::NoResponse);
        drop(first);

        now += 9 * INITIAL_BACKOFF;
        let third = limiter
            .try_acquire(now)
            .expect("third handshake should be allowed");
        third.record_result(TcpProbeResult::NoResponse);
        drop(third);

        assert!(limiter.try_acquire(now + INITIAL_BACKOFF).is_none());
        let fourth = limiter
            .try_acquire(now + 2 * INITIAL_BACKOFF)
            .expect("backoff has elapsed");
        fourth.record_result(TcpProbeResult::Alive);
        drop(fourth);

        assert!(limiter.try_acquire(now + 7 * INITIAL_BACKOFF).is_some());
        assert!(
            limiter.try_acquire(now + 8 * INITIAL_BACKOFF).is_some(),
            "success resets the backoff"
        );
    }
}
