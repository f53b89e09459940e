//! Round-trip and malformed-input tests for the wire format.

use proptest::prelude::*;

use super::super::*;
use crate::protocol::{
    HEADER_BYTES, Header, Op, RESPONSE_BYTES, Request, decode_response, encode_response,
};

fn decode_request(bytes: &[u8]) -> Result<Request, PeerRejection> {
    let (header, body) = bytes.split_at(HEADER_BYTES);
    let header = Header::decode(header.try_into().expect("64 bytes"))?;
    header.decode_body(body)
}

fn op() -> impl Strategy<Value = Op> {
    prop::sample::select(vec![
        Op::Pull,
        Op::Push,
        Op::Map,
        Op::MapWritable,
        Op::BeginPull,
        Op::BeginPush,
        Op::End,
        Op::OpenWorker,
        Op::CheckLease,
    ])
}

proptest! {
    #[test]
    fn request_round_trips(
        op in op(),
        region: u32,
        token: [u8; 16],
        timeout_ms: u32,
        pages in prop::collection::vec(any::<(u64, u32)>(), 0..20),
        kind in 0_u32..4,
    ) {
        let checksums = match kind {
            _ if pages.is_empty() => Checksums::None,
            0 => Checksums::None,
            1 => Checksums::Pages(pages.iter().map(|page| page.0 ^ 5).collect()),
            size => Checksums::Groups { pages: size, checksums: pages.chunks(size as usize).map(|page| page[0].0).collect() },
        };
        let request = Request { op, region: RegionId(region), token: GrantToken(token), timeout_ms, pages, checksums };
        prop_assert_eq!(decode_request(&request.encode()), Ok(request));
    }

    #[test]
    fn request_decoder_never_panics(mut bytes in prop::collection::vec(any::<u8>(), HEADER_BYTES..200), valid_prefix: bool) {
        if valid_prefix {
            let start = Request {
                op: Op::Pull,
                region: RegionId(0),
                token: GrantToken([0; 16]),
                timeout_ms: 0,
                pages: vec![],
                checksums: Checksums::None,
            };
            bytes[..8].copy_from_slice(&start.encode()[..8]);
        }
        if let Ok(request) = decode_request(&bytes) {
            prop_assert_eq!(request.pages.len() * 12 <= bytes.len(), true);
        }
    }

    #[test]
    fn response_decoder_never_panics(bytes: [u8; RESPONSE_BYTES]) {
        prop_assert!(decode_response(&bytes).is_err() || bytes[4] == 0);
    }
}

#[test]
fn every_status_round_trips() {
    let reasons = [
        PeerRejection::UnknownGrant,
        PeerRejection::Expired,
        PeerRejection::WrongDirection,
        PeerRejection::NotGranted { page: 77 },
        PeerRejection::UnknownRegion,
        PeerRejection::Busy,
        PeerRejection::VersionMismatch,
        PeerRejection::Malformed,
        PeerRejection::NotOffered,
    ];
    for reason in reasons {
        let error = TransferError::Rejected(reason);
        assert_eq!(
            decode_response(&encode_response(Err(&error), 0)),
            Err(error)
        );
    }
    let error = TransferError::Checksum { page: 5 };
    assert_eq!(
        decode_response(&encode_response(Err(&error), 0)),
        Err(error)
    );
    assert_eq!(decode_response(&encode_response(Ok(()), 12)), Ok(12));
}

#[test]
fn golden_request_and_response() {
    let request = Request {
        op: Op::Pull,
        region: RegionId(2),
        token: GrantToken([3; 16]),
        timeout_ms: 4,
        pages: vec![(5, 6)],
        checksums: Checksums::Pages(vec![7]),
    };
    let rejection = PeerRejection::NotGranted { page: 1 }.into();
    starling_golden::Fixtures::check("kv_transport", |fixtures| {
        fixtures.exact("request", request.encode());
        fixtures.exact("response", encode_response(Err(&rejection), 2));
    });
}
