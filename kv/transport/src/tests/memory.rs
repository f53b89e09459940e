//! Aliasing and data-race tests for regions. They use no sockets or memfds, so Miri can run them.

use std::collections::BTreeSet;
use std::ops::Range;
use std::thread;
use std::time::Duration;

use proptest::prelude::*;

use super::super::{Region, RegionError, RegionGuard};

fn try_lock(
    region: &Region,
    reads: &[Range<u64>],
    writes: &[Range<u64>],
) -> Result<RegionGuard, RegionError> {
    region.lock_within(reads.to_vec(), writes.to_vec(), Duration::ZERO)
}

#[test]
fn concurrent_reads_and_writes_never_tear() {
    let rounds = if cfg!(miri) { 5 } else { 2_000 };
    // Copies of up to 1 KiB run under the range lock's mutex, and larger ones take a `RegionGuard`.
    // Test both.
    for len in [200, 64 << 10] {
        let region = &Region::private(len).unwrap();
        thread::scope(|scope| {
            for value in 1..=3 {
                scope.spawn(move || {
                    let source = vec![value; len];
                    let mut buffer = vec![0; len];
                    for _ in 0..rounds {
                        region.write(0, &source).unwrap();
                        region.read(0, &mut buffer).unwrap();
                        assert!(buffer[1..] == buffer[..len - 1], "torn read of {len} bytes");
                    }
                });
            }
        });
    }
}

#[test]
fn guard_lends_only_locked_ranges() {
    let region = Region::private(64).unwrap();
    let mut guard = try_lock(&region, &[0..4, 4..8], &[16..32, 60..70]).unwrap();
    guard.bytes_mut(&(16..32)).unwrap().fill(7);

    assert_eq!(guard.bytes(&(16..32)), Some(&[7; 16][..]));
    assert_eq!(guard.bytes(&(0..8)), Some(&[0; 8][..]));
    assert_eq!(guard.bytes(&(0..9)), None, "not locked");
    assert_eq!(guard.bytes(&(60..70)), None, "out of bounds");
    assert_eq!(guard.bytes_mut(&(16..33)), None, "not locked");
    assert_eq!(guard.bytes_mut(&(0..8)), None, "locked for reading");
}

fn ranges() -> impl Strategy<Value = Vec<Range<u64>>> {
    prop::collection::vec(
        (0_u64..56, 0_u64..8).prop_map(|(offset, len)| offset..offset + len),
        0..4,
    )
}

proptest! {
    #[test]
    fn lock_conflicts_match_a_per_byte_model(held in ranges(), reads in ranges(), writes in ranges()) {
        let bytes = |ranges: &[Range<u64>]| ranges.iter().cloned().flatten().collect::<BTreeSet<_>>();
        let disjoint = |ranges: &[Range<u64>]| ranges.iter().cloned().flatten().count() == bytes(ranges).len();
        let region = Region::private(64).unwrap();
        let can_write = disjoint(&writes) && bytes(&held).is_disjoint(&bytes(&writes));

        let reader = try_lock(&region, &held, &[]).unwrap();
        prop_assert_eq!(try_lock(&region, &reads, &writes).is_ok(), can_write);
        drop(reader);

        let writer = try_lock(&region, &[], &held);
        prop_assert_eq!(writer.is_ok(), disjoint(&held));
        if writer.is_ok() {
            let can_read = bytes(&held).is_disjoint(&bytes(&reads));
            prop_assert_eq!(try_lock(&region, &reads, &writes).is_ok(), can_read && can_write);
        }
    }
}
