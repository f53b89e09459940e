//! The key ring: all keys that a node accepts, with one primary key for outgoing traffic.
//!
//! Rings are immutable and totally ordered. Each change returns a ring with a higher version. Files
//! and key exchanges use one of two text formats:
//!
//! ```text
//! starling cluster key v1             starling cluster key ring v1
//! <64 hex digits>                     version <number>
//!                                     primary <64 hex digits>
//!                                     key <64 hex digits>
//! ```

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use thiserror::Error;

use super::cluster_key::SecretText;
use crate::security::{ClusterKey, GossipKey, KeyId};

/// Maximum number of keys in a ring. A rotation needs two.
pub const MAX_KEYS: usize = 8;

/// First line of a file with one key.
const HEADER_KEY: &str = "starling cluster key v1";
/// First line of a file with a ring.
const HEADER_RING: &str = "starling cluster key ring v1";

/// An invalid key ring update.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum KeyRingError {
    /// The key is already in the ring.
    #[error("key {0} is already in the ring")]
    Duplicate(KeyId),
    /// The key is not in the ring.
    #[error("key {0} is not in the ring; check `starling keys list`")]
    Unknown(KeyId),
    /// The primary key cannot be removed.
    #[error("key {0} is the one in use; promote another key with `starling keys use` first")]
    CannotRemovePrimary(KeyId),
    /// The key to promote is already the primary.
    #[error("key {0} is already the primary")]
    AlreadyPrimary(KeyId),
    /// The ring already has [`MAX_KEYS`] keys.
    #[error("a ring holds at most {MAX_KEYS} keys; remove one first")]
    Full,
}

/// The text is neither a valid key nor a valid ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error(
    "not a cluster key: expected the line \"starling cluster key v1\" and then 64 hex digits, or a key ring; if the file has a later version, upgrade this node"
)]
pub struct ParseKeyRingError;

/// A versioned, non-empty set of cluster keys. Cheap to clone.
#[derive(Clone, derive_more::Debug)]
#[debug("KeyRing({self})")]
pub struct KeyRing {
    version: u64,
    /// Primary first.
    keys: Vec<ClusterKey>,
    /// File to which updates are persisted.
    pub(super) file: Option<Arc<Path>>,
}

/// Formats as `v3 1a2b3c4d* 9f8e7d6c`: the version, then the key IDs, with `*` after the primary
/// key.
impl fmt::Display for KeyRing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "v{} {}*", self.version, self.primary().id())?;
        self.keys
            .iter()
            .skip(1)
            .try_for_each(|key| write!(f, " {}", key.id()))
    }
}

impl From<ClusterKey> for KeyRing {
    fn from(key: ClusterKey) -> Self {
        Self {
            version: 0,
            keys: vec![key],
            file: None,
        }
    }
}

impl From<&ClusterKey> for KeyRing {
    fn from(key: &ClusterKey) -> Self {
        key.clone().into()
    }
}

impl From<&KeyRing> for KeyRing {
    fn from(ring: &KeyRing) -> Self {
        ring.clone()
    }
}

impl KeyRing {
    /// Returns the version, which starts at 0 and is incremented on every change.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the key used to encrypt and sign.
    pub fn primary(&self) -> &ClusterKey {
        // Every constructor adds a primary key, and the primary cannot be removed.
        &self.keys[0]
    }

    /// All keys that are accepted, the primary first.
    pub fn keys(&self) -> &[ClusterKey] {
        &self.keys
    }

    /// Returns the key IDs, primary first.
    pub fn ids(&self) -> Vec<KeyId> {
        self.keys.iter().map(ClusterKey::id).collect()
    }

    /// Returns whether the ring accepts this key.
    pub fn contains(&self, id: KeyId) -> bool {
        self.keys.iter().any(|key| key.id() == id)
    }

    /// Returns whether this ring should replace `other`. The higher version wins; key IDs break
    /// ties between concurrent updates deterministically.
    pub fn supersedes(&self, other: &Self) -> bool {
        (self.version, self.ids()) > (other.version, other.ids())
    }

    /// Returns a ring with `key` added as a secondary key.
    pub fn add(&self, key: ClusterKey) -> Result<Self, KeyRingError> {
        if self.contains(key.id()) {
            return Err(KeyRingError::Duplicate(key.id()));
        }
        if self.keys.len() >= MAX_KEYS {
            return Err(KeyRingError::Full);
        }
        let mut next = self.next_version();
        next.keys.push(key);
        Ok(next)
    }

    /// Returns a ring with `id` as the primary key.
    pub fn promote(&self, id: KeyId) -> Result<Self, KeyRingError> {
        let index = self.position(id)?;
        if index == 0 {
            return Err(KeyRingError::AlreadyPrimary(id));
        }
        let mut next = self.next_version();
        let key = next.keys.remove(index);
        next.keys.insert(0, key);
        Ok(next)
    }

