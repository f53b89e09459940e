//! Token and KV cache block identifiers.

use derive_more::{Debug, Display};
use serde::{Deserialize, Serialize};

/// A token id of a model's vocabulary.
pub type TokenId = u32;

/// Chained 128-bit hash of a full token block and its prefix.
///
/// Two hashes computed with the same seed are equal if their prefixes are. To rule out collisions,
/// token IDs are also compared before a block is reused.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display, Debug,
)]
#[debug("{:08x}…", self.0 >> 96)]
#[display("{:032x}", self.0)]
#[serde(transparent)]
pub struct BlockHash(pub u128);
