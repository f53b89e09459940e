//! Reads JSON files written by Python's `json` module.

use std::fs;
use std::path::Path;

use serde_json::Value;

use crate::error::LoadError;

/// Reads and parses a JSON file. `Infinity`, `-Infinity` and `NaN` become `null`.
pub fn read_json(path: &Path) -> Result<Value, LoadError> {
    let bytes = fs::read(path).map_err(LoadError::io(path))?;
    serde_json::from_slice(&replace_non_finite(&bytes))
        .map_err(|error| LoadError::malformed(path, format!("not JSON: {error}")))
}

/// Reads a JSON file, or returns `Null` if it does not exist.
pub fn read_optional_json(path: &Path) -> Result<Value, LoadError> {
    if path.exists() {
        read_json(path)
    } else {
        Ok(Value::Null)
    }
}

fn replace_non_finite(mut rest: &[u8]) -> Vec<u8> {
    const LITERALS: [&[u8]; 3] = [b"Infinity", b"-Infinity", b"NaN"];
    let mut out = Vec::with_capacity(rest.len());
    let mut in_string = false;
    let mut is_escaped = false;
    while let Some((&byte, tail)) = rest.split_first() {
        if !in_string && let Some(tail) = LITERALS.iter().find_map(|word| rest.strip_prefix(*word))
        {
            out.extend(b"null");
            rest = tail;
            continue;
        }
        in_string ^= byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        out.push(byte);
        rest = tail;
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_finite_numbers_are_replaced_outside_strings() {
        assert_eq!(
            replace_non_finite(br#"["\" NaN \\", Infinity, -Infinity, NaN, -1]"#),
            br#"["\" NaN \\", null, null, null, -1]"#
        );
    }
}