    /// Returns a ring without the secondary key `id`.
    pub fn remove(&self, id: KeyId) -> Result<Self, KeyRingError> {
        let index = self.position(id)?;
        if index == 0 {
            return Err(KeyRingError::CannotRemovePrimary(id));
        }
        let mut next = self.next_version();
        next.keys.remove(index);
        Ok(next)
    }

    pub(super) fn with_file(self, file: Option<Arc<Path>>) -> Self {
        Self { file, ..self }
    }

    fn position(&self, id: KeyId) -> Result<usize, KeyRingError> {
        let index = self.keys.iter().position(|key| key.id() == id);
        index.ok_or(KeyRingError::Unknown(id))
    }

    fn next_version(&self) -> Self {
        Self {
            version: self.version.saturating_add(1),
            ..self.clone()
        }
    }

    /// Parses the contents of a key file and zeroizes `text`.
    pub fn from_text(text: String) -> Result<Self, ParseKeyRingError> {
        Self::parse(SecretText(text).as_str())
    }

    /// Serializes the ring, including its secrets. The caller must send the text only over TLS and
    /// should zeroize it afterward.
    pub fn to_text(&self) -> String {
        self.to_secret_text().as_str().to_owned()
    }

    /// Derives the gossip keys, primary first.
    pub fn gossip_keys(&self) -> Vec<GossipKey> {
        self.keys
            .iter()
            .map(|key| GossipKey::new(key.derive("gossip")))
            .collect()
    }

    /// Serializes the ring, including its secrets.
    pub(crate) fn to_secret_text(&self) -> SecretText {
        // Preallocate, because reallocation would leave copies of the secrets in freed memory.
        let mut text = String::with_capacity(64 + self.keys.len() * 80);
        let single = self.version == 0 && self.keys.len() == 1;
        if single {
            text.push_str(HEADER_KEY);
            text.push('\n');
        } else {
            text.push_str(&format!("{HEADER_RING}\nversion {}\n", self.version));
        }
        for (index, key) in self.keys.iter().enumerate() {
            if !single {
                text.push_str(if index == 0 { "primary " } else { "key " });
            }
            key.write_hex(&mut text);
            text.push('\n');
        }
        SecretText(text)
    }

    /// Parses the output of [`Self::to_secret_text`].
    pub(crate) fn parse(text: &str) -> Result<Self, ParseKeyRingError> {
        let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
        let ring = match lines.next() {
            Some(HEADER_KEY) => lines.next().and_then(ClusterKey::from_hex).map(Self::from),
            Some(HEADER_RING) => Self::parse_ring(&mut lines),
            _ => None,
        };
        if lines.next().is_some() {
            Err(ParseKeyRingError)
        } else {
            ring.ok_or(ParseKeyRingError)
        }
    }

