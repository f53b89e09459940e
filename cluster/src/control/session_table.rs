//! Per-peer state of control-plane connections (sessions): connection progress, queued requests,
//! exponential backoff and idle expiry.
//!
//! The table is I/O-free. `S` is the session type, and `W` is a waiter: a request queued until its
//! session is ready.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use starling_ids::{Incarnation, NodeId};

/// A node and its incarnation (boot count), so that a restarted node counts as a different peer.
pub(super) type PeerId = (NodeId, Incarnation);

const MAX_PEERS: usize = 4096;
const MAX_WAITERS_PER_PEER: usize = 256;
/// A session without requests in either direction is closed after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Must exceed the connect and handshake timeouts combined, or dials would overlap.
const DIAL_TIMEOUT: Duration = Duration::from_secs(16);
/// Time allowed for a session to become ready after a successful dial.
const READY_TIMEOUT: Duration = Duration::from_secs(5);
/// A session is closed once its peer has been absent from the cluster membership for this long.
const NON_MEMBER_TIMEOUT: Duration = Duration::from_secs(5);
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(10);

/// How to proceed with a request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SessionAction<S, W> {
    /// Send the request over this session.
    Send(S, W),
    /// The request was queued, and the caller must dial.
    Dial,
    /// The request was queued behind a dial in progress.
    Wait,
    /// The last dial failed. Retry after this delay.
    Backoff(W, Duration),
    /// The peer or waiter limit was reached.
    Full(W),
}

#[derive(Debug)]
pub(super) struct SweepResult<S, W> {
    /// Sessions to close.
    pub(super) close: Vec<S>,
    /// Waiters to fail.
    pub(super) fail: Vec<W>,
}

struct PeerState<S, W> {
    /// Address used by the most recent request.
    address: Option<SocketAddr>,
    session: Option<S>,
    waiters: Vec<W>,
    /// Deadline of the current connection phase, while connecting.
    connect_deadline: Option<Instant>,
    failures: u32,
    retry_at: Instant,
    last_used: Instant,
    last_seen_as_member: Instant,
}

pub(super) struct SessionTable<S, W> {
    peers: BTreeMap<PeerId, PeerState<S, W>>,
}

impl<S: Clone, W> SessionTable<S, W> {
    pub(super) fn new() -> Self {
        Self {
            peers: BTreeMap::new(),
        }
    }

    /// Records the peer's address. A changed address means a different process, so this resets the
    /// connection state and returns the old session to close.
    pub(super) fn update_address(
        &mut self,
        peer_id: &PeerId,
        address: SocketAddr,
        now: Instant,
    ) -> Option<S> {
        if !self.peers.contains_key(peer_id) && self.peers.len() >= MAX_PEERS {
            return None;
        }
        let peer = self.get_or_insert_peer(peer_id, now);
        let previous = peer.address.replace(address);
        if previous.is_none_or(|previous| previous == address) {
            return None;
        }
        peer.failures = 0;
        peer.retry_at = now;
        peer.connect_deadline = None;
        peer.session.take()
    }

    pub(super) fn acquire(
        &mut self,
        peer_id: &PeerId,
        waiter: W,
        now: Instant,
    ) -> SessionAction<S, W> {
        if !self.peers.contains_key(peer_id) && self.peers.len() >= MAX_PEERS {
            return SessionAction::Full(waiter);
        }

        let peer = self.get_or_insert_peer(peer_id, now);
        peer.last_used = now;
        if let Some(session) = &peer.session {
            return SessionAction::Send(session.clone(), waiter);
        }

        if peer.waiters.len() >= MAX_WAITERS_PER_PEER {
            return SessionAction::Full(waiter);
        }
        if peer.connect_deadline.is_none() && now < peer.retry_at {
            return SessionAction::Backoff(waiter, peer.retry_at - now);
        }

        peer.waiters.push(waiter);
        if peer.connect_deadline.is_some() {
            return SessionAction::Wait;
        }
        peer.connect_deadline = Some(now + DIAL_TIMEOUT);
        SessionAction::Dial
    }

    /// Installs an inbound or outbound session, replacing any previous one, and returns its
    /// waiters.
    pub(super) fn on_ready(&mut self, peer_id: &PeerId, session: S, now: Instant) -> Vec<W> {
        let peer = self.get_or_insert_peer(peer_id, now);
        peer.session = Some(session);
        peer.connect_deadline = None;
        peer.failures = 0;
        peer.retry_at = now;
        peer.last_used = now;
        std::mem::take(&mut peer.waiters)
    }

