//! Chained block hashes.
//!
//! Only full blocks are hashed: xxh3-128 over the parent hash (the seed for the first block) and
//! the token IDs as little-endian u32. The block's depth then replaces 32 bits, its [`tag`]. Golden
//! vectors keep hashes stable across releases.
//! Specification: <https://github.com/Cyan4973/xxHash/blob/dev/doc/xxhash_spec.md>.

pub mod media;
pub mod tag;
pub mod xxh3;
mod xxh3_16_tokens;

use std::hash::{BuildHasherDefault, Hasher};

use serde::{Deserialize, Serialize};
use starling_ids::{BlockHash, TokenId};
use tag::{depth, with_depth};
use twox_hash::XxHash3_128;

/// Root of a hash chain. Prompts share blocks only if model, tokenizer, adapter and salt match.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct HashSeed(pub u128);

/// Inputs to a [`HashSeed`]. Each is tagged and length-prefixed, so the encoding is unambiguous.
#[derive(Debug, Clone, Copy, Default)]
pub struct SeedParts<'a> {
    /// Served model name.
    pub model: &'a str,
    /// Digest of the tokenizer bundle.
    pub tokenizer_digest: &'a str,
    /// LoRA adapter, if any.
    pub adapter: Option<&'a str>,
    /// Tenant's cache salt, if any.
    pub salt: Option<&'a str>,
}

impl HashSeed {
    /// Derives a seed from `parts`.
    pub fn new(parts: SeedParts<'_>) -> Self {
        let mut bytes = Vec::with_capacity(128);
        for (tag, part) in [
            (1u8, Some(parts.model)),
            (2, Some(parts.tokenizer_digest)),
            (3, parts.adapter),
            (4, parts.salt),
        ] {
            let Some(text) = part else { continue };
            bytes.push(tag);
            bytes.extend_from_slice(&(text.len() as u64).to_le_bytes());
            bytes.extend_from_slice(text.as_bytes());
        }
        Self(XxHash3_128::oneshot(&bytes))
    }

    /// Scopes a model's seed to an adapter and salt. Returns `self` if both are absent.
    #[must_use]
    pub fn scoped(self, adapter: Option<&str>, salt: Option<&str>) -> Self {
        if adapter.is_none() && salt.is_none() {
            return self;
        }
        let base = format!("{:032x}", self.0);
        Self::new(SeedParts {
            model: &base,
            tokenizer_digest: "",
            adapter,
            salt,
        })
    }
}

/// Largest block size that is hashed without a heap allocation.
const MAX_STACK_TOKENS: usize = 64;

/// Hashes one full block, chained from `parent`, or from `seed` if there is no parent.
pub fn block_hash(seed: HashSeed, parent: Option<BlockHash>, tokens: &[TokenId]) -> BlockHash {
    let previous = parent.map_or(seed.0, |hash| hash.0);
    with_depth(
        hash_tokens(previous, tokens),
        parent.map_or(0, depth).saturating_add(1),
    )
}

fn hash_tokens(previous: u128, tokens: &[TokenId]) -> u128 {
    if let Ok(block) = <&[TokenId; 16]>::try_from(tokens) {
        return xxh3_16_tokens::hash(previous, block);
    }
    if tokens.len() > MAX_STACK_TOKENS {
        let mut bytes = vec![0; 16 + 4 * tokens.len()];
        return hash_into(&mut bytes, previous, tokens);
    }
    let mut bytes = [0u8; 16 + 4 * MAX_STACK_TOKENS];
    hash_into(&mut bytes[..16 + 4 * tokens.len()], previous, tokens)
}

/// Serializes the input into `bytes`, which must fit it exactly, and hashes it.
fn hash_into(bytes: &mut [u8], previous: u128, tokens: &[TokenId]) -> u128 {
    let (parent_bytes, token_bytes) = bytes.split_at_mut(16);
    parent_bytes.copy_from_slice(&previous.to_le_bytes());
    for (chunk, token) in token_bytes.as_chunks_mut().0.iter_mut().zip(tokens) {
        *chunk = token.to_le_bytes();
    }
    XxHash3_128::oneshot(bytes)
}

