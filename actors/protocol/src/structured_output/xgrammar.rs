//! Finds the keywords of a strict schema that XGrammar 0.2 compiles without enforcing them.
//!
//! XGrammar is the default grammar backend of vLLM, SGLang and TensorRT-LLM. It at most logs a
//! warning for such a keyword. What it cannot compile at all is left to the engine to reject.

use serde_json::{Deserializer, Value};

use super::schema::{
    Enforcement, constants, copy_assertions, required, types, unsupported_keyword,
};
use super::{StructuredOutputError, conjunction};

/// The largest `multipleOf` of an integer.
const MAX_DIVISOR: f64 = 1_024.0;
/// The widest range of integers in which multiples are enumerated.
const MAX_MULTIPLES_RANGE: f64 = 9_999.0;
/// Without `type` or one of these, any value matches.
const TYPE_HINTS: [&str; 4] = ["properties", "additionalProperties", "items", "prefixItems"];

/// Checks that XGrammar enforces all of `schema`.
///
/// # Errors
/// Names a keyword that would be ignored.
pub fn check_strict(schema: &Value) -> Result<(), StructuredOutputError> {
    check_strict_or_defer(schema)?.map_or(Ok(()), |keyword| Err(unsupported_keyword(keyword)))
}

/// Like [`check_strict`], but returns a keyword for which vLLM compiles the whole schema with
/// llguidance instead, which rejects what it cannot enforce. vLLM does not do so in a structural tag.
///
/// # Errors
/// Names a keyword that would be ignored even so.
pub fn check_strict_or_defer(
    schema: &Value,
) -> Result<Option<&'static str>, StructuredOutputError> {
    let root = copy_assertions(schema, schema, Enforcement::Strict)?;
    let parts = list_subschemas(&root);

    if let Some(keyword) = parts.iter().copied().find_map(find_deferred) {
        // vLLM gives a schema with this keyword to Outlines, which also ignores keywords.
        let has_patterns = |part: &&Value| part.get("patternProperties").is_some();
        if parts.iter().any(has_patterns) {
            return Err(unsupported_keyword(keyword));
        }
        return Ok(Some(keyword));
    }

    let ignored = parts.iter().find_map(|part| find_ignored(&root, part));
    ignored.map_or(Ok(None), |keyword| Err(unsupported_keyword(keyword)))
}

/// Checks the schemas that a Lark grammar embeds with `%json`.
///
/// # Errors
/// Names a keyword that would be ignored.
pub fn check_grammar(text: &str) -> Result<(), StructuredOutputError> {
    let mut schemas = text.match_indices("%json").filter_map(|(start, marker)| {
        let rest = Deserializer::from_str(&text[start + marker.len()..]);
        rest.into_iter::<Value>().next()?.ok()
    });
    schemas.try_for_each(|schema| check_strict(&schema))
}

/// Returns a reduced schema and all schemas inside it.
fn list_subschemas(root: &Value) -> Vec<&Value> {
    let mut parts = vec![root];
    let mut next = 0;
    while let Some(part) = parts.get(next).copied() {
        next += 1;
        for (keyword, value) in part.as_object().into_iter().flatten() {
            match (keyword.as_str(), value) {
                ("properties" | "patternProperties" | "$defs", Value::Object(members)) => {
                    parts.extend(members.values());
                }
                ("allOf" | "anyOf" | "oneOf" | "prefixItems", Value::Array(items)) => {
                    parts.extend(items);
                }
                ("items" | "additionalProperties", _) => parts.push(value),
                _ => {}
            }
        }
    }
    parts
}

/// Returns an ignored keyword that vLLM's `has_xgrammar_unsupported_json_features` detects.
fn find_deferred(schema: &Value) -> Option<&'static str> {
    if schema["allOf"].get(1).is_some() {
        return Some("allOf");
    }

    schema.get("type")?;
    types(schema).into_iter().find_map(|name| match name {
        "string" => find_ignored_length(schema),
        "number" => schema.get("multipleOf").map(|_| "multipleOf"),
        "integer" => {
            let divisor = schema["multipleOf"].as_f64()?;
            (!enforces_divisor(schema, divisor)).then_some("multipleOf")
        }
        _ => None,
    })
}

fn find_ignored_length(string: &Value) -> Option<&'static str> {
    string.get("pattern").or(string.get("format"))?;
    if string["minLength"].as_u64() > Some(0) {
        return Some("minLength");
    }
    string.get("maxLength").map(|_| "maxLength")
}

fn enforces_divisor(integer: &Value, divisor: f64) -> bool {
    let bound = |names: [&str; 2]| names.iter().find_map(|name| integer[name].as_f64());
    let lower = bound(["minimum", "exclusiveMinimum"]);
    let upper = bound(["maximum", "exclusiveMaximum"]);
    let has_usable_range = match (lower, upper) {
        (None, None) => true,
        (Some(lower), Some(upper)) => upper - lower <= MAX_MULTIPLES_RANGE,
        _ => false,
    };
    has_usable_range && divisor.fract() == 0.0 && (1.0..=MAX_DIVISOR).contains(&divisor)
}

/// Returns an ignored keyword that no engine detects.
fn find_ignored<'a>(root: &Value, schema: &'a Value) -> Option<&'a str> {
    if let Some(keyword) = conjunction::find_keyword(root, schema) {
        return Some(keyword);
    }

    let has = |keyword: &str| schema.get(keyword).is_some();
    if constants(schema).is_some() || conjunction::APPLICATORS.into_iter().any(has) {
        return None;
    }
    if !has("type") && !TYPE_HINTS.into_iter().any(has) {
        let mut keywords = schema.as_object()?.keys().map(String::as_str);
        return keywords.find(|keyword| *keyword != "$defs");
    }

    let is_undeclared = |name: &str| schema["properties"].get(name).is_none();
    if required(schema).into_iter().any(is_undeclared) {
        return Some("required");
    }

    // A property gets the first rule that matches its name, instead of all of them.
    let count = |keyword: &str| schema[keyword].as_object().map_or(0, serde_json::Map::len);
    let patterns = count("patternProperties");
    if patterns > 0 && patterns + count("properties") > 1 {
        return Some("patternProperties");
    }

    let names = schema.get("propertyNames")?;
    let is_ignored = has("properties")
        || has("patternProperties")
        || schema["additionalProperties"] == false
        || find_ignored_length(names).is_some()
        || conjunction::find_keyword(root, names).is_some();
    is_ignored.then_some("propertyNames")
}

#[cfg(test)]
mod tests;
