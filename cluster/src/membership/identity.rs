//! Member identity, and precedence between identities that share a name.

use std::cell::RefCell;
use std::collections::HashMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr, SocketAddrV4, SocketAddrV6};
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use starling_ids::{Incarnation, NodeId};
use twox_hash::XxHash3_64;

/// Identity of a member in gossip.
///
/// The `foca` SWIM library identifies members by node name, so a node that restarts on another host
/// or port is the same member.
///
/// The struct is kept small, with the key first, because foca scans its member list for every
/// packet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Wire", into = "Wire")]
pub struct Identity {
    key: NameKey,
    /// Node name. `None` matches any node, and is used only to contact a seed whose name is not yet
    /// known.
    pub node: Option<NodeId>,
    address: CompactAddr,
    /// Boot counter of the process.
    pub incarnation: Incarnation,
    /// Rejoin counter: incremented when the process rejoins after being declared down.
    pub generation: u32,
}

/// 64-bit hash of a node name, used as foca's address type.
///
/// 0 is a wildcard that equals every key, so equality is deliberately not transitive. A collision
/// occurs in about one of 10^11 clusters of 10,000 nodes and is treated as a name conflict.
#[derive(Debug, Clone, Copy)]
pub struct NameKey(u64);

impl PartialEq for NameKey {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0 || self.0 == 0 || other.0 == 0
    }
}

impl Eq for NameKey {}

impl NameKey {
    /// Hashes a name. The result is nonzero and the same on every node.
    pub fn from_name(node: &NodeId) -> Self {
        Self(XxHash3_64::oneshot(node.as_str().as_bytes()).max(1))
    }

    /// Returns the raw hash.
    pub fn as_u64(self) -> u64 {
        self.0
    }
}

/// Socket address in 16 bytes instead of 32, optimized for IPv4.
#[derive(Debug, Clone, PartialEq, Eq)]
enum CompactAddr {
    V4(SocketAddrV4),
    V6(Arc<SocketAddrV6>),
}

/// Stable hash of an address. Distinguishes processes that share a name and an incarnation.
pub fn address_hash(address: SocketAddr) -> u32 {
    let mut bytes = [0; 18];
    match address.ip() {
        IpAddr::V4(ip) => bytes[..4].copy_from_slice(&ip.octets()),
        IpAddr::V6(ip) => bytes[..16].copy_from_slice(&ip.octets()),
    }
    bytes[16..].copy_from_slice(&address.port().to_be_bytes());
    (XxHash3_64::oneshot(&bytes) >> 32) as u32
}

#[derive(Serialize, Deserialize)]
struct Wire {
    node: WireName,
    address: SocketAddr,
    incarnation: Incarnation,
    generation: u32,
}

/// Serialized node name. The wildcard is the empty string.
struct WireName(Option<NodeId>);

impl Serialize for WireName {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.0.as_ref().map_or("", NodeId::as_str))
    }
}

impl<'de> Deserialize<'de> for WireName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_str(NameVisitor)
    }
}

struct NameVisitor;

impl de::Visitor<'_> for NameVisitor {
    type Value = WireName;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a node name or an empty string")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<WireName, E> {
        if text.is_empty() {
            return Ok(WireName(None));
        }
        intern(text)
            .map(|node| WireName(Some(node)))
            .map_err(E::custom)
    }
}

/// The intern table is cleared when it reaches this size.
const MAX_INTERNED_NAMES: usize = 32_768;

/// Interns a name per thread, since packets mostly repeat known names.
fn intern(text: &str) -> Result<NodeId, starling_ids::NameError> {
    thread_local! {
        static NAMES: RefCell<HashMap<u64, NodeId>> = RefCell::default();
    }
    let hash = XxHash3_64::oneshot(text.as_bytes());
    NAMES.with_borrow_mut(|names| {
        if let Some(cached) = names.get(&hash).filter(|cached| cached.as_str() == text) {
            return Ok(cached.clone());
        }
        let node = NodeId::new(text)?;
        if names.len() >= MAX_INTERNED_NAMES {
            names.clear();
        }
        names.insert(hash, node.clone());
        Ok(node)
    })
}

impl From<Wire> for Identity {
    fn from(wire: Wire) -> Self {
        Self::from_parts(wire.node.0, wire.address, wire.incarnation, wire.generation)
    }
}

impl From<Identity> for Wire {
    fn from(identity: Identity) -> Self {
        Self {
            address: identity.address(),
            node: WireName(identity.node),
            incarnation: identity.incarnation,
            generation: identity.generation,
        }
    }
}

impl Identity {
    /// Creates an identity with generation 0.
    pub fn new(node: NodeId, address: SocketAddr, incarnation: Incarnation) -> Self {
        Self::from_parts(Some(node), address, incarnation, 0)
    }

