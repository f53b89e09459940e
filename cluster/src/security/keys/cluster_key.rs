//! The shared cluster secret and key derivation.
//!
//! Gossip encryption, certificates and hashed node names each use an independent key derived with
//! HKDF. The secret is never printed and is zeroized when the last clone is dropped.

use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{Ordering, compiler_fence};

use derive_more::{Debug, Display};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::security::hkdf;

/// Public key ID for tables, logs and certificates. A truncated hash that does not reveal the key.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize, Display,
)]
#[display("{:08x}", self.0)]
pub struct KeyId(u32);

/// Failure to parse a [`KeyId`].
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("key ID must be 8 hex digits; run `starling keys list` to see the IDs")]
pub struct KeyIdError;

impl FromStr for KeyId {
    type Err = KeyIdError;

    fn from_str(text: &str) -> Result<Self, KeyIdError> {
        let mut bytes = [0; 4];
        hex::decode_to_slice(text, &mut bytes).map_err(|_| KeyIdError)?;
        Ok(Self(u32::from_be_bytes(bytes)))
    }
}

/// 32 random bytes shared by all nodes of a cluster. Cheap to clone.
#[derive(Clone, Debug)]
#[debug("ClusterKey({})", self.id())]
pub struct ClusterKey(Arc<Secret>);

struct Secret([u8; 32]);

impl Drop for Secret {
    fn drop(&mut self) {
        zeroize(&mut self.0);
    }
}

impl ClusterKey {
    /// Generates a random key.
    pub fn generate() -> Self {
        Self::from_bytes(rand::random())
    }

    /// Wraps existing key material.
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(Arc::new(Secret(bytes)))
    }

    /// Returns the public ID.
    pub fn id(&self) -> KeyId {
        let derived = self.derive("key-id");
        KeyId(u32::from_be_bytes([
            derived[0], derived[1], derived[2], derived[3],
        ]))
    }

    /// A 32-byte key for one purpose (HKDF-SHA256 with the label as info).
    pub fn derive(&self, label: &str) -> [u8; 32] {
        hkdf::derive(b"starling/1", &self.0.0, &[label.as_bytes()])
    }

    /// Appends the secret as 64 hex digits. The caller must zeroize `text`.
    pub(super) fn write_hex(&self, text: &mut String) {
        const DIGITS: &[u8; 16] = b"0123456789abcdef";
        for byte in &self.0.0 {
            text.push(char::from(DIGITS[usize::from(byte >> 4)]));
            text.push(char::from(DIGITS[usize::from(byte & 15)]));
        }
    }

    /// Reads exactly 64 hex digits.
    pub(super) fn from_hex(digits: &str) -> Option<Self> {
        let mut secret = Secret([0; 32]);
        hex::decode_to_slice(digits, &mut secret.0).ok()?;
        Some(Self(Arc::new(secret)))
    }
}

/// A string that is zeroized on drop.
#[derive(Serialize, Deserialize)]
pub(crate) struct SecretText(pub(super) String);

impl SecretText {
    /// Borrows the secret. Copies made from it are not zeroized.
    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

impl Drop for SecretText {
    fn drop(&mut self) {
        let mut bytes = std::mem::take(&mut self.0).into_bytes();
        zeroize(&mut bytes);
    }
}

/// Zeroes `bytes`, preventing the compiler from eliding the writes.
pub(crate) fn zeroize(bytes: &mut [u8]) {
    for byte in bytes.iter_mut() {
        *std::hint::black_box(byte) = 0;
    }
    compiler_fence(Ordering::SeqCst);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_derive_distinct_keys() {
        let key = ClusterKey::from_bytes([7; 32]);
        assert_ne!(key.derive("gossip"), key.derive("link"));
        assert_eq!(
            key.derive("gossip"),
            ClusterKey::from_bytes([7; 32]).derive("gossip")
        );
    }

    #[test]
    fn debug_shows_only_key_id() {
        let key = ClusterKey::from_bytes([0xab; 32]);
        assert_eq!(format!("{key:?}"), format!("ClusterKey({})", key.id()));
        assert!(!format!("{key:?}").contains("abab"));
        assert_eq!(key.id().to_string().parse(), Ok(key.id()));
        for bad in ["", "12", "123456789", "+1234567", "zzzzzzzz"] {
            assert_eq!(bad.parse::<KeyId>(), Err(KeyIdError), "{bad}");
        }
    }

    #[test]
    fn hex_round_trips_and_rejects_invalid_input() {
        let mut text = String::new();
        ClusterKey::from_bytes([0x5f; 32]).write_hex(&mut text);
        assert_eq!(text, "5f".repeat(32));
        assert_eq!(
            ClusterKey::from_hex(&text).map(|key| key.id()),
            Some(ClusterKey::from_bytes([0x5f; 32]).id())
        );
        for bad in [
            text[1..].to_owned(),
            format!("+{}", &text[1..]),
            "zz".repeat(32),
            format!("{text}0"),
        ] {
            assert!(ClusterKey::from_hex(&bad).is_none(), "{bad}");
        }
    }
}
