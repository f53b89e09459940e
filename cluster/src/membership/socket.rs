//! Encrypted UDP socket for gossip. Dropped packets are counted by reason.
//!
//! Sending never blocks: a full send buffer drops the packet, and gossip retransmits.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_ids::{Incarnation, NodeId};
use starling_metrics::Metric;
use starling_platform::net::{TcpListener, UdpReceiver, UdpSocket};
use tokio::sync::watch;

use crate::security::{
    DropReason, GossipOpener, GossipSealer, KeyRing, LiveKeyRing, MAX_DATAGRAM_BYTES, SenderId,
};

/// Attempts to find a port that is free for both TCP and UDP.
const MAX_BIND_ATTEMPTS: usize = 16;

/// Minimum interval between warnings about unknown keys.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Binds a TCP listener and the gossip socket to one port; port 0 picks one that is free for both.
/// Must be called on a tokio runtime.
pub fn bind_pair(bind: SocketAddr) -> io::Result<(TcpListener, UdpSocket)> {
    let mut attempts = 0;
    loop {
        attempts += 1;
        let listener = TcpListener::bind(bind)?;
        let address = SocketAddr::new(bind.ip(), listener.local_addr()?.port());
        match UdpSocket::bind(address) {
            Ok(socket) => return Ok((listener, socket)),
            Err(error) if bind.port() != 0 || attempts == MAX_BIND_ATTEMPTS => return Err(error),
            Err(_) => {}
        }
    }
}

/// UDP socket that encrypts with the primary key and decrypts with any key in the key ring.
pub(super) struct SealedSocket {
    socket: UdpSocket,
    receiver: UdpReceiver,
    /// Whether IPv4 destinations must be converted to IPv4-mapped IPv6 addresses.
    is_ipv6: bool,
    keys: LiveKeyRing,
    ring: watch::Receiver<Arc<KeyRing>>,
    sealer: GossipSealer,
    opener: GossipOpener,
    buffer: Box<[u8; MAX_DATAGRAM_BYTES + 1]>,
    next_warning: Instant,
}

impl SealedSocket {
    /// Duplicates `socket`. Must be called on the runtime that will poll it.
    pub(super) fn new(
        socket: &UdpSocket,
        keys: &LiveKeyRing,
        cluster: &str,
        node: &NodeId,
        incarnation: Incarnation,
    ) -> io::Result<Self> {
        let mut ring = keys.watch();
        let seal_keys = ring.borrow_and_update().gossip_keys();
        let primary = seal_keys
            .first()
            .ok_or_else(|| io::Error::other("key ring has no gossip encryption key"))?;

        let is_ipv6 = socket.local_addr()?.is_ipv6();

        let sender = SenderId::new(node, incarnation, rand::random());
        Ok(Self {
            socket: socket.clone(),
            receiver: socket.receiver()?,
            is_ipv6,
            sealer: GossipSealer::new(primary, cluster, sender),
            opener: GossipOpener::new(seal_keys, cluster),
            keys: keys.clone(),
            ring,
            buffer: Box::new([0; MAX_DATAGRAM_BYTES + 1]),
            next_warning: Instant::now(),
        })
    }

    /// Applies any key ring change since the last packet.
    fn refresh_keys(&mut self) {
        if !self.ring.has_changed().unwrap_or(false) {
            return;
        }
        let keys = self.ring.borrow_and_update().gossip_keys();
        if let Some(primary) = keys.first() {
            self.sealer.set_key(primary);
        }
        self.opener.set_keys(keys);
    }

    pub(super) fn send(&mut self, to: SocketAddr, payload: &[u8]) {
        self.refresh_keys();
        let datagram = match self.sealer.seal(payload) {
            Ok(datagram) => datagram,
            Err(reason) => return count_dropped(reason),
        };
        let to = if self.is_ipv6 { to_ipv6_mapped(to) } else { to };
        match self.socket.try_send_to(&datagram, to) {
            Ok(()) => {
                metrics::counter!(Metric::GossipPackets.name(), "direction" => "out").increment(1)
            }
            Err(error) => {
                metrics::counter!(Metric::GossipPacketsDropped.name(), "reason" => "send")
                    .increment(1);
                tracing::debug!(%to, %error, "failed to send gossip packet");
            }
        }
    }

    /// Receives the next authenticated payload. Cancel safe.
    pub(super) async fn receive(&mut self) -> (SocketAddr, Vec<u8>) {
        loop {
            let (length, from) = match self.receiver.recv_from(&mut self.buffer[..]).await {
                Ok(received) => received,
                Err(error) => {
                    // An ICMP error for an earlier packet leaves the socket usable.
                    tracing::debug!(%error, "failed to receive gossip packet");
                    tokio::task::yield_now().await;
                    continue;
                }
            };

            self.refresh_keys();
            let from = SocketAddr::new(from.ip().to_canonical(), from.port());
            match self.opener.open(&self.buffer[..length]) {
                Ok(payload) => {
                    metrics::counter!(Metric::GossipPackets.name(), "direction" => "in")
                        .increment(1);
                    return (from, payload);
                }
                Err(reason) => {
                    count_dropped(reason);
                    self.report_unknown_key(from, reason);
                }
            }
        }
    }

