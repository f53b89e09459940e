//! Round-trip and malformed-input tests for the wire format.

use proptest::prelude::*;

use super::super::*;
use crate::protocol::{
    HEADER_BYTES, Header, MAX_ADDRESS_BYTES, Op, RESPONSE_BYTES, Request, decode_response,
    encode_response,
};

fn decode_request(bytes: &[u8]) -> Result<Request, PeerRejection> {
    let (header, body) = bytes.split_at(HEADER_BYTES);
    let header = Header::decode(header.try_into().expect("64 bytes"))?;
    header.decode_body(body)
}

fn op() -> impl Strategy<Value = Op> {
    (1_u8..=7).prop_map(|code| Op::from_repr(code).unwrap())
}

proptest! {
    #[test]
    fn request_round_trips(
        op in op(),
        region: u32,
        token: [u8; 16],
        timeout_ms: u32,
        pages in prop::collection::vec(any::<(u64, u32)>(), 0..20),
        worker_address in prop::option::of(prop::collection::vec(any::<u8>(), 1..60)),
    ) {
        let request = Request { op, region: RegionId(region), token: GrantToken(token), timeout_ms, pages, worker_address };
        prop_assert_eq!(decode_request(&request.encode()), Ok(request));
    }

    #[test]
    fn request_decoder_never_panics(mut bytes in prop::collection::vec(any::<u8>(), HEADER_BYTES..200), valid_prefix: bool) {
        if valid_prefix {
            let start = Request::new(Op::Pull, RegionId(0), GrantToken([0; 16]));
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
        PeerRejection::NotGranted { page: 77 },
        PeerRejection::UnknownRegion,
        PeerRejection::Busy,
        PeerRejection::VersionMismatch,
        PeerRejection::Malformed,
        PeerRejection::NotOffered,
    ];

    for reason in reasons {
        assert_eq!(decode_response(&encode_response(Err(reason))), Err(reason));
    }
    assert_eq!(decode_response(&encode_response(Ok(12))), Ok(12));
}

#[test]
fn oversized_body_and_older_version_are_refused() {
    let mut request = Request::new(Op::OpenWorker, RegionId(0), GrantToken([0; 16]));
    let mut older = request.encode();
    older[4] -= 1;
    assert_eq!(decode_request(&older), Err(PeerRejection::VersionMismatch));

    request.worker_address = Some(vec![0; MAX_ADDRESS_BYTES + 1]);
    assert_eq!(
        decode_request(&request.encode()),
        Err(PeerRejection::Malformed)
    );
}

#[test]
fn golden_request_and_response() {
    let request = Request {
        op: Op::Pull,
        region: RegionId(2),
        token: GrantToken([3; 16]),
        timeout_ms: 4,
        pages: vec![(5, 6)],
        worker_address: Some(vec![7]),
    };
    let rejection = PeerRejection::NotGranted { page: 1 };
    starling_golden::Fixtures::check("kv_transport", |fixtures| {
        fixtures.exact("request", request.encode());
        fixtures.exact("response", encode_response(Ok(2)));
        fixtures.exact("rejection", encode_response(Err(rejection)));
    });
}
