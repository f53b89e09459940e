//! Escapes text for JSON strings.

use serde_json::Value as Json;

pub(super) fn quoted(text: &str) -> String {
    Json::from(text).to_string()
}

/// Escapes a fragment of a JSON string.
pub(super) fn escaped(text: &str) -> String {
    let quoted = quoted(text);
    quoted[1..quoted.len() - 1].to_owned()
}