    /// Logs a rate-limited warning about a packet encrypted with an unknown key. The sender gets no
    /// response, so only this side can diagnose the mismatch.
    fn report_unknown_key(&mut self, from: SocketAddr, reason: DropReason) {
        if reason != DropReason::UnknownKey {
            return;
        }
        // The sender may be a member with a newer key ring.
        self.keys.report_unknown_key(from);
        let now = Instant::now();
        if now >= self.next_warning {
            self.next_warning = now + WARNING_INTERVAL;
            tracing::warn!(%from, "received gossip encrypted with another cluster key; suppressing this warning for 60 s");
        }
    }
}

/// Converts IPv4 to the IPv4-mapped form, which is portable across dual-stack sockets.
fn to_ipv6_mapped(address: SocketAddr) -> SocketAddr {
    match address {
        SocketAddr::V4(v4) => SocketAddr::new(v4.ip().to_ipv6_mapped().into(), v4.port()),
        SocketAddr::V6(_) => address,
    }
}

pub(super) fn count_dropped(reason: DropReason) {
    metrics::counter!(Metric::GossipPacketsDropped.name(), "reason" => reason.label()).increment(1);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::security::ClusterKey;

    async fn socket(bind: &str, keys: &LiveKeyRing, name: &str) -> (SealedSocket, SocketAddr) {
        let socket = UdpSocket::bind(bind.parse().unwrap()).expect("binds");
        let address = socket.local_addr().expect("address");
        let node = NodeId::new(name).expect("name");
        (
            SealedSocket::new(&socket, keys, "c", &node, Incarnation(1))
                .expect("failed to create gossip socket"),
            address,
        )
    }

    async fn recv(socket: &mut SealedSocket) -> (SocketAddr, Vec<u8>) {
        tokio::time::timeout(Duration::from_secs(20), socket.receive())
            .await
            .expect("timed out waiting for a packet")
    }

    #[tokio::test]
    async fn socket_follows_key_rotation() {
        let old = ClusterKey::generate();
        let new = ClusterKey::generate();
        let keys_a = LiveKeyRing::from(&old);
        let keys_b = LiveKeyRing::from(&old);
        let (mut a, _) = socket("127.0.0.1:0", &keys_a, "a").await;
        let (mut b, to) = socket("127.0.0.1:0", &keys_b, "b").await;

        let mut seq = 0u8;
        let mut assert_delivered = async |a: &mut SealedSocket, b: &mut SealedSocket| {
            seq += 1;
            a.send(to, &[seq]);
            assert_eq!(recv(b).await.1, [seq]);
        };
        assert_delivered(&mut a, &mut b).await;

        for keys in [&keys_b, &keys_a] {
            keys.update(|ring| ring.add(new.clone())).expect("added");
            assert_delivered(&mut a, &mut b).await;
        }

        for keys in [&keys_a, &keys_b] {
            keys.update(|ring| ring.promote(new.id()))
                .expect("key should become the primary key");
            assert_delivered(&mut a, &mut b).await;
        }

        keys_b
            .update(|ring| ring.remove(old.id()))
            .expect("removed");
        assert_delivered(&mut a, &mut b).await;

        // A node that missed the rotation is rejected and its address is reported.
        let (mut late, _) = socket("127.0.0.1:0", &LiveKeyRing::from(&old), "c").await;
        let mut unknown_senders = keys_b.unknown_key_senders();
        late.send(to, b"late");
        a.send(to, b"after");
        assert_eq!(recv(&mut b).await.1, b"after");
        assert!(unknown_senders.borrow_and_update().is_some());
    }

    #[tokio::test]
    #[ignore = "needs IPv6"]
    async fn dual_stack_socket_supports_ipv4() {
        let keys = LiveKeyRing::from(&ClusterKey::generate());
        let (mut ipv4, ipv4_address) = socket("127.0.0.1:0", &keys, "four").await;
        std::net::UdpSocket::bind("[::]:0")
            .expect("this test needs IPv6; see docs/development/testing.md");
        let (mut dual_stack, dual_stack_address) = socket("[::]:0", &keys, "all").await;
        ipv4.send(
            SocketAddr::from(([127, 0, 0, 1], dual_stack_address.port())),
            b"to all",
        );
        assert_eq!(
            recv(&mut dual_stack).await,
            (ipv4_address, b"to all".to_vec()),
            "as an IPv4 address"
        );
        dual_stack.send(ipv4_address, b"back");
        assert_eq!(recv(&mut ipv4).await.1, b"back");
    }
}
