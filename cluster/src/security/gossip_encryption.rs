//! Authenticated encryption and replay protection for gossip datagrams.
//!
//! ```text
//! version (1 B) | key ID (4 B) | sender ID (8 B) | counter (8 B) | ciphertext | tag (16 B)
//! ```
//!
//! The cipher is ChaCha20-Poly1305 with a per-sender key, HKDF-SHA256(gossip key, sender), and the
//! counter as nonce. The header and cluster name are associated data. Sender IDs include a
//! per-process random salt, so a restarted node never reuses a key, even without a data directory.
//!
//! A receiver that just started has no replay state and accepts a previously captured packet once.
//! Gossip tolerates this because member updates are versioned, so newer ones override the replay.

use std::collections::HashMap;

use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use bytes::Buf;
use starling_ids::{Incarnation, NodeId};
use thiserror::Error;
use twox_hash::XxHash3_64;

use super::hkdf;

/// Bytes added to each payload.
pub const OVERHEAD: usize = HEADER_LEN + TAG_LEN;
/// Maximum encrypted datagram size, below the smallest common path MTU of IPv6 tunnels.
pub const MAX_DATAGRAM_BYTES: usize = 1400;
/// Maximum number of senders with replay state.
const MAX_SENDERS: usize = 16_384;
/// Number of recent counters that may arrive out of order.
const REPLAY_WINDOW: u64 = 1024;

const VERSION: u8 = 1;
const HEADER_LEN: usize = 1 + 4 + 8 + 8;
const TAG_LEN: usize = 16;

/// Reason for dropping a datagram, reported in `starling_gossip_packets_dropped_total`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Error)]
pub enum DropReason {
    /// The datagram is too short to hold a header and an authentication tag.
    #[error("datagram is too short")]
    TooShort,
    /// The datagram is longer than [`MAX_DATAGRAM_BYTES`].
    #[error("datagram exceeds the size limit")]
    Oversized,
    /// Unsupported format version.
    #[error("unknown datagram version")]
    UnknownVersion,
    /// Encrypted with a key that is not in the local ring.
    #[error("datagram uses an unknown key")]
    UnknownKey,
    /// Authentication failed: the datagram was modified or belongs to another cluster.
    #[error("datagram authentication failed")]
    Forged,
    /// A duplicate, or older than the replay window.
    #[error("replayed datagram")]
    Replayed,
    /// Authentic, but not a gossip message.
    #[error("not a gossip message")]
    Malformed,
}

impl DropReason {
    /// Returns the metric label value.
    pub const fn label(self) -> &'static str {
        match self {
            Self::TooShort => "short",
            Self::Oversized => "oversized",
            Self::UnknownVersion => "version",
            Self::UnknownKey => "unknown_key",
            Self::Forged => "forged",
            Self::Replayed => "replayed",
            Self::Malformed => "malformed",
        }
    }
}

/// Uniquely identifies a sending process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SenderId(u64);

impl SenderId {
    /// Derives the ID. `salt` must be freshly randomized at every process start.
    pub fn new(node: &NodeId, incarnation: Incarnation, salt: u64) -> Self {
        let mut input = node.as_str().as_bytes().to_vec();
        input.extend_from_slice(&incarnation.0.to_be_bytes());
        Self(XxHash3_64::oneshot_with_seed(salt, &input))
    }
}

/// A 256-bit gossip key and its public ID.
#[derive(Clone, derive_more::Debug)]
#[debug("GossipKey({:08x})", self.id)]
pub struct GossipKey {
    id: u32,
    secret: [u8; 32],
}

impl Drop for GossipKey {
    fn drop(&mut self) {
        super::keys::cluster_key::zeroize(&mut self.secret);
    }
}

impl GossipKey {
    /// Wraps a gossip-specific secret derived from the cluster key, and derives its ID.
    pub fn new(secret: [u8; 32]) -> Self {
        let id = hkdf::derive(&[], &secret, &[b"starling gossip key id"]);
        Self {
            id: u32::from_be_bytes(id),
            secret,
        }
    }