/// Hashes all full blocks of `tokens`, ignoring a trailing partial block.
pub fn block_hashes(seed: HashSeed, tokens: &[TokenId], block_size: usize) -> Vec<BlockHash> {
    let mut hasher = BlockHasher::new(seed, block_size);
    hasher.extend(tokens);
    hasher.hashes
}

/// Incremental block hasher for a growing sequence. Reads each token once.
#[derive(Debug, Clone)]
pub struct BlockHasher {
    seed: HashSeed,
    block_size: usize,
    hashes: Vec<BlockHash>,
}

impl BlockHasher {
    /// Creates an empty hasher. `block_size` is clamped to at least 1.
    pub fn new(seed: HashSeed, block_size: usize) -> Self {
        Self {
            seed,
            block_size: block_size.max(1),
            hashes: Vec::new(),
        }
    }

    /// Hashes newly completed blocks. `sequence` is the full sequence and must extend the previous
    /// one.
    pub fn extend(&mut self, sequence: &[TokenId]) {
        let hashed_tokens = self.hashes.len() * self.block_size;
        let rest = sequence.get(hashed_tokens..).unwrap_or_default();
        // Fast path: this runs for every output token, and few complete a block.
        if rest.len() < self.block_size {
            return;
        }
        if self.block_size == 16 {
            self.extend_block16(rest);
            return;
        }
        self.hashes.reserve(rest.len() / self.block_size);
        for block in rest.chunks_exact(self.block_size) {
            self.hashes
                .push(block_hash(self.seed, self.hashes.last().copied(), block));
        }
    }

    /// Fast path for the default block size that keeps the parent hash in registers.
    fn extend_block16(&mut self, rest: &[TokenId]) {
        let mut previous = self.hashes.last().map_or(self.seed.0, |hash| hash.0);
        let (blocks, _) = rest.as_chunks::<16>();
        let depths = self.hashes.len() as u32 + 1..;
        self.hashes
            .extend(blocks.iter().zip(depths).map(|(block, depth)| {
                let hash = with_depth(xxh3_16_tokens::hash(previous, block), depth);
                previous = hash.0;
                hash
            }));
    }

    /// One hash per full block so far.
    pub fn hashes(&self) -> &[BlockHash] {
        &self.hashes
    }
}

/// Hasher for maps keyed by [`BlockHash`]. The key is already a hash, so one multiply suffices.
/// Workers and routers must agree on its results, which identify blocks in the index.
pub(crate) type BuildFoldHasher = BuildHasherDefault<FoldHasher>;

#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct FoldHasher(u64);

impl Hasher for FoldHasher {
    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(16) {
            self.write_u128(
                chunk
                    .iter()
                    .fold(0, |key, byte| key << 8 | u128::from(*byte)),
            );
        }
    }

    fn write_u64(&mut self, key: u64) {
        self.write_u128(key.into());
    }

    fn write_u128(&mut self, key: u128) {
        // Folded multiply: every key bit affects both the low (bucket index) and high bits.
        let high = (key >> 64) as u64 ^ 0x9e37_79b9_7f4a_7c15;
        let low = key as u64 ^ self.0 ^ 0xd1b5_4a32_d192_ed03;
        let product = u128::from(high) * u128::from(low);
        self.0 = (product >> 64) as u64 ^ product as u64;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

#[cfg(test)]
mod tests;

/// XXH3-128 over length-prefixed fields.
pub fn hash_fields(fields: impl IntoIterator<Item = impl AsRef<[u8]>>) -> u128 {
    let mut bytes = Vec::with_capacity(256);
    for field in fields {
        bytes.extend_from_slice(&(field.as_ref().len() as u64).to_le_bytes());
        bytes.extend_from_slice(field.as_ref());
    }
    twox_hash::XxHash3_128::oneshot(&bytes)
}
