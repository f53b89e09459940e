//! Geometrically spaced prefix lengths, which summarize a prompt in logarithmic space.

const LENGTHS_PER_DOUBLING: usize = 8;

/// Iterates over `length` and geometrically spaced lengths below it, in descending order. Every
/// prefix of a prompt is at most one eighth longer than one of them.
pub(crate) fn geometric_prefix_lengths(length: usize) -> impl Iterator<Item = usize> {
    let next_shorter = |length: &usize| {
        let shorter = length.checked_sub(1)?;
        let stride = 1 << (shorter / LENGTHS_PER_DOUBLING).max(1).ilog2();
        Some(shorter - shorter % stride)
    };
    std::iter::successors(Some(length), next_shorter).take_while(|length| *length > 0)
}
