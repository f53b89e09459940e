//! Tests for grants (time-limited access permissions) and for splitting transfers into I/O
//! segments.

use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;

use super::super::page_io::split_segments;
use super::super::*;
use super::{Instant, token};

proptest! {
    #[test]
    fn authorization_matches_per_byte_model(
        ranges in prop::collection::vec((0_u64..60, 0_u64..20), 0..8),
        page in (0_u64..80, 0_u32..24),
    ) {
        let grants = Arc::new(GrantTable::default());
        let now = Instant::now();
        let granted_ranges = ranges.iter().map(|(start, len)| *start..start + len).collect();
        let expires = now + Duration::from_secs(1);
        let region = RegionId(0);
        grants.issue(Grant { token: token(1), region, ranges: granted_ranges, expires }).expect("issue grant");
        let is_granted = |offset: u64| ranges.iter().any(|(start, len)| (*start..start + len).contains(&offset));
        let expected = page.1 > 0 && (page.0..page.0 + u64::from(page.1)).all(is_granted);
        prop_assert_eq!(grants.authorize(token(1), RegionId(0), [page], now).is_ok(), expected);
    }

    #[test]
    fn segments_cover_every_byte_once_and_stay_small(lengths in prop::collection::vec(1_u32..3_000_000, 0..40)) {
        let mut covered: Vec<u32> = vec![0; lengths.len()];
        let pages: Vec<_> = lengths.iter().map(|len| (0, *len)).collect();
        for segment in split_segments(&pages) {
            prop_assert!(segment.bytes > 0 && segment.bytes <= 1 << 20 && segment.pages.len() <= 256);
            if segment.pages.len() == 1 {
                let page = segment.pages.start;
                prop_assert_eq!(covered[page], segment.page_offset);
                covered[page] += segment.bytes;
                prop_assert_eq!(segment.ends_page, covered[page] == lengths[page]);
            } else {
                let total: u32 = segment.pages.clone().map(|page| lengths[page]).sum();
                prop_assert!(segment.page_offset == 0 && segment.ends_page && segment.bytes == total);
                segment.pages.for_each(|page| covered[page] += lengths[page]);
            }
        }
        prop_assert_eq!(covered, lengths);
    }
}

#[test]
fn grant_expires_renews_and_is_removed_after_last_use() {
    let grants = Arc::new(GrantTable::default());
    let now = Instant::now();
    let expiry = now + Duration::from_millis(10);
    let ranges = std::iter::once(0..100).collect();
    let grant = Grant {
        token: token(1),
        region: RegionId(0),
        ranges,
        expires: expiry,
    };

    assert_eq!(grants.issue(grant.clone()), Ok(()));
    assert_eq!(
        grants.issue(grant),
        Err(PeerRejection::Busy),
        "duplicate token"
    );

    let guard = grants
        .authorize(token(1), RegionId(0), [(0, 100)], now)
        .expect("access is authorized");
    assert_eq!(guard.check_valid(now), Ok(()));
    assert_eq!(guard.check_valid(expiry), Err(PeerRejection::Expired));

    assert!(grants.renew(token(1), expiry + Duration::from_millis(10), now));
    assert_eq!(guard.check_valid(expiry), Ok(()));
    assert!(
        !grants.renew(token(1), expiry, expiry + Duration::from_secs(1)),
        "an expired lease cannot be renewed"
    );

    assert_eq!(
        grants.remove_expired(expiry + Duration::from_secs(1)),
        vec![],
        "an expired grant is kept while in use"
    );

    assert_eq!(grants.revoke(token(1)), 1);
    assert_eq!(guard.check_valid(now), Err(PeerRejection::UnknownGrant));
    assert!(
        grants
            .authorize(token(1), RegionId(0), [(0, 1)], now)
            .is_err()
    );
    assert_eq!((grants.in_flight(token(1)), grants.len()), (1, 1));

    drop(guard);
    assert_eq!((grants.in_flight(token(1)), grants.len()), (0, 0));
}
