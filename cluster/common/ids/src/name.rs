//! Validation of user-facing names.

use thiserror::Error;

/// Error returned for an invalid name.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{field}: {value:?} is invalid: must be {rule}")]
pub struct NameError {
    /// Kind of name: `node name`, `model` or `endpoint`.
    pub field: &'static str,
    /// The rejected value, truncated to 80 characters.
    pub value: String,
    /// The accepted format, worded to follow "must be".
    pub rule: &'static str,
}

impl NameError {
    pub(crate) fn new(field: &'static str, value: &str, rule: &'static str) -> Self {
        Self {
            field,
            value: value.chars().take(80).collect(),
            rule,
        }
    }
}

/// Lower-case letters, digits, `.`, `_` and `-`, starting with a letter or digit.
pub(crate) fn is_label(text: &str, max_len: usize) -> bool {
    let mut bytes = text.bytes();
    let Some(first) = bytes.next() else {
        return false;
    };
    let is_alphanumeric = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    text.len() <= max_len
        && is_alphanumeric(first)
        && bytes.all(|b| is_alphanumeric(b) || matches!(b, b'.' | b'_' | b'-'))
}