    fn cipher(&self, sender: SenderId) -> Cipher {
        let info: [&[u8]; 2] = [b"starling gossip sender", &sender.0.to_be_bytes()];
        let mut key: [u8; 32] = hkdf::derive(&[], &self.secret, &info);
        let aead_key = UnboundKey::new(&CHACHA20_POLY1305, &key).map(LessSafeKey::new);
        super::keys::cluster_key::zeroize(&mut key);
        debug_assert!(aead_key.is_ok(), "any 32-byte key is valid");
        Cipher(aead_key.ok())
    }
}

/// Per-sender AEAD key. Key construction cannot fail in practice; if it did (`None`), every
/// datagram would be dropped.
struct Cipher(Option<LessSafeKey>);

impl Cipher {
    /// Encrypts `message` in place and appends the tag.
    fn seal(&self, counter: u64, aad: &[u8], message: &mut Vec<u8>) -> Result<(), DropReason> {
        let key = self.0.as_ref().ok_or(DropReason::Oversized)?;
        key.seal_in_place_append_tag(nonce(counter), Aad::from(aad), message)
            .map_err(|_| DropReason::Oversized)
    }

    /// Verifies the tag and returns the plaintext.
    fn open(&self, counter: u64, aad: &[u8], sealed: &[u8]) -> Result<Vec<u8>, DropReason> {
        let key = self.0.as_ref().ok_or(DropReason::Forged)?;
        let mut message = sealed.to_vec();
        let plaintext_len = key
            .open_in_place(nonce(counter), Aad::from(aad), &mut message)
            .map_err(|_| DropReason::Forged)?
            .len();
        message.truncate(plaintext_len);
        Ok(message)
    }
}

/// Encrypts outgoing gossip.
#[derive(derive_more::Debug)]
#[debug("GossipSealer({:08x}, {:?}, {})", self.key_id, self.sender, self.counter)]
pub struct GossipSealer {
    key_id: u32,
    cipher: Cipher,
    sender: SenderId,
    counter: u64,
    cluster: Vec<u8>,
}

impl GossipSealer {
    /// Creates a sealer for the primary `key`, bound to the cluster name.
    pub fn new(key: &GossipKey, cluster: &str, sender: SenderId) -> Self {
        Self {
            key_id: key.id,
            cipher: key.cipher(sender),
            sender,
            counter: 0,
            cluster: cluster.as_bytes().to_vec(),
        }
    }

    /// Switches keys. The counter is not reset, so that returning to an earlier key cannot reuse a
    /// nonce.
    pub fn set_key(&mut self, key: &GossipKey) {
        if key.id != self.key_id {
            self.key_id = key.id;
            self.cipher = key.cipher(self.sender);
        }
    }

    /// Encrypts `payload`, adding [`OVERHEAD`] bytes. Fails if the result would exceed
    /// [`MAX_DATAGRAM_BYTES`].
    pub fn seal(&mut self, payload: &[u8]) -> Result<Vec<u8>, DropReason> {
        if payload.len() + OVERHEAD > MAX_DATAGRAM_BYTES {
            return Err(DropReason::Oversized);
        }
        self.counter += 1;
        let mut datagram = Vec::with_capacity(payload.len() + OVERHEAD);
        let mut sealed = payload.to_vec();
        datagram.push(VERSION);
        datagram.extend_from_slice(&self.key_id.to_be_bytes());
        datagram.extend_from_slice(&self.sender.0.to_be_bytes());
        datagram.extend_from_slice(&self.counter.to_be_bytes());
        let aad = aad(&datagram, &self.cluster);
        self.cipher.seal(self.counter, &aad, &mut sealed)?;
        datagram.extend_from_slice(&sealed);
        Ok(datagram)
    }
}

