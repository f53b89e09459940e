use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{MAX_DEPTH, decode};

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Old {
    id: u32,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct New {
    id: u32,
    #[serde(default)]
    added: BTreeMap<String, Vec<Option<u128>>>,
    #[serde(default)]
    also_added: bool,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Newtype<T>(T);

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Event<T> {
    Unit,
    Newtype(T),
    Tuple(T, u8),
    Struct { value: T },
}

/// Holds a `T` in every kind of container.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Message<T> {
    field: T,
    optional: Option<Box<T>>,
    tuple: (T, u8),
    map: BTreeMap<String, T>,
    newtype: Newtype<T>,
    events: Vec<Event<T>>,
    last: u128,
}

fn message<T: Clone>(value: T) -> Message<T> {
    Message {
        field: value.clone(),
        optional: Some(Box::new(value.clone())),
        tuple: (value.clone(), 1),
        map: [("key".to_owned(), value.clone())].into(),
        newtype: Newtype(value.clone()),
        events: vec![
            Event::Unit,
            Event::Newtype(value.clone()),
            Event::Tuple(value.clone(), 2),
            Event::Struct { value },
        ],
        last: u128::MAX,
    }
}

fn new_message() -> Message<New> {
    message(New {
        id: 7,
        added: [("a".to_owned(), vec![Some(1), None])].into(),
        also_added: true,
    })
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    rmp_serde::to_vec(value).unwrap()
}

#[test]
fn old_reader_skips_new_fields_at_any_depth() {
    let named = rmp_serde::to_vec_named(&new_message()).unwrap();
    for bytes in [encode(&new_message()), named] {
        let decoded: Message<Old> = decode(&bytes).unwrap();
        assert_eq!(decoded, message(Old { id: 7 }));
    }
}

#[test]
fn new_reader_defaults_missing_fields() {
    let decoded: Message<New> = decode(&encode(&message(Old { id: 7 }))).unwrap();
    let expected = New {
        id: 7,
        ..New::default()
    };
    assert_eq!(decoded, message(expected));
}

#[test]
fn old_reader_skips_new_fields_of_variants() {
    #[derive(Serialize)]
    enum NewEvent {
        Tuple(u8, u8, &'static str),
        Struct { value: u8, added: f32 },
    }
    let events = [
        NewEvent::Tuple(1, 2, "added"),
        NewEvent::Struct {
            value: 3,
            added: 0.5,
        },
    ];
    let decoded: Vec<Event<u8>> = decode(&encode(&events)).unwrap();
    assert_eq!(decoded, [Event::Tuple(1, 2), Event::Struct { value: 3 }]);
}

#[test]
fn unknown_variant_is_named_in_the_error() {
    let error = decode::<Event<u8>>(&encode(&"Added")).unwrap_err();
    assert!(error.to_string().contains("unknown variant `Added`"));
}

#[test]
fn tuples_and_arrays_keep_their_length() {
    let bytes = encode(&[1, 2, 3]);
    assert!(decode::<(u8, u8)>(&bytes).is_err());
    assert!(decode::<[u8; 2]>(&bytes).is_err());
}

#[test]
fn truncated_message_is_rejected() {
    let bytes = encode(&new_message().field);
    for len in 0..bytes.len() {
        assert!(decode::<Old>(&bytes[..len]).is_err(), "{len} bytes");
    }
}

#[test]
fn nested_variants_are_limited_in_depth() {
    #[derive(Debug, PartialEq, Deserialize)]
    enum Chain {
        Link(Box<Chain>),
        End,
    }
    let chain = |depth: usize| [b"\x81\xa4Link".repeat(depth - 1), encode(&"End")].concat();

    assert!(decode::<Chain>(&chain(MAX_DEPTH - 1)).is_ok());
    for depth in [MAX_DEPTH, 100_000] {
        let error = decode::<Chain>(&chain(depth)).unwrap_err();
        assert_eq!(error.to_string(), "depth limit exceeded");
    }
}
