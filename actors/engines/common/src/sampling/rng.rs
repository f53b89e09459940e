//! Stateless counter-based RNG, so a resumed sequence samples the same tokens on any worker.

/// A number in [0, 1), uniform over seeds and positions.
pub fn uniform(seed: u64, position: u64) -> f64 {
    // Two rounds decorrelate adjacent seeds and adjacent positions.
    let bits = mix64(
        mix64(seed ^ 0x5354_4152_4c49_4e47)
            .wrapping_add(position.wrapping_mul(0x9e37_79b9_7f4a_7c15)),
    );
    (bits >> 11) as f64 * (1.0 / (1u64 << 53) as f64)
}

/// The SplitMix64 finalizer.
fn mix64(bits: u64) -> u64 {
    let bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}
