//! MessagePack decoding that skips the fields of newer releases.
//!
//! Most messages encode a struct as an array of its fields, which keeps token frames small.
//! `rmp_serde` fills in missing trailing fields that have `#[serde(default)]`, but rejects an array
//! with extra elements. [`decode`] skips them at any depth, so nodes of adjacent releases read each
//! other's messages. Encoding needs no counterpart: use `rmp_serde` directly.
#![forbid(unsafe_code)]

mod skip_trailing;
#[cfg(test)]
mod tests;

pub use rmp_serde::decode::Error as DecodeError;
use serde::Deserialize;
use skip_trailing::SkipTrailing;

/// Arrays and maps must nest less deeply than this, as in `serde_json`, and so must enums.
/// Decoding recurses, so a deeper message could overflow the stack.
pub const MAX_DEPTH: usize = 128;

/// Decodes a message, ignoring unknown fields of structs and enum variants.
///
/// Positional fields are not skipped inside types that serde buffers, namely those with
/// `#[serde(untagged)]`, `#[serde(tag)]` or `#[serde(flatten)]`. Encode those with field names.
///
/// # Errors
/// Fails if `bytes` is malformed, reaches [`MAX_DEPTH`], lacks a field that has no default, or
/// names an unknown variant.
pub fn decode<'de, T: Deserialize<'de>>(bytes: &'de [u8]) -> Result<T, DecodeError> {
    let mut deserializer = rmp_serde::Deserializer::from_read_ref(bytes);
    deserializer.set_max_depth(MAX_DEPTH);
    T::deserialize(SkipTrailing(&mut deserializer, MAX_DEPTH - 1))
}

/// Like [`decode`], but adds no cost to a message without unknown fields. It decodes other messages
/// twice and doubles the generated code, so it suits only per-token messages. `T` must not contain
/// a recursive enum, whose depth only [`decode`] limits.
///
/// # Errors
/// See [`decode`].
pub fn decode_strict_first<'de, T: Deserialize<'de>>(bytes: &'de [u8]) -> Result<T, DecodeError> {
    let mut deserializer = rmp_serde::Deserializer::from_read_ref(bytes);
    deserializer.set_max_depth(MAX_DEPTH);
    let strict = T::deserialize(&mut deserializer);
    strict.or_else(|_| decode(bytes))
}
