//! Reads the values of single JSON Schema keywords.

use std::collections::HashSet;

use serde_json::Value;

/// Other values of `format` are annotations.
const FORMATS: [&str; 10] = [
    "date",
    "time",
    "date-time",
    "duration",
    "email",
    "hostname",
    "ipv4",
    "ipv6",
    "uuid",
    "uri",
];

/// Resolves a `$ref` within `root`.
pub fn resolve<'a>(root: &'a Value, reference: &str) -> Option<&'a Value> {
    root.pointer(reference.strip_prefix('#')?)
}

/// Returns the names of the required properties.
pub fn required(schema: &Value) -> HashSet<&str> {
    let names = schema["required"].as_array().into_iter().flatten();
    names.filter_map(Value::as_str).collect()
}

/// Returns whether a value of `format` constrains the string.
pub(super) fn is_asserted_format(format: &Value) -> bool {
    FORMATS.iter().any(|name| format == name)
}

/// Returns whether a value of `pattern` has a group that no grammar compiler supports.
pub(super) fn has_look_around(pattern: &str) -> bool {
    let groups = ["(?=", "(?!", "(?<=", "(?<!"];
    groups.iter().any(|group| pattern.contains(group))
}
