//! AVX2 copy with non-temporal stores, fused with XXH3-64.
//!
//! Implements the long-input form of XXH3 (over 240 bytes, seed 0): eight 64-bit accumulators
//! consume 64-byte stripes and are scrambled every 16 stripes.

use std::arch::x86_64::{
    __m256i, _MM_HINT_T0, _mm_prefetch, _mm256_add_epi64, _mm256_loadu_si256, _mm256_mul_epu32,
    _mm256_set1_epi64x, _mm256_shuffle_epi32, _mm256_slli_epi64, _mm256_srli_epi64,
    _mm256_storeu_si256, _mm256_stream_si256, _mm256_xor_si256,
};

use starling_kv::hash::xxh3::{AVALANCHE, PRIME_1, PRIME_2, PRIME_3, PRIME_4, PRIME_5, SECRET};

const STRIPE: usize = 64;
const BLOCK: usize = 16 * STRIPE;
/// Software prefetch distance in bytes. The hardware prefetcher stops at 4 KiB boundaries.
const PREFETCH_DISTANCE: usize = 2048;

const PRIME32_1: u64 = 0x9E37_79B1;
const PRIME32_2: u64 = 0x85EB_CA77;
const PRIME32_3: u64 = 0xC2B2_AE3D;

fn secret(offset: usize) -> *const u8 {
    SECRET.as_ptr().cast::<u8>().wrapping_add(offset)
}

/// The eight XXH3 accumulators.
#[derive(Clone, Copy)]
struct Accumulators(__m256i, __m256i);

#[target_feature(enable = "avx2")]
fn init_accumulators() -> Accumulators {
    let lanes = [
        PRIME32_3, PRIME_1, PRIME_2, PRIME_3, PRIME_4, PRIME32_2, PRIME_5, PRIME32_1,
    ];
    // SAFETY: `lanes` has 64 bytes.
    let (low, high) = unsafe { load(lanes.as_ptr().cast()) };
    Accumulators(low, high)
}

#[target_feature(enable = "avx2")]
fn accumulate_half(lanes: __m256i, data: __m256i, key: __m256i) -> __m256i {
    let keyed = _mm256_xor_si256(data, key);
    let product = _mm256_mul_epu32(keyed, _mm256_srli_epi64::<32>(keyed));
    // 0x4E swaps adjacent 64-bit lanes.
    _mm256_add_epi64(
        lanes,
        _mm256_add_epi64(product, _mm256_shuffle_epi32::<0x4E>(data)),
    )
}

/// Accumulates one stripe, keyed with the secret at `offset` (at most 128).
#[target_feature(enable = "avx2")]
fn accumulate_stripe(lanes: Accumulators, data: (__m256i, __m256i), offset: usize) -> Accumulators {
    debug_assert!(offset <= 128);
    // SAFETY: `offset + 64` is within the 192-byte secret.
    let keys = unsafe { load(secret(offset)) };
    Accumulators(
        accumulate_half(lanes.0, data.0, keys.0),
        accumulate_half(lanes.1, data.1, keys.1),
    )
}

#[target_feature(enable = "avx2")]
fn scramble(lanes: Accumulators) -> Accumulators {
    // SAFETY: 128 + 64 is the length of the secret.
    let keys = unsafe { load(secret(128)) };
    let scramble_half = |lanes: __m256i, key: __m256i| {
        let mixed = _mm256_xor_si256(_mm256_xor_si256(lanes, _mm256_srli_epi64::<47>(lanes)), key);
        let prime = _mm256_set1_epi64x(PRIME32_1 as i64);
        let low = _mm256_mul_epu32(mixed, prime);
        let high = _mm256_mul_epu32(_mm256_srli_epi64::<32>(mixed), prime);
        _mm256_add_epi64(low, _mm256_slli_epi64::<32>(high))
    };
    Accumulators(
        scramble_half(lanes.0, keys.0),
        scramble_half(lanes.1, keys.1),
    )
}

