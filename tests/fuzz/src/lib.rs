//! Seeds, mutations and a model for the fuzz targets in `bin/`.
//! See "Fuzzing" in `docs/development/testing.md`.
#![cfg(feature = "targets")]
#![forbid(unsafe_code)]

pub mod json;
pub mod model;
pub mod seeds;

/// The first bytes of each input, which select a configuration of the target.
pub type Header = [u8; 3];

/// Splits an input into its header and its body. A short input has the default header.
pub fn split_input(input: &[u8]) -> (Header, &[u8]) {
    let (header, body) = input.split_first_chunk().unwrap_or((&[0; 3], input));
    (*header, body)
}

/// Returns the item that a header byte selects.
pub fn select<T>(items: &[T], byte: u8) -> &T {
    &items[usize::from(byte) % items.len()]
}

/// Returns the bits of a header byte, lowest first.
pub fn flags<const N: usize>(byte: u8) -> [bool; N] {
    std::array::from_fn(|bit| (byte >> bit) & 1 == 1)
}