    fn parse_ring<'a>(lines: &mut impl Iterator<Item = &'a str>) -> Option<Self> {
        let version = lines.next()?.strip_prefix("version ")?.parse().ok()?;
        let primary = ClusterKey::from_hex(lines.next()?.strip_prefix("primary ")?)?;
        let mut ring = Self {
            version,
            keys: vec![primary],
            file: None,
        };
        for line in lines {
            let key = ClusterKey::from_hex(line.strip_prefix("key ")?)?;
            if ring.contains(key.id()) || ring.keys.len() >= MAX_KEYS {
                return None;
            }
            ring.keys.push(key);
        }
        Some(ring)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key(n: u8) -> ClusterKey {
        ClusterKey::from_bytes([n; 32])
    }

    #[test]
    fn rotation_adds_promotes_and_removes() {
        let old = key(1);
        let new = key(2);
        let ring = KeyRing::from(&old);
        assert_eq!((ring.version(), ring.ids()), (0, vec![old.id()]));
        assert_eq!(
            ring.promote(new.id()).unwrap_err(),
            KeyRingError::Unknown(new.id())
        );
        assert_eq!(
            ring.promote(old.id()).unwrap_err(),
            KeyRingError::AlreadyPrimary(old.id())
        );
        assert_eq!(
            ring.remove(old.id()).unwrap_err(),
            KeyRingError::CannotRemovePrimary(old.id())
        );

        let added = ring.add(new.clone()).unwrap();
        assert_eq!(
            (added.version(), added.ids()),
            (1, vec![old.id(), new.id()])
        );
        assert_eq!(
            added.add(new.clone()).unwrap_err(),
            KeyRingError::Duplicate(new.id())
        );
        assert!(added.contains(old.id()) && added.supersedes(&ring) && !ring.supersedes(&added));

        let promoted = added.promote(new.id()).unwrap();
        assert_eq!(promoted.ids(), [new.id(), old.id()]);
        assert_eq!(promoted.primary().id(), new.id());

        let removed = promoted.remove(old.id()).unwrap();
        assert_eq!((removed.version(), removed.ids()), (3, vec![new.id()]));
        assert!(!removed.contains(old.id()));

        assert_eq!(
            format!("{promoted}"),
            format!("v2 {}* {}", new.id(), old.id())
        );
    }

    #[test]
    fn full_ring_rejects_new_key() {
        let full = (1..MAX_KEYS).fold(KeyRing::from(key(0)), |ring, n| {
            ring.add(key(n as u8)).unwrap()
        });
        assert_eq!(full.add(key(200)).unwrap_err(), KeyRingError::Full);
        assert_eq!(
            KeyRing::parse(full.to_secret_text().as_str())
                .unwrap()
                .ids(),
            full.ids()
        );
    }

    #[test]
    fn concurrent_updates_are_totally_ordered() {
        let ring = KeyRing::from(key(1));
        let a = ring.add(key(2)).unwrap();
        let b = ring.add(key(3)).unwrap();
        assert_ne!(a.supersedes(&b), b.supersedes(&a));
        assert!(!a.supersedes(&a.clone()));
    }

    #[test]
    fn text_round_trips_in_both_formats() {
        let single = KeyRing::from(key(0xab));
        assert_eq!(
            single.to_secret_text().as_str(),
            format!("{HEADER_KEY}\n{}\n", "ab".repeat(32))
        );

        let ring = single.add(key(2)).unwrap().promote(key(2).id()).unwrap();
        assert!(
            ring.to_secret_text()
                .as_str()
                .starts_with("starling cluster key ring v1\nversion 2\nprimary 0202")
        );
        let parsed = KeyRing::parse(ring.to_secret_text().as_str()).unwrap();
        assert_eq!(
            (parsed.version(), parsed.ids()),
            (ring.version(), ring.ids())
        );
        assert!(!format!("{ring:?}").contains("abab") && !format!("{ring:?}").contains("0202"));

        // A rotated ring with one key keeps the ring format to preserve its version.
        let one = ring.remove(key(0xab).id()).unwrap();
        assert_eq!(
            KeyRing::parse(one.to_secret_text().as_str())
                .unwrap()
                .version(),
            3
        );
    }

    #[test]
    fn malformed_text_is_rejected() {
        let a = "ab".repeat(32);
        let b = "cd".repeat(32);

        for bad in [
            String::new(),
            a.clone(),
            format!("{HEADER_KEY}\n{}", &a[2..]),
            format!("{HEADER_KEY}\n{a}\n{a}"),
            format!("{HEADER_KEY}\n{}", "zz".repeat(32)),
            format!("{HEADER_KEY}\n+{}", &a[1..]),
            HEADER_RING.to_owned(),
            format!("{HEADER_RING}\nprimary {a}"),
            format!("{HEADER_RING}\nversion x\nprimary {a}"),
            format!("{HEADER_RING}\nversion 1\nkey {a}"),
            format!("{HEADER_RING}\nversion 1\nprimary {a}\nkey {a}"),
            format!("{HEADER_RING}\nversion 1\nprimary {a}\nprimary {b}"),
            format!("{HEADER_RING}\nversion 1\nprimary {a}\nkey {b}\nmore"),
        ] {
            assert_eq!(
                KeyRing::parse(&bad).unwrap_err(),
                ParseKeyRingError,
                "{bad}"
            );
        }
    }

    #[test]
    fn frozen_samples_open_whole_and_a_later_version_names_the_remedy() {
        let sample = starling_golden::stored_sample("cluster-key", 1);
        for (name, version, keys) in [
            ("cluster.key", 0, vec![key(1)]),
            ("ring.key", 1, vec![key(1), key(2)]),
        ] {
            let text = std::fs::read_to_string(sample.path().join(name)).unwrap();
            let ring = KeyRing::parse(&text).unwrap();
            assert_eq!(ring.version(), version);
            assert_eq!(ring.ids(), Vec::from_iter(keys.iter().map(ClusterKey::id)));
            assert_eq!(ring.to_secret_text().as_str(), text);

            let error = KeyRing::parse(&text.replace(" v1", " v2")).unwrap_err();
            assert!(error.to_string().contains("upgrade this node"));
        }
    }

    proptest! {
        #[test]
        fn parse_never_panics(text in "(starling cluster key( ring)? v1\n)?(version [0-9]{0,30}\n)?((primary |key )?[0-9a-f]{0,70}\n){0,12}") {
            if let Ok(ring) = KeyRing::parse(&text) {
                prop_assert!(ring.keys().len() <= MAX_KEYS);
            }
        }

        #[test]
        fn any_update_sequence_preserves_invariants(steps in proptest::collection::vec((0..3u8, 0..12u8), 0..40)) {
            let mut ring = KeyRing::from(key(0));
            for (step, n) in steps {
                let next = match step {
                    0 => ring.add(key(n)),
                    1 => ring.promote(key(n).id()),
                    _ => ring.remove(key(n).id()),
                };
                if let Ok(next) = next {
                    prop_assert!(next.supersedes(&ring) && !ring.supersedes(&next));
                    ring = next;
                }
                let mut ids = ring.ids();
                prop_assert_eq!(ids[0], ring.primary().id());
                ids.sort_unstable();
                ids.dedup();
                prop_assert_eq!(ids.len(), ring.keys().len());
                prop_assert_eq!(KeyRing::parse(ring.to_secret_text().as_str()).unwrap().ids(), ring.ids());
            }
        }
    }
}
