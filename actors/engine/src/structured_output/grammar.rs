//! Converts structured output constraints to llguidance grammars.

use std::fmt::Write;

use llguidance::api::TopLevelGrammar;
use serde_json::{Value, json};
use starling_protocol::structured_output::{StructuredOutput, StructuredOutputError};

/// Whitespace allowed between JSON tokens: one space, or a newline with indentation. Without a
/// limit, models sometimes generate endless whitespace.
const JSON_WHITESPACE: &str = r"\x20|\r?\n[\x20\t]{0,20}";

/// Schema key for llguidance options.
const OPTIONS_KEY: &str = "x-guidance";

pub(super) fn from_constraint(
    constraint: &StructuredOutput,
) -> Result<TopLevelGrammar, StructuredOutputError> {
    Ok(match constraint {
        StructuredOutput::Schema(text) => {
            let schema = serde_json::from_str(text).map_err(|error| {
                StructuredOutputError::Invalid(format!("schema is not valid JSON: {error}"))
            })?;
            from_schema(schema)?
        }
        StructuredOutput::Object => from_schema(json!({"type": "object"}))?,
        StructuredOutput::Regex(pattern) => TopLevelGrammar::from_regex(pattern),
        StructuredOutput::Choice(choices) => {
            let choices: Vec<String> = choices.iter().map(|text| escape_regex(text)).collect();
            TopLevelGrammar::from_regex(&format!("(?:{})", choices.join("|")))
        }
        StructuredOutput::Grammar(text) => TopLevelGrammar::from_lark(text.clone()),
    })
}

fn from_schema(mut schema: Value) -> Result<TopLevelGrammar, StructuredOutputError> {
    let invalid = |reason: &str| StructuredOutputError::Invalid(reason.to_owned());
    match &mut schema {
        Value::Object(fields) => {
            fields
                .entry(OPTIONS_KEY)
                .or_insert_with(|| json!({"whitespace_pattern": JSON_WHITESPACE}));
        }
        // Boolean schemas accept every value or none.
        Value::Bool(true) => schema = json!({OPTIONS_KEY: {"whitespace_pattern": JSON_WHITESPACE}}),
        Value::Bool(false) => return Err(invalid("the schema `false` allows nothing")),
        _ => return Err(invalid("schema must be a JSON object")),
    }
    Ok(TopLevelGrammar::from_json_schema(schema))
}

fn escape_regex(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for ch in text.chars() {
        if ch.is_alphanumeric() {
            escaped.push(ch);
        } else {
            // Writing to a string cannot fail.
            write!(escaped, "\\x{{{:X}}}", u32::from(ch)).ok();
        }
    }
    escaped
}
