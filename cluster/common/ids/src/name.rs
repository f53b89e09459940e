//! Validation of user-facing names.

use thiserror::Error;

/// Maximum length in bytes of a node name, and of each part of an endpoint name.
pub(crate) const MAX_LABEL_LEN: usize = 48;

/// Error returned for an invalid name.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{field}: {value:?} is invalid: must be {rule}")]
pub struct NameError {
    /// Kind of name: `node name`, `model` or `endpoint`.
    pub field: &'static str,
    /// The rejected value, truncated to 80 characters.
    pub value: String,
    /// The accepted format, worded to follow "must be".
    pub rule: String,
}

impl NameError {
    pub(crate) fn new(field: &'static str, value: &str, rule: String) -> Self {
        Self {
            field,
            value: value.chars().take(80).collect(),
            rule,
        }
    }
}

/// Describes what [`is_label`] accepts.
pub(crate) fn label_rule() -> String {
    format!("1 to {MAX_LABEL_LEN} characters from a-z 0-9 . _ - starting with a letter or digit")
}

/// Lower-case letters, digits, `.`, `_` and `-`, starting with a letter or digit.
pub(crate) fn is_label(text: &str) -> bool {
    let mut bytes = text.bytes();
    let Some(first) = bytes.next() else {
        return false;
    };
    let is_alphanumeric = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    text.len() <= MAX_LABEL_LEN
        && is_alphanumeric(first)
        && bytes.all(|b| is_alphanumeric(b) || matches!(b, b'.' | b'_' | b'-'))
}