    fn from_parts(
        node: Option<NodeId>,
        address: SocketAddr,
        incarnation: Incarnation,
        generation: u32,
    ) -> Self {
        let key = node.as_ref().map_or(NameKey(0), NameKey::from_name);
        let compact = match address {
            SocketAddr::V4(address) => CompactAddr::V4(address),
            SocketAddr::V6(address) => CompactAddr::V6(Arc::new(address)),
        };
        Self {
            key,
            node,
            address: compact,
            incarnation,
            generation,
        }
    }

    /// Replaces the generation.
    #[must_use]
    pub fn with_generation(self, generation: u32) -> Self {
        Self { generation, ..self }
    }

    /// Advertised address, used for both UDP gossip and TCP connections.
    pub fn address(&self) -> SocketAddr {
        match &self.address {
            CompactAddr::V4(address) => SocketAddr::V4(*address),
            CompactAddr::V6(address) => SocketAddr::V6(**address),
        }
    }

    /// Hash of the name, or 0 for a wildcard.
    pub fn key(&self) -> u64 {
        self.key.0
    }

    /// Creates an identity that matches any node at `address`, for announcing to a seed of unknown
    /// name.
    pub fn wildcard(address: SocketAddr) -> Self {
        Self::from_parts(None, address, Incarnation(0), 0)
    }

    /// Whether the identities are equal apart from the generation.
    pub fn same_process(&self, other: &Self) -> bool {
        self.node == other.node
            && self.incarnation == other.incarnation
            && self.address == other.address
    }

    /// Whether this identity takes precedence over `other` of the same name. Compares incarnation,
    /// then generation, then address as a deterministic tiebreaker.
    pub fn supersedes(&self, other: &Self) -> bool {
        let rank = |id: &Self| (id.incarnation, id.generation, id.address());
        rank(self) > rank(other)
    }
}

impl foca::Identity for Identity {
    type Addr = NameKey;

    fn renew(&self) -> Option<Self> {
        let generation = self.generation.checked_add(1)?;
        Some(self.clone().with_generation(generation))
    }

    fn addr(&self) -> NameKey {
        self.key
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        self.supersedes(adversary)
    }
}

#[cfg(test)]
mod tests {
    use foca::Identity as _;
    use proptest::prelude::*;

    use super::*;

    fn identity(name: &str, port: u16, boot: u64) -> Identity {
        Identity::new(
            NodeId::new(name).expect("name"),
            SocketAddr::from(([10, 0, 0, 1], port)),
            Incarnation(boot),
        )
    }

    #[test]
    fn restart_at_new_address_supersedes_old_identity() {
        let before = identity("w1", 1, 1);
        let after = identity("w1", 2, 2);
        assert_eq!(before.addr(), after.addr());
        assert!(after.win_addr_conflict(&before));
        assert!(!before.win_addr_conflict(&after));
        assert_ne!(before.addr(), identity("w2", 1, 1).addr());
    }

    #[test]
    fn incarnation_takes_precedence_over_generation() {
        let before = identity("w1", 1, 1);
        let renewed = before.renew().expect("renews");
        assert!(renewed.win_addr_conflict(&before));
        assert!(renewed.same_process(&before));
        assert!(identity("w1", 1, 2).win_addr_conflict(&renewed));
    }

    #[test]
    fn wildcard_matches_any_name() {
        let seed = Identity::wildcard(SocketAddr::from(([10, 0, 0, 9], 1)));
        assert_eq!(seed.addr(), identity("w1", 1, 1).addr());
    }

    #[test]
    fn identity_is_compact_and_round_trips() {
        assert!(
            size_of::<Identity>() <= 56,
            "{} bytes for each member of each node",
            size_of::<Identity>()
        );
        assert!(size_of::<foca::Member<Identity>>() <= 64);
        let ipv6 = Identity::new(
            NodeId::new("w6").expect("name"),
            "[fe80::1]:7".parse().expect("address"),
            Incarnation(9),
        );
        for identity in [
            identity("w1", 1, 3),
            ipv6,
            Identity::wildcard(SocketAddr::from(([10, 0, 0, 9], 1))),
        ] {
            let bytes = rmp_serde::to_vec(&identity).expect("encodes");
            assert_eq!(
                starling_codec::decode::<Identity>(&bytes).expect("decodes"),
                identity
            );
        }
    }

    proptest! {
        #[test]
        fn exactly_one_of_two_claims_wins(a in (0..3u64, 0..3u32, 1..4u16), b in (0..3u64, 0..3u32, 1..4u16)) {
            let make = |(boot, generation, port)| Identity { generation, ..identity("w1", port, boot) };
            let one = make(a);
            let two = make(b);
            prop_assert_eq!(one.supersedes(&two) || two.supersedes(&one), one != two);
            prop_assert!(!(one.supersedes(&two) && two.supersedes(&one)));
        }
    }
}
