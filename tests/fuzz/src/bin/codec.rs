//! Fuzzes the MessagePack codec with the messages of the request plane.
//!
//! The first header byte selects the message type.
#![no_main]

use libfuzzer_sys::fuzz_target;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use starling_codec::{MAX_DEPTH, decode, decode_strict_first};
use starling_fuzz::{seeds, select, split_input};
use starling_protocol::generate::{AdmissionAck, GenerateFrame, WorkerRequest};
use starling_protocol::model::Capabilities;
use starling_protocol::routing::{RouteReply, RouteRequest};
use starling_protocol::structured_output::{Format, StructuredOutput};
use starling_protocol::worker_events::WorkerEvent;

/// Checks a message, and returns whether it is of the expected type.
type Check = fn(&[u8]) -> bool;

const CHECKS: &[Check] = &[
    check::<Format>,
    check::<Vec<StructuredOutput>>,
    check::<WorkerEvent>,
    check_struct::<WorkerRequest>,
    check_struct::<AdmissionAck>,
    check_frame,
    check_struct::<RouteRequest>,
    check_struct::<RouteReply>,
    check_struct::<Capabilities>,
];

fuzz_target!(init: add_seeds(), |input| {
    let ([kind, ..], body) = split_input(input);
    select(CHECKS, kind)(body);
});

fn add_seeds() {
    let nested = (2..MAX_DEPTH).fold(Format::literal(""), |format, _| format.optional());
    let mut messages = seeds::golden_messages();
    messages.push(encode(&nested));

    for (kind, check) in (0..).zip(CHECKS) {
        for message in messages.iter().filter(|message| check(message)) {
            seeds::add([kind, 0, 0], message);
        }
    }
}

fn encode(message: &impl Serialize) -> Vec<u8> {
    rmp_serde::to_vec(message).expect("a decoded message should encode")
}

/// Messages are compared by their encoding, because a NaN does not equal itself.
fn normalize<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<Vec<u8>> {
    decode::<T>(bytes).ok().as_ref().map(encode)
}

fn check<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> bool {
    let Some(encoded) = normalize::<T>(bytes) else {
        return false;
    };

    assert_eq!(normalize::<T>(&encoded).as_ref(), Some(&encoded));

    // Enums and other containers each have their own limit.
    let mut deserializer = rmp_serde::Deserializer::from_read_ref(&encoded);
    deserializer.set_max_depth(2 * MAX_DEPTH);
    IgnoredAny::deserialize(&mut deserializer).expect("the depth limit should apply to every type");
    true
}

fn check_struct<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> bool {
    let Some(encoded) = normalize::<T>(bytes) else {
        return false;
    };

    let mut fields: Vec<rmpv::Value> = decode(&encoded).expect("a struct is an array");
    fields.push("a field of a newer release".into());
    assert_eq!(normalize::<T>(&encode(&fields)), Some(encoded));
    check::<T>(bytes)
}

fn check_frame(bytes: &[u8]) -> bool {
    let frame = decode_strict_first::<GenerateFrame>(bytes).ok();
    assert_eq!(
        frame.as_ref().map(encode),
        normalize::<GenerateFrame>(bytes)
    );
    check_struct::<GenerateFrame>(bytes)
}
