//! Content address of a blob.

use std::fmt;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// SHA-256 of a blob. Displays as 64 hex digits and encodes to 34 bytes in MessagePack.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct BlobDigest(#[serde(with = "serde_bytes")] pub [u8; 32]);

impl BlobDigest {
    /// Hashes `bytes`.
    pub fn compute(bytes: &[u8]) -> Self {
        Self(Sha256::digest(bytes).into())
    }
}

impl fmt::Display for BlobDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for BlobDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0
            .iter()
            .take(4)
            .try_for_each(|byte| write!(f, "{byte:02x}"))?;
        f.write_str("…")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_is_sha256_and_encodes_to_34_bytes() {
        let digest = BlobDigest::compute(b"abc");
        assert!(
            digest.to_string().starts_with("ba7816bf8f01cfea"),
            "{digest}"
        );
        let encoded = rmp_serde::to_vec(&digest).expect("encodes");
        assert_eq!(
            (encoded.len(), rmp_serde::from_slice(&encoded).ok()),
            (34, Some(digest))
        );
        assert!(
            rmp_serde::from_slice::<BlobDigest>(&rmp_serde::to_vec(&[1u8; 31]).expect("encodes"))
                .is_err()
        );
    }
}
