//! Tests for RMA planning and for parsing UCX addresses and transport lists.

use proptest::prelude::*;

use super::address::{RmaWindow, UcxAddress};
use super::rma_plan::rma_segments;
use crate::batch::Page;

fn window() -> impl Strategy<Value = RmaWindow> {
    (any::<u64>(), prop::collection::vec(any::<u8>(), 1..60))
        .prop_map(|(base, key)| RmaWindow { base, key })
}

#[test]
fn tcp_is_detected_in_allow_and_deny_lists() {
    for transports in ["tcp", "rc,tcp", "\\tcp", "all", "^cma"] {
        assert!(super::enables_tcp(transports), "{transports}");
    }
    for transports in [super::DEFAULT_TRANSPORTS, "rc,sm", "^cma,tcp"] {
        assert!(!super::enables_tcp(transports), "{transports}");
    }
}

proptest! {
    #[test]
    fn rma_segments_are_contiguous_and_cover_every_byte_once(
        steps in prop::collection::vec((any::<bool>(), 1_u32..3_000_000), 0..40),
    ) {
        let mut offset = 0_u64;
        let mut pages = Vec::new();
        for (gap, len) in steps {
            offset += if gap { 4_096 } else { 0 };
            pages.push(Page { local: offset, remote: offset + 77, len });
            offset += u64::from(len);
        }
        let mut covered: Vec<u32> = vec![0; pages.len()];
        for segment in rma_segments(&pages) {
            prop_assert!(segment.bytes > 0 && segment.bytes <= 1 << 20);
            let first = segment.pages.start;
            if segment.pages.len() == 1 {
                prop_assert_eq!(covered[first], segment.page_offset);
                covered[first] += segment.bytes;
                prop_assert_eq!(segment.ends_page, covered[first] == pages[first].len);
                continue;
            }
            prop_assert!(segment.page_offset == 0 && segment.ends_page);
            let last = pages[segment.pages.end - 1];
            prop_assert_eq!(last.local + u64::from(last.len) - pages[first].local, u64::from(segment.bytes));
            segment.pages.for_each(|page| covered[page] += pages[page].len);
        }
        prop_assert!(covered.iter().zip(&pages).all(|(covered, page)| *covered == page.len));
    }

    #[test]
    fn address_round_trips(
        port: u16,
        window in window(),
        probe in window(),
        cut: prop::sample::Index,
    ) {
        let address = UcxAddress { control: ([10, 0, 0, 7], port).into(), window, probe };
        let text = address.to_string();
        prop_assert!(text.len() < 400);
        let cut = &text[..cut.index(text.len())];
        prop_assert!(cut.parse::<UcxAddress>().as_ref() != Ok(&address));
        prop_assert_eq!(text.parse::<UcxAddress>(), Ok(address));
    }

    #[test]
    fn address_parser_never_panics(text in "[0-9a-f:./\u{e9}]{0,80}") {
        let _result = text.parse::<UcxAddress>();
    }
}
