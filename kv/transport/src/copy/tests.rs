//! Compares the fused copy with a plain copy and hash.

use proptest::prelude::*;

use super::*;
use crate::checksum::page_checksum;

fn assert_matches_reference(len: usize, from: usize, to: usize) {
    let mut bytes: Vec<u8> = (0..from.max(to) + len + 64)
        .map(|offset| (offset * offset + offset / 7) as u8)
        .collect();
    let align_offset = bytes.as_ptr().align_offset(32);
    let mut expected = bytes.clone();
    expected.copy_within(from..from + len, to + align_offset);

    for checksum in [false, true] {
        let mut copied = bytes.clone();
        let expected_checksum = page_checksum(&bytes[from..from + len]);
        let source = if from.abs_diff(to + align_offset) >= len {
            copied.as_ptr().wrapping_add(from)
        } else {
            bytes.as_ptr().wrapping_add(from)
        };

        // SAFETY: both ranges lie in their vectors.
        let actual = unsafe {
            copy_page(
                source,
                copied.as_mut_ptr().wrapping_add(to + align_offset),
                len,
                checksum,
            )
        };
        fence();

        assert_eq!(
            actual,
            if checksum { expected_checksum } else { 0 },
            "checksum of {len} bytes"
        );
        assert!(copied == expected, "{len} bytes from {from} to {to}");
    }

    // Within one buffer, where the ranges may overlap.
    // SAFETY: both ranges lie in the vector.
    unsafe {
        copy_page(
            bytes.as_ptr().wrapping_add(from),
            bytes.as_mut_ptr().wrapping_add(to + align_offset),
            len,
            true,
        )
    };
    assert!(bytes == expected);
}

#[test]
fn matches_reference_at_stripe_and_block_boundaries() {
    for len in [
        1, 63, 64, 240, 241, 4095, 4096, 4097, 4159, 4160, 4161, 5119, 5120, 5121, 6143, 6144,
        6145, 16_384, 70_001,
    ] {
        assert_matches_reference(len, 0, len.next_multiple_of(32));
        assert_matches_reference(len, 1, len.next_multiple_of(32) + 32);
    }
}

proptest! {
    #[test]
    fn matches_reference_at_any_offset_and_length(len in 1_usize..40_000, from in 0_usize..3_000, to in 0_usize..3_000, disjoint: bool) {
        assert_matches_reference(len, from, if disjoint { (from + len).next_multiple_of(32) } else { to });
    }
}