#[target_feature(enable = "avx2")]
fn finish(lanes: Accumulators, len: usize) -> u64 {
    let mut values = [0_u64; 8];
    // SAFETY: `values` has 64 bytes.
    unsafe {
        _mm256_storeu_si256(values.as_mut_ptr().cast(), lanes.0);
        _mm256_storeu_si256(values.as_mut_ptr().add(4).cast(), lanes.1);
    }
    let mut hash = (len as u64).wrapping_mul(PRIME_1);
    for (pair, offset) in values.as_chunks::<2>().0.iter().zip((11..).step_by(16)) {
        // SAFETY: 11 + 3 * 16 + 16 is below the length of the secret.
        let keys = unsafe {
            [
                secret(offset).cast::<u64>().read_unaligned(),
                secret(offset + 8).cast::<u64>().read_unaligned(),
            ]
        };
        let wide = u128::from(pair[0] ^ keys[0]) * u128::from(pair[1] ^ keys[1]);
        hash = hash.wrapping_add(wide as u64 ^ (wide >> 64) as u64);
    }
    hash = (hash ^ (hash >> 37)).wrapping_mul(AVALANCHE);
    hash ^ (hash >> 32)
}

/// Reads 64 bytes.
///
/// # Safety
/// `from` has 64 readable bytes.
#[target_feature(enable = "avx2")]
unsafe fn load(from: *const u8) -> (__m256i, __m256i) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        (
            _mm256_loadu_si256(from.cast()),
            _mm256_loadu_si256(from.add(32).cast()),
        )
    }
}

/// Copies up to 16 stripes from the start of a 1 KiB XXH3 block, hashing them if `CHECKSUM` is set.
///
/// # Safety
/// As for [`copy`], for `64 * stripes` bytes.
#[target_feature(enable = "avx2")]
unsafe fn copy_stripes<const CHECKSUM: bool>(
    mut lanes: Accumulators,
    from: *const u8,
    to: *mut u8,
    stripes: usize,
) -> Accumulators {
    for index in 0..stripes {
        let offset = index * STRIPE;
        // Prefetching an unmapped address is a no-op.
        _mm_prefetch::<_MM_HINT_T0>(from.wrapping_add(offset + PREFETCH_DISTANCE).cast());
        // SAFETY: the caller guarantees `64 * stripes` valid bytes, which covers `offset + 64`.
        // `to` stays 32-byte aligned.
        let data = unsafe {
            let data = load(from.add(offset));
            _mm256_stream_si256(to.add(offset).cast(), data.0);
            _mm256_stream_si256(to.add(offset + 32).cast(), data.1);
            data
        };
        if CHECKSUM {
            lanes = accumulate_stripe(lanes, data, index * 8);
        }
    }
    lanes
}

/// Copies `len` bytes with non-temporal stores. Returns their hash if `CHECKSUM` is set, otherwise
/// 0.
///
/// # Safety
/// `from` has `len` readable bytes, `to` has `len` writable ones and is 32-byte aligned, the two do
/// not overlap, and `len` is more than 240.
#[target_feature(enable = "avx2")]
pub(super) unsafe fn copy<const CHECKSUM: bool>(from: *const u8, to: *mut u8, len: usize) -> u64 {
    let mut lanes = init_accumulators();

    // XXH3 handles the final stripe separately, even if the input ends on a block boundary.
    let blocks = (len - 1) / BLOCK;
    for block in 0..blocks {
        let offset = block * BLOCK;
        // SAFETY: `offset + BLOCK < len`.
        lanes = unsafe { copy_stripes::<CHECKSUM>(lanes, from.add(offset), to.add(offset), 16) };
        if CHECKSUM {
            lanes = scramble(lanes);
        }
    }

    let offset = blocks * BLOCK;
    let rest = (len - 1 - offset) / STRIPE;
    // SAFETY: `offset + rest * STRIPE < len` and `rest < 16`. The tail ends at `len`, and
    // `len > 240` keeps the last 64 bytes in bounds.
    unsafe {
        lanes = copy_stripes::<CHECKSUM>(lanes, from.add(offset), to.add(offset), rest);
        let tail = offset + rest * STRIPE;
        // Read the last stripe once, so the hash covers the bytes that are stored even if a peer
        // changes the source.
        let last = from.add(len - STRIPE).cast::<[u8; STRIPE]>().read();
        std::ptr::copy_nonoverlapping(
            last.as_ptr().add(STRIPE - (len - tail)),
            to.add(tail),
            len - tail,
        );

        if !CHECKSUM {
            return 0;
        }
        finish(accumulate_stripe(lanes, load(last.as_ptr()), 121), len)
    }
}
