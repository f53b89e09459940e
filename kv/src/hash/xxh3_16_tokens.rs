//! xxh3-128 specialized for a parent hash and 16 tokens, the default block size.
//!
//! The 80-byte input uses the specification's "17 to 128 bytes" case and needs no buffer. Only the
//! last of three rounds depends on the parent, so consecutive blocks pipeline well.

use starling_ids::TokenId;

use super::xxh3::{AVALANCHE, PRIME_1, PRIME_2, PRIME_4, SECRET};

const INPUT_BYTES: u64 = 80;

/// XXH3's `mix16B` step.
#[inline]
fn mix([a, b]: [u64; 2], index: usize) -> u64 {
    let product = u128::from(a ^ SECRET[index]) * u128::from(b ^ SECRET[index + 1]);
    product as u64 ^ (product >> 64) as u64
}

#[inline]
fn avalanche(mut hash: u64) -> u64 {
    hash ^= hash >> 37;
    hash = hash.wrapping_mul(AVALANCHE);
    hash ^ (hash >> 32)
}

#[inline]
fn sum([a, b]: [u64; 2]) -> u64 {
    a.wrapping_add(b)
}

/// Hashes the little-endian bytes of `parent_hash` followed by `tokens`.
#[inline]
pub(super) fn hash(parent_hash: u128, tokens: &[TokenId; 16]) -> u128 {
    let word = |index: usize| u64::from(tokens[2 * index]) | u64::from(tokens[2 * index + 1]) << 32;
    let pair = |index: usize| [word(2 * index), word(2 * index + 1)];
    let first = pair(0);
    let second = pair(1);
    let third = pair(2);
    let fourth = pair(3);
    let parent = [parent_hash as u64, (parent_hash >> 64) as u64];

    let mut low = INPUT_BYTES.wrapping_mul(PRIME_1);
    let mut high = 0u64;
    // Bytes 32 to 47 twice, then 16 to 31 with 48 to 63, then 0 to 15 with 64 to 79.
    low = low.wrapping_add(mix(second, 8)) ^ sum(second);
    high = high.wrapping_add(mix(second, 10)) ^ sum(second);
    low = low.wrapping_add(mix(first, 4)) ^ sum(third);
    high = high.wrapping_add(mix(third, 6)) ^ sum(first);
    low = low.wrapping_add(mix(parent, 0)) ^ sum(fourth);
    high = high.wrapping_add(mix(fourth, 2)) ^ sum(parent);

    let folded_low = avalanche(low.wrapping_add(high));
    let mixed = low
        .wrapping_mul(PRIME_1)
        .wrapping_add(high.wrapping_mul(PRIME_4));
    let folded_high =
        avalanche(mixed.wrapping_add(INPUT_BYTES.wrapping_mul(PRIME_2))).wrapping_neg();
    u128::from(folded_high) << 64 | u128::from(folded_low)
}