    pub(super) fn on_dialed(&mut self, peer_id: &PeerId, now: Instant) {
        if let Some(peer) = self.peers.get_mut(peer_id)
            && peer.connect_deadline.is_some()
        {
            peer.connect_deadline = Some(now + READY_TIMEOUT);
        }
    }

    /// Starts a backoff and returns the waiters to fail. `jitter` is in the range 0 to 1.
    pub(super) fn on_connect_failed(
        &mut self,
        peer_id: &PeerId,
        now: Instant,
        jitter: f64,
    ) -> Vec<W> {
        let peer = self.peers.get_mut(peer_id);
        let Some(peer) = peer.filter(|peer| peer.session.is_none()) else {
            return Vec::new();
        };
        let backoff = INITIAL_BACKOFF
            .saturating_mul(1 << peer.failures.min(10))
            .min(MAX_BACKOFF);
        peer.retry_at = now + backoff.mul_f64(0.5 + jitter / 2.0);
        peer.failures = peer.failures.saturating_add(1);
        peer.connect_deadline = None;
        std::mem::take(&mut peer.waiters)
    }

    pub(super) fn remove_sessions(&mut self, predicate: impl Fn(&S) -> bool) {
        for peer in self.peers.values_mut() {
            peer.session.take_if(|session| predicate(session));
        }
    }

    /// Resets the peer's idle timer.
    pub(super) fn touch(&mut self, peer_id: &PeerId, now: Instant) {
        if let Some(peer) = self.peers.get_mut(peer_id) {
            peer.last_used = now;
        }
    }

    /// Expires stalled dials, idle sessions and sessions to non-members.
    pub(super) fn sweep(
        &mut self,
        is_member: impl Fn(&PeerId) -> bool,
        now: Instant,
        jitter: f64,
    ) -> SweepResult<S, W> {
        let mut close = Vec::new();
        let mut fail = Vec::new();

        let overdue =
            |peer: &PeerState<S, W>| peer.connect_deadline.is_some_and(|deadline| now > deadline);
        let timed_out: Vec<PeerId> = self
            .peers
            .iter()
            .filter(|(_, peer)| overdue(peer))
            .map(|(peer_id, _)| peer_id.clone())
            .collect();
        for peer_id in timed_out {
            fail.extend(self.on_connect_failed(&peer_id, now, jitter));
        }

        self.peers.retain(|peer_id, peer| {
            if is_member(peer_id) {
                peer.last_seen_as_member = now;
            }
            let membership_expired = now - peer.last_seen_as_member > NON_MEMBER_TIMEOUT;
            if !membership_expired
                && (now - peer.last_used <= IDLE_TIMEOUT || peer.connect_deadline.is_some())
            {
                return true;
            }
            close.extend(peer.session.take());
            fail.append(&mut peer.waiters);
            false
        });

        SweepResult { close, fail }
    }

    pub(super) fn open_peers(&self) -> impl Iterator<Item = &PeerId> {
        self.peers
            .iter()
            .filter(|(_, peer)| peer.session.is_some())
            .map(|(peer_id, _)| peer_id)
    }

