//! Encodes a list of integers as one byte string, for `#[serde(with = "crate::packed")]`.
//!
//! A prompt can have a million tokens, and MessagePack would encode and decode them one by one.

use bytes::Bytes;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serializer};
use starling_ids::{BlockHash, TokenId};

/// An integer of `N` bytes, which are sent in little-endian order.
pub(crate) trait Packed<const N: usize>: Copy {
    fn pack(self) -> [u8; N];
    fn unpack(bytes: [u8; N]) -> Self;
}

impl Packed<4> for TokenId {
    fn pack(self) -> [u8; 4] {
        self.to_le_bytes()
    }

    fn unpack(bytes: [u8; 4]) -> Self {
        Self::from_le_bytes(bytes)
    }
}

impl Packed<16> for BlockHash {
    fn pack(self) -> [u8; 16] {
        self.0.to_le_bytes()
    }

    fn unpack(bytes: [u8; 16]) -> Self {
        Self(u128::from_le_bytes(bytes))
    }
}

pub(crate) fn serialize<T: Packed<N>, S: Serializer, const N: usize>(
    items: &[T],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let packed = Vec::from_iter(items.iter().map(|item| item.pack()));
    serializer.serialize_bytes(packed.as_flattened())
}

pub(crate) fn deserialize<'de, T: Packed<N>, D: Deserializer<'de>, const N: usize>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    let bytes = Bytes::deserialize(deserializer)?;
    let (packed, []) = bytes.as_chunks::<N>() else {
        let expected = "a whole number of items";
        return Err(D::Error::invalid_length(bytes.len(), &expected));
    };
    Ok(packed.iter().copied().map(T::unpack).collect())
}
