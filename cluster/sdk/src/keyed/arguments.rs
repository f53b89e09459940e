//! Marks a request whose payload is a list of arguments.
//!
//! MessagePack does not tell `Swap(1, 2)` from `Swap(vec![1, 2])`, but a Python method must. Like
//! the Python client, this sends the name of a tuple or struct variant as bytes, which Serde accepts.

use std::fmt;

use bytes::Bytes;
use serde::ser::{Impossible, Serialize, Serializer};

use crate::call::codec::encode;
use crate::error::RequestError;

pub(super) fn encode_call<T: Serialize>(request: &T) -> Result<Bytes, RequestError> {
    let encoded = encode(request)?;
    let mut variant = None;
    request.serialize(VariantProbe(&mut variant)).ok();
    let Some(name) = variant else {
        return Ok(encoded);
    };

    let (map_header, entry) = encoded.split_at(1);
    let fields = &entry[encode(&name)?.len()..];
    let marked_name = encode(&Bytes::from(name))?;
    Ok([map_header, &marked_name, fields].concat().into())
}

/// Records the name of a tuple or struct variant. Always fails, so that no field is visited.
struct VariantProbe<'a>(&'a mut Option<&'static str>);

type Never = Impossible<(), fmt::Error>;

macro_rules! ignore {
    ($output:ty: $($method:ident($($parameter:ty),*)),*) => {$(
        fn $method(self, $(_: $parameter),*) -> Result<$output, fmt::Error> {
            Err(fmt::Error)
        }
    )*};
}

impl Serializer for VariantProbe<'_> {
    type Ok = ();
    type Error = fmt::Error;
    type SerializeSeq = Never;
    type SerializeTuple = Never;
    type SerializeTupleStruct = Never;
    type SerializeTupleVariant = Never;
    type SerializeMap = Never;
    type SerializeStruct = Never;
    type SerializeStructVariant = Never;

    fn serialize_tuple_variant(
        self,
        _: &str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Never, fmt::Error> {
        *self.0 = Some(variant);
        Err(fmt::Error)
    }

    fn serialize_struct_variant(
        self,
        _: &str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Never, fmt::Error> {
        *self.0 = Some(variant);
        Err(fmt::Error)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &str,
        _: u32,
        _: &str,
        _: &T,
    ) -> fmt::Result {
        Err(fmt::Error)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> fmt::Result {
        value.serialize(self)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> fmt::Result {
        value.serialize(self)
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    ignore! { ():
        serialize_i8(i8), serialize_i16(i16), serialize_i32(i32), serialize_i64(i64),
        serialize_u8(u8), serialize_u16(u16), serialize_u32(u32), serialize_u64(u64),
        serialize_f32(f32), serialize_f64(f64), serialize_bool(bool), serialize_char(char),
        serialize_str(&str), serialize_bytes(&[u8]), serialize_none(), serialize_unit(),
        serialize_unit_struct(&str), serialize_unit_variant(&str, u32, &str)
    }

    ignore! { Never:
        serialize_seq(Option<usize>), serialize_map(Option<usize>), serialize_tuple(usize),
        serialize_struct(&str, usize), serialize_tuple_struct(&str, usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::call::codec::decode;

    #[test]
    fn fields_of_a_variant_differ_from_one_collection() {
        #[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
        enum Call {
            F(Vec<u16>),
            G(u8, u8),
            H { x: u8 },
        }

        for (call, expected) in [
            (Call::F(vec![1, 2]), &b"\x81\xa1F\x92\x01\x02"[..]),
            (Call::G(1, 2), b"\x81\xc4\x01G\x92\x01\x02"),
            (Call::H { x: 1 }, b"\x81\xc4\x01H\x81\xa1x\x01"),
        ] {
            assert_eq!(encode_call(&call).unwrap(), expected);
            assert_eq!(decode(expected), Ok(call));
        }
    }
}
