//! Token and KV cache block identifiers.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A token id of a model's vocabulary.
pub type TokenId = u32;

/// Chained 128-bit hash of a full token block and its prefix.
///
/// Under the same seed, equal hashes identify equal prefixes. Token IDs are still compared before a
/// block is reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct BlockHash(pub u128);

impl fmt::Display for BlockHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for BlockHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}…", self.0 >> 96)
    }
}
