//! Geometrically spaced prefix lengths, which summarize a prompt in logarithmic space.

/// Checkpoints per doubling of the prefix length.
const CHECKPOINTS_PER_OCTAVE: usize = 8;

/// Iterates over `length` and the checkpoints below it, in descending order. Every prefix of a prompt
/// is at most one eighth longer than some checkpoint.
pub(crate) fn checkpoint_lengths(length: usize) -> impl Iterator<Item = usize> {
    let next_shorter = |length: &usize| {
        let shorter = length.checked_sub(1)?;
        let stride = 1 << (shorter / CHECKPOINTS_PER_OCTAVE).max(1).ilog2();
        Some(shorter - shorter % stride)
    };
    std::iter::successors(Some(length), next_shorter).take_while(|length| *length > 0)
}