/// Decrypts incoming gossip with any key in the ring and rejects replays.
#[derive(derive_more::Debug)]
#[debug("GossipOpener({:?}, {} senders)", self.keys, self.senders.len())]
pub struct GossipOpener {
    keys: Vec<GossipKey>,
    cluster: Vec<u8>,
    senders: HashMap<(u32, SenderId), SenderState>,
    /// Logical clock for LRU eviction of senders.
    clock: u64,
    max_senders: usize,
}

struct SenderState {
    cipher: Cipher,
    window: ReplayWindow,
    last_seen: u64,
}

impl GossipOpener {
    /// Creates an opener that accepts any of `keys`.
    pub fn new(keys: Vec<GossipKey>, cluster: &str) -> Self {
        Self {
            keys,
            cluster: cluster.as_bytes().to_vec(),
            senders: HashMap::new(),
            clock: 0,
            max_senders: MAX_SENDERS,
        }
    }

    /// Replaces the accepted keys, preserving replay state for keys that remain.
    pub fn set_keys(&mut self, keys: Vec<GossipKey>) {
        self.senders
            .retain(|(key_id, _), _| keys.iter().any(|key| key.id == *key_id));
        self.keys = keys;
    }

    /// Authenticates and decrypts a datagram, rejecting replays.
    pub fn open(&mut self, datagram: &[u8]) -> Result<Vec<u8>, DropReason> {
        let (key_id, sender, counter) = parse_header(datagram)?;
        let aad = aad(&datagram[..HEADER_LEN], &self.cluster);
        let sealed = &datagram[HEADER_LEN..];

        self.clock += 1;
        if let Some(state) = self.senders.get_mut(&(key_id, sender)) {
            state.window.check(counter)?;
            let payload = state.cipher.open(counter, &aad, sealed)?;
            state.window.mark_seen(counter);
            state.last_seen = self.clock;
            return Ok(payload);
        }

        // Allocate sender state only after authentication.
        let key = self
            .keys
            .iter()
            .find(|key| key.id == key_id)
            .ok_or(DropReason::UnknownKey)?;
        let cipher = key.cipher(sender);
        let payload = cipher.open(counter, &aad, sealed)?;

        let mut window = ReplayWindow::default();
        window.mark_seen(counter);

        self.evict_if_full();
        let state = SenderState {
            cipher,
            window,
            last_seen: self.clock,
        };
        self.senders.insert((key_id, sender), state);
        Ok(payload)
    }

    /// Evicts the least recently seen eighth of the senders.
    fn evict_if_full(&mut self) {
        if self.senders.len() < self.max_senders {
            return;
        }
        let mut last_seen: Vec<u64> = self
            .senders
            .values()
            .map(|sender| sender.last_seen)
            .collect();
        last_seen.sort_unstable();
        let cutoff = last_seen[(last_seen.len() / 8).max(1).min(last_seen.len() - 1)];
        self.senders.retain(|_, sender| sender.last_seen >= cutoff);
    }
}

fn parse_header(datagram: &[u8]) -> Result<(u32, SenderId, u64), DropReason> {
    if datagram.len() > MAX_DATAGRAM_BYTES {
        return Err(DropReason::Oversized);
    }
    if datagram.len() < OVERHEAD {
        return Err(DropReason::TooShort);
    }
    let mut header = &datagram[..HEADER_LEN];
    if header.get_u8() != VERSION {
        return Err(DropReason::UnknownVersion);
    }
    let key_id = header.get_u32();
    let sender = SenderId(header.get_u64());
    let counter = header.get_u64();
    Ok((key_id, sender, counter))
}