    fn get_or_insert_peer(&mut self, peer_id: &PeerId, now: Instant) -> &mut PeerState<S, W> {
        self.peers
            .entry(peer_id.clone())
            .or_insert_with(|| PeerState {
                address: None,
                session: None,
                waiters: Vec::new(),
                connect_deadline: None,
                failures: 0,
                retry_at: now,
                last_used: now,
                last_seen_as_member: now,
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer_id(incarnation: u64) -> PeerId {
        (
            NodeId::new("w").expect("valid node name"),
            Incarnation(incarnation),
        )
    }

    #[test]
    fn waiters_share_one_dial() {
        let mut table = SessionTable::<u8, u8>::new();
        let now = Instant::now();
        assert_eq!(table.acquire(&peer_id(1), 1, now), SessionAction::Dial);
        assert_eq!(table.acquire(&peer_id(1), 2, now), SessionAction::Wait);
        assert_eq!(table.on_ready(&peer_id(1), 9, now), [1, 2]);
        assert_eq!(
            table.acquire(&peer_id(1), 3, now),
            SessionAction::Send(9, 3)
        );
        assert_eq!(table.open_peers().count(), 1);
        table.remove_sessions(|session| *session == 9);
        assert_eq!(table.acquire(&peer_id(1), 4, now), SessionAction::Dial);
    }

    #[test]
    fn address_change_resets_peer_state() {
        let mut table = SessionTable::<u8, u8>::new();
        let now = Instant::now();
        let [first_address, second_address]: [SocketAddr; 2] =
            [([10, 0, 0, 1], 7).into(), ([10, 0, 0, 2], 7).into()];

        assert_eq!(table.acquire(&peer_id(1), 1, now), SessionAction::Dial);
        assert_eq!(table.update_address(&peer_id(1), first_address, now), None);
        assert_eq!(table.on_connect_failed(&peer_id(1), now, 1.0), [1]);
        assert!(matches!(
            table.acquire(&peer_id(1), 2, now),
            SessionAction::Backoff(..)
        ));

        assert_eq!(table.update_address(&peer_id(1), second_address, now), None);
        assert_eq!(
            table.acquire(&peer_id(1), 3, now),
            SessionAction::Dial,
            "backoff must reset for a new address"
        );

        assert_eq!(table.on_ready(&peer_id(1), 9, now), [3]);
        assert_eq!(table.update_address(&peer_id(1), second_address, now), None);
        assert_eq!(
            table.update_address(&peer_id(1), first_address, now),
            Some(9)
        );
    }

    #[test]
    fn failures_back_off_until_inbound_session_arrives() {
        let mut table = SessionTable::<u8, u8>::new();
        let mut now = Instant::now();
        let mut waits = Vec::new();
        for _ in 0..12 {
            assert_eq!(table.acquire(&peer_id(1), 1, now), SessionAction::Dial);
            assert_eq!(table.on_connect_failed(&peer_id(1), now, 1.0), [1]);
            let SessionAction::Backoff(1, wait) = table.acquire(&peer_id(1), 1, now) else {
                panic!("expected SessionAction::Backoff")
            };
            waits.push(wait);
            now += wait;
        }
        assert_eq!(
            (waits[0], waits[1], waits[11]),
            (INITIAL_BACKOFF, 2 * INITIAL_BACKOFF, MAX_BACKOFF)
        );
        assert_eq!(table.on_connect_failed(&peer_id(1), now, 0.0), [0u8; 0]);
        assert!(table.on_ready(&peer_id(1), 7, now).is_empty());
        assert_eq!(
            table.acquire(&peer_id(1), 1, now),
            SessionAction::Send(7, 1)
        );
    }

    #[test]
    fn sweep_expires_idle_non_member_and_stalled_sessions() {
        let mut table = SessionTable::<u8, u8>::new();
        let start = Instant::now();
        assert!(table.on_ready(&peer_id(1), 1, start).is_empty());
        assert!(table.on_ready(&peer_id(2), 2, start).is_empty());
        assert_eq!(table.acquire(&peer_id(3), 33, start), SessionAction::Dial);

        let is_member = |peer_id: &PeerId| peer_id.1 != Incarnation(2);
        assert!(
            table
                .sweep(is_member, start + NON_MEMBER_TIMEOUT, 0.0)
                .close
                .is_empty()
        );

        let swept = table.sweep(
            is_member,
            start + NON_MEMBER_TIMEOUT + Duration::from_millis(1),
            0.0,
        );
        assert_eq!(
            (swept.close, swept.fail),
            (vec![2], Vec::new()),
            "no longer a member"
        );

        let swept = table.sweep(
            |_: &PeerId| true,
            start + DIAL_TIMEOUT + Duration::from_millis(1),
            0.0,
        );
        assert_eq!(
            (swept.close, swept.fail),
            (Vec::new(), vec![33]),
            "never became ready"
        );

        table.touch(&peer_id(1), start + Duration::from_secs(30));
        assert!(
            table
                .sweep(is_member, start + Duration::from_secs(70), 0.0)
                .close
                .is_empty()
        );
        assert_eq!(
            table
                .sweep(is_member, start + Duration::from_secs(95), 0.0)
                .close,
            [1]
        );
        assert_eq!(table.open_peers().count(), 0);
    }

    #[test]
    fn waiters_and_peers_are_bounded() {
        let mut table = SessionTable::<u8, usize>::new();
        let now = Instant::now();
        for waiter in 0..MAX_WAITERS_PER_PEER {
            assert!(matches!(
                table.acquire(&peer_id(1), waiter, now),
                SessionAction::Dial | SessionAction::Wait
            ));
        }
        assert_eq!(table.acquire(&peer_id(1), 7, now), SessionAction::Full(7));
        for incarnation in 2..=MAX_PEERS as u64 {
            assert_eq!(
                table.acquire(&peer_id(incarnation), 0, now),
                SessionAction::Dial
            );
        }
        assert_eq!(
            table.acquire(&peer_id(9_999_999), 5, now),
            SessionAction::Full(5)
        );
    }
}
