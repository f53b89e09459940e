//! Makes block hashes depend on the content of images, audio and video.
//!
//! Two different images have equal token IDs. A prompt is therefore *marked* before it is hashed:
//! the aligned group of four tokens in which an item starts is XORed with the item's digest. Block
//! sizes are multiples of four, so the first block that the item affects holds the whole group, and
//! the hash chain carries it to all later blocks.

use derive_more::Display;
use serde::{Deserialize, Serialize};
use starling_ids::TokenId;

/// The number of tokens that hold a digest. No item may be shorter.
pub const MARKED_TOKENS: usize = 4;
/// Keeps a marked token outside every vocabulary, so that no client can send one.
const MARK_BIT: TokenId = 1 << 31;
const ID_PREFIX: &str = "starling-media-";

/// Identifies the content of a media item within one tenant. Displays as the ID given to engines.
#[derive(Debug, Display, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[display("{ID_PREFIX}{_0:032x}")]
#[serde(transparent)]
pub struct MediaDigest(pub u128);

impl MediaDigest {
    /// Parses an engine's ID for an item, which may have a prefix of the engine's own.
    pub fn from_engine_id(id: &str) -> Option<Self> {
        let (_, digits) = id.split_once(ID_PREFIX)?;
        u128::from_str_radix(digits, 16).ok().map(Self)
    }

    /// Adds or removes the mark of the item that starts at `offset`. `tokens` must start at a block
    /// boundary.
    pub fn toggle_mark(self, tokens: &mut [TokenId], offset: usize) {
        let group = tokens.iter_mut().skip(offset - offset % MARKED_TOKENS);
        for (token, index) in group.zip(0..MARKED_TOKENS) {
            *token ^= (self.0 >> (32 * index)) as TokenId | MARK_BIT;
        }
    }
}

/// Describes an item to SGLang, whose KV events repeat the label but hide the item's tokens.
#[derive(Debug, Display, Clone, Copy, PartialEq, Eq)]
#[display("{token}:{count}:{digest}")]
pub struct MediaLabel {
    /// The token that SGLang replaces with pad values.
    pub token: TokenId,
    /// How often `token` occurs in the item.
    pub count: usize,
    /// The item's identity.
    pub digest: MediaDigest,
}

impl MediaLabel {
    pub(crate) fn parse(label: &str) -> Option<Self> {
        let mut parts = label.split(':');
        Some(Self {
            token: parts.next()?.parse().ok()?,
            count: parts.next()?.parse().ok()?,
            digest: MediaDigest::from_engine_id(parts.next()?)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hash::{HashSeed, block_hashes};

    #[test]
    fn every_part_of_the_digest_changes_all_blocks_from_the_item_onward() {
        for (offset, word) in (16..32).flat_map(|offset| (0..4).map(move |word| (offset, word))) {
            let [first, second] = [0, 1 << (32 * word)].map(|digest| {
                let mut tokens = [7; 48];
                MediaDigest(digest).toggle_mark(&mut tokens, offset);
                block_hashes(HashSeed(1), &tokens, 16)
            });

            assert_eq!(first[0], second[0]);
            assert_ne!(first[1], second[1]);
            assert_ne!(first[2], second[2]);
        }
    }
}
