//! Content address of a blob.

use derive_more::{Debug, Display};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// SHA-256 of a blob. Displays as 64 hex digits and encodes to 34 bytes in MessagePack.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Debug, Display,
)]
#[debug("{}…", hex::encode(&self.0[..4]))]
#[display("{}", hex::encode(self.0))]
#[serde(transparent)]
pub struct BlobDigest(#[serde(with = "serde_bytes")] pub [u8; 32]);

impl BlobDigest {
    /// Hashes `bytes`.
    pub fn compute(bytes: &[u8]) -> Self {
        Self(Sha256::digest(bytes).into())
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
            (encoded.len(), starling_codec::decode(&encoded).ok()),
            (34, Some(digest))
        );
        assert!(
            starling_codec::decode::<BlobDigest>(&rmp_serde::to_vec(&[1u8; 31]).expect("encodes"))
                .is_err()
        );
    }
}
