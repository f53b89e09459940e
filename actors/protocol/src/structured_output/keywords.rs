//! Reads the JSON Schema keywords that name other parts of a schema.

use std::collections::HashSet;

use serde_json::Value;

/// Resolves a `$ref` within `root`.
pub fn resolve<'a>(root: &'a Value, reference: &str) -> Option<&'a Value> {
    root.pointer(reference.strip_prefix('#')?)
}

/// Returns the names of the required properties.
pub fn required(schema: &Value) -> HashSet<&str> {
    let names = schema["required"].as_array().into_iter().flatten();
    names.filter_map(Value::as_str).collect()
}
