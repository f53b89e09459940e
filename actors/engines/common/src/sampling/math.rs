//! Auto-vectorizable loops over logits, with identical results on every platform.
//!
//! The platform's `exp` is avoided because its last bit varies between systems.

const LANES: usize = 16;

/// Number of logits that a scan can skip with one comparison.
pub(super) const BLOCK: usize = 64;

/// Maximum without NaN handling. Unlike `f32::max`, it compiles to one vector instruction.
#[inline(always)]
fn fast_max(a: f32, b: f32) -> f32 {
    if b > a { b } else { a }
}

/// Returns the highest logit, or `None` if any is NaN or +∞, or all are -∞.
pub(super) fn finite_max(logits: &[f32]) -> Option<f32> {
    let mut highest = [f32::NEG_INFINITY; LANES];
    let mut has_nan = [false; LANES];
    let (chunks, rest) = logits.as_chunks::<LANES>();
    for chunk in chunks {
        for lane in 0..LANES {
            let logit = chunk[lane];
            highest[lane] = fast_max(highest[lane], logit);
            has_nan[lane] |= logit.is_nan();
        }
    }
    let mut max = rest
        .iter()
        .fold(f32::NEG_INFINITY, |max, logit| max.max(*logit));
    let mut nan = rest.iter().any(|logit| logit.is_nan());
    for lane in 0..LANES {
        max = max.max(highest[lane]);
        nan |= has_nan[lane];
    }
    (!nan && max.is_finite()).then_some(max)
}

/// Returns the first index of `value`, or 0 if absent.
pub(super) fn index_of(logits: &[f32], value: f32) -> u32 {
    logits.iter().position(|logit| *logit == value).unwrap_or(0) as u32
}

/// Visits each logit above `threshold` in token ID order.
pub(super) fn for_each_above(logits: &[f32], threshold: f32, mut visit: impl FnMut(u32, f32)) {
    let (blocks, rest) = logits.as_chunks::<BLOCK>();
    let mut scan = |offset: usize, values: &[f32]| {
        for (lane, logit) in values.iter().enumerate() {
            if *logit > threshold {
                visit((offset + lane) as u32, *logit);
            }
        }
    };
    for (index, block) in blocks.iter().enumerate() {
        if block_max(block) > threshold {
            scan(index * BLOCK, block);
        }
    }
    scan(blocks.len() * BLOCK, rest);
}

/// The highest logit of a block.
#[inline]
pub(super) fn block_max(block: &[f32; BLOCK]) -> f32 {
    let mut highest = [f32::NEG_INFINITY; LANES];
    for chunk in block.as_chunks::<LANES>().0 {
        for lane in 0..LANES {
            highest[lane] = fast_max(highest[lane], chunk[lane]);
        }
    }
    // A fixed-width tree reduction stays in vector registers.
    let eight: [f32; 8] = std::array::from_fn(|lane| fast_max(highest[lane], highest[lane + 8]));
    let four: [f32; 4] = std::array::from_fn(|lane| fast_max(eight[lane], eight[lane + 4]));
    fast_max(fast_max(four[0], four[2]), fast_max(four[1], four[3]))
}

/// e^x for x ≤ 0, relative error below 3e-7; 0 below -87.
#[inline]
pub(super) fn exp(x: f32) -> f32 {
    const LOG2_E: f32 = std::f32::consts::LOG2_E;
    // ln 2 in two parts: the high one has few bits, so that its multiples are exact.
    const LN2_HIGH: f32 = 0.693_359_4;
    const LN2_LOW: f32 = -2.121_944_4e-4;
    // 1.5 * 2^23. Adding it rounds an f32 to an integer, which ends up in the low mantissa bits.
    const ROUND: f32 = 12_582_912.0;
    let clamped = if x > -87.0 { x } else { -87.0 };
    let shifted = clamped * LOG2_E + ROUND;
    let exponent = shifted - ROUND;
    let r = clamped - exponent * LN2_HIGH - exponent * LN2_LOW;
    let series = 1.0
        + r * (1.0
            + r * (0.5
                + r * (1.0 / 6.0 + r * (1.0 / 24.0 + r * (1.0 / 120.0 + r * (1.0 / 720.0))))));
    let power = shifted
        .to_bits()
        .wrapping_sub(ROUND.to_bits())
        .wrapping_add(127)
        << 23;
    let value = series * f32::from_bits(power);
    if x > -87.0 { value } else { 0.0 }
}

/// Σ e^((logit - max) · scale), summed in f64 in an order that depends on the length alone.
pub(super) fn exp_sum(logits: &[f32], max: f32, scale: f32) -> f64 {
    let mut sums = [0.0f64; LANES];
    let (chunks, rest) = logits.as_chunks::<LANES>();
    for chunk in chunks {
        for lane in 0..LANES {
            sums[lane] += f64::from(exp((chunk[lane] - max) * scale));
        }
    }
    let tail: f64 = rest
        .iter()
        .map(|logit| f64::from(exp((logit - max) * scale)))
        .sum();
    sums.iter().sum::<f64>() + tail
}
