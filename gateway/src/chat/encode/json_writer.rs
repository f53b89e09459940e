//! Writes JSON directly into a buffer, which avoids building a `Value` per token.

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::{BufMut, BytesMut};
use serde::Serialize;

/// The escape character of each byte: 0 for none, `u` for `\u00XX`.
const ESCAPES: [u8; 256] = build_escape_table();

const fn build_escape_table() -> [u8; 256] {
    let mut table = [0; 256];
    let mut byte = 0;
    while byte < 0x20 {
        table[byte] = b'u';
        byte += 1;
    }
    table[b'\n' as usize] = b'n';
    table[b'\r' as usize] = b'r';
    table[b'\t' as usize] = b't';
    table[b'"' as usize] = b'"';
    table[b'\\' as usize] = b'\\';
    table
}

/// Writes a quoted, escaped string.
pub fn write_string(out: &mut BytesMut, text: &str) {
    out.reserve(text.len() + 2);
    out.extend_from_slice(b"\"");
    let bytes = text.as_bytes();
    let mut start = 0;
    for (index, byte) in bytes.iter().enumerate() {
        let escape = ESCAPES[*byte as usize];
        if escape == 0 {
            continue;
        }
        out.extend_from_slice(&bytes[start..index]);
        out.extend_from_slice(&[b'\\', escape]);
        if escape == b'u' {
            let hex = |nibble: u8| b"0123456789abcdef"[nibble as usize];
            out.extend_from_slice(&[b'0', b'0', hex(byte >> 4), hex(byte & 15)]);
        }
        start = index + 1;
    }
    out.extend_from_slice(&bytes[start..]);
    out.extend_from_slice(b"\"");
}

/// The length of `text` once escaped, without quotes.
pub fn escaped_len(text: &str) -> usize {
    let length = |byte: u8| match ESCAPES[byte as usize] {
        0 => 1,
        b'u' => 6,
        _ => 2,
    };
    text.bytes().map(length).sum()
}

/// Writes each item, with commas in between.
pub(crate) fn write_comma_separated<T>(
    out: &mut BytesMut,
    items: impl IntoIterator<Item = T>,
    write_item: impl Fn(&mut BytesMut, T),
) {
    for (index, item) in items.into_iter().enumerate() {
        if index > 0 {
            out.extend_from_slice(b",");
        }
        write_item(out, item);
    }
}

/// Writes a value whose serialization cannot fail.
pub(crate) fn write_value(out: &mut BytesMut, value: &impl Serialize) {
    serde_json::to_writer(out.writer(), value).ok();
}

/// Appends a member to an object that already has one.
pub(crate) fn write_member(out: &mut BytesMut, name: &str, value: &impl Serialize) {
    out.extend_from_slice(b",");
    write_string(out, name);
    out.extend_from_slice(b":");
    write_value(out, value);
}

/// Writes `data` as a base64 string, without a temporary copy of all of it.
pub(crate) fn write_base64(out: &mut BytesMut, data: &[u8]) {
    out.extend_from_slice(b"\"");
    // A multiple of three bytes needs no padding.
    for chunk in data.chunks(3 << 14) {
        out.extend_from_slice(BASE64_STANDARD.encode(chunk).as_bytes());
    }
    out.extend_from_slice(b"\"");
}

/// Writes an integer in decimal.
pub fn write_integer(out: &mut BytesMut, value: u64) {
    let mut digits = [0; 20];
    let mut index = digits.len();
    let mut rest = value;
    loop {
        index -= 1;
        digits[index] = b'0' + (rest % 10) as u8;
        rest /= 10;
        if rest == 0 {
            break;
        }
    }
    out.extend_from_slice(&digits[index..]);
}

/// OpenAI's substitute for negative infinity, which JSON cannot represent.
const MIN_LOGPROB: f32 = -9999.0;

/// Writes a logprob, clamped to `-9999..=0`.
pub fn write_logprob(out: &mut BytesMut, value: f32) {
    let value = if value.is_nan() {
        MIN_LOGPROB
    } else {
        value.clamp(MIN_LOGPROB, 0.0)
    };
    out.extend_from_slice(value.to_string().as_bytes());
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn values_round_trip(text in any::<String>(), number in any::<u64>(), log in any::<f32>()) {
            let mut out = BytesMut::new();
            write_string(&mut out, &text);
            prop_assert_eq!(serde_json::from_slice::<String>(&out).expect("JSON"), text);
            out.clear();
            write_integer(&mut out, number);
            prop_assert_eq!(serde_json::from_slice::<u64>(&out).expect("JSON"), number);
            out.clear();
            write_logprob(&mut out, log);
            let parsed = serde_json::from_slice::<f32>(&out).expect("JSON");
            prop_assert!((MIN_LOGPROB..=0.0).contains(&parsed));
        }
    }
}