fn nonce(counter: u64) -> Nonce {
    let mut nonce = [0u8; 12];
    nonce[4..].copy_from_slice(&counter.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}

fn aad(header: &[u8], cluster: &[u8]) -> Vec<u8> {
    [header, cluster].concat()
}

/// Sliding bitmap of received counters, indexed by `counter % REPLAY_WINDOW`.
#[derive(Default)]
struct ReplayWindow {
    newest: u64,
    seen: [u64; BITMAP_LEN],
}

const BITMAP_LEN: usize = (REPLAY_WINDOW / 64) as usize;

impl ReplayWindow {
    fn check(&self, counter: u64) -> Result<(), DropReason> {
        let too_old = counter == 0 || counter.saturating_add(REPLAY_WINDOW) <= self.newest;
        if too_old || (counter <= self.newest && self.is_seen(counter)) {
            return Err(DropReason::Replayed);
        }
        Ok(())
    }

    fn mark_seen(&mut self, counter: u64) {
        if counter > self.newest {
            if counter - self.newest >= REPLAY_WINDOW {
                self.seen = [0; BITMAP_LEN];
            } else {
                for skipped in self.newest + 1..counter {
                    let (word, bit) = Self::bit_position(skipped);
                    self.seen[word] &= !(1 << bit);
                }
            }
            self.newest = counter;
        }
        let (word, bit) = Self::bit_position(counter);
        self.seen[word] |= 1 << bit;
    }

    fn is_seen(&self, counter: u64) -> bool {
        let (word, bit) = Self::bit_position(counter);
        self.seen[word] >> bit & 1 == 1
    }

    fn bit_position(counter: u64) -> (usize, u64) {
        let index = counter % REPLAY_WINDOW;
        ((index / 64) as usize, index % 64)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn pair(sender: u64) -> (GossipSealer, GossipOpener) {
        let key = GossipKey::new([7; 32]);
        (
            GossipSealer::new(&key, "c", SenderId(sender)),
            GossipOpener::new(vec![key], "c"),
        )
    }

    #[test]
    fn round_trips_and_rejects_replay() {
        let (mut sealer, mut opener) = pair(1);
        for length in [0, 1, 1000, MAX_DATAGRAM_BYTES - OVERHEAD] {
            let payload = vec![length as u8; length];
            let datagram = sealer.seal(&payload).expect("encryption should succeed");
            assert_eq!(datagram.len(), length + OVERHEAD);
            assert_eq!(
                opener.open(&datagram).expect("decryption should succeed"),
                payload
            );
            assert_eq!(opener.open(&datagram), Err(DropReason::Replayed));
        }
        assert_eq!(
            sealer.seal(&[0; MAX_DATAGRAM_BYTES]),
            Err(DropReason::Oversized)
        );
    }

    /// The wire format must stay stable across releases and crypto libraries.
    #[test]
    fn datagram_matches_golden_bytes() {
        let (mut sealer, _) = pair(0x0102_0304_0506_0708);
        let hex: String = sealer
            .seal(b"hello")
            .expect("encryption should succeed")
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        assert_eq!(
            hex,
            "0182d6eb7101020304050607080000000000000001bc90fb74b680cba39f3ecbb3cf52a853702074da3c"
        );
    }

    #[test]
    fn distinguishes_key_cluster_version_and_length_errors() {
        let (mut sealer, mut opener) = pair(1);
        let datagram = sealer.seal(b"hello").expect("encryption should succeed");
        let mut other_key = GossipOpener::new(vec![GossipKey::new([8; 32])], "c");
        assert_eq!(other_key.open(&datagram), Err(DropReason::UnknownKey));
        let mut other_cluster = GossipOpener::new(vec![GossipKey::new([7; 32])], "d");
        assert_eq!(other_cluster.open(&datagram), Err(DropReason::Forged));
        let mut wrong_version = datagram.clone();
        wrong_version[0] = 9;
        assert_eq!(opener.open(&wrong_version), Err(DropReason::UnknownVersion));
        assert_eq!(
            opener.open(&datagram[..OVERHEAD - 1]),
            Err(DropReason::TooShort)
        );
        assert_eq!(
            opener.open(&[1; MAX_DATAGRAM_BYTES + 1]),
            Err(DropReason::Oversized)
        );
        assert!(
            opener.open(&datagram).is_ok(),
            "rejected datagrams must not affect replay state"
        );
    }

    #[test]
    fn both_keys_are_accepted_during_a_rotation() {
        let old = GossipKey::new([1; 32]);
        let new = GossipKey::new([2; 32]);
        let mut opener = GossipOpener::new(vec![new.clone(), old.clone()], "c");
        for key in [&old, &new] {
            let mut sealer = GossipSealer::new(key, "c", SenderId(5));
            let datagram = sealer.seal(b"x").expect("encryption should succeed");
            assert_eq!(
                opener.open(&datagram).expect("decryption should succeed"),
                b"x"
            );
        }
    }

    #[test]
    fn accepts_reordering_only_within_window() {
        let (mut sealer, mut opener) = pair(1);
        let datagrams: Vec<_> = (0..REPLAY_WINDOW + 10)
            .map(|_| sealer.seal(b"x").expect("encryption should succeed"))
            .collect();
        let last = datagrams.len() - 1;
        assert!(opener.open(&datagrams[last]).is_ok());
        assert_eq!(
            opener.open(&datagrams[0]),
            Err(DropReason::Replayed),
            "older than the window"
        );
        let inside = last - REPLAY_WINDOW as usize + 1;
        assert!(opener.open(&datagrams[inside]).is_ok());
        assert_eq!(opener.open(&datagrams[inside]), Err(DropReason::Replayed));
        assert!(opener.open(&datagrams[inside + 1]).is_ok());
    }

    #[test]
    fn evicts_least_recently_seen_senders() {
        let key = GossipKey::new([7; 32]);
        let mut opener = GossipOpener::new(vec![key.clone()], "c");
        opener.max_senders = 64;
        let mut active = GossipSealer::new(&key, "c", SenderId(0));
        for sender in 1..1000 {
            let mut sealer = GossipSealer::new(&key, "c", SenderId(sender));
            assert!(
                opener
                    .open(&sealer.seal(b"x").expect("encryption should succeed"))
                    .is_ok()
            );
            assert!(
                opener
                    .open(&active.seal(b"x").expect("encryption should succeed"))
                    .is_ok()
            );
            assert!(opener.senders.len() <= 64);
        }
        assert!(opener.senders.contains_key(&(key.id, SenderId(0))));
    }

    #[test]
    fn sender_id_depends_on_incarnation_and_salt() {
        let node = NodeId::new("w1").expect("valid node name");
        let one = SenderId::new(&node, Incarnation(1), 11);
        assert_ne!(one, SenderId::new(&node, Incarnation(1), 12));
        assert_ne!(one, SenderId::new(&node, Incarnation(2), 11));
    }

    proptest! {
        #[test]
        fn random_bytes_are_dropped(noise in proptest::collection::vec(any::<u8>(), 0..1600)) {
            let (_, mut opener) = pair(1);
            prop_assert!(opener.open(&noise).is_err());
            prop_assert_eq!(opener.senders.len(), 0);
        }

        #[test]
        fn single_bit_flip_is_detected(payload in proptest::collection::vec(any::<u8>(), 0..200), index in any::<prop::sample::Index>(), bit in 0..8u8) {
            let (mut sealer, mut opener) = pair(3);
                        let mut datagram = sealer.seal(&payload).expect("encryption should succeed");
            let index = index.index(datagram.len());
            datagram[index] ^= 1 << bit;
            prop_assert!(opener.open(&datagram).is_err());
            datagram[index] ^= 1 << bit;
                        prop_assert_eq!(opener.open(&datagram).expect("decryption should succeed"), payload);
        }

        #[test]
        fn each_counter_passes_at_most_once(counters in proptest::collection::vec(1..3000u64, 1..400)) {
            let mut window = ReplayWindow::default();
            let mut accepted = std::collections::BTreeSet::new();
            for counter in counters {
                if window.check(counter).is_ok() {
                    prop_assert!(accepted.insert(counter));
                    window.mark_seen(counter);
                } else {
                    let newest = accepted.last().copied().unwrap_or(0);
                    prop_assert!(accepted.contains(&counter) || counter + REPLAY_WINDOW <= newest);
                }
            }
        }
    }
}
