//! Maps structured output constraints to each protocol's request fields.
//!
//! Whitespace handling and regex and grammar syntax depend on the server's grammar backend. vLLM
//! before 0.11 ignores `structured_outputs`.

use std::fmt::Write;

use itertools::Itertools;
use serde_json::{Value, json};
use starling_protocol::structured_output::StructuredOutput;

use super::EngineProtocol;

/// Returns the field name and value, or `None` if the protocol does not support the constraint.
pub(super) fn request_field(
    protocol: EngineProtocol,
    constraint: &StructuredOutput,
) -> Option<(&'static str, Value)> {
    match protocol {
        EngineProtocol::Vllm => Some(("structured_outputs", vllm_value(constraint)?)),
        EngineProtocol::Sglang => Some(match constraint {
            // SGLang takes the schema as a string.
            StructuredOutput::Schema(text) => ("json_schema", json!(text)),
            StructuredOutput::Object => ("json_schema", json!(ANY_OBJECT)),
            StructuredOutput::Regex(expression) => ("regex", json!(expression)),
            StructuredOutput::Choice(choices) => ("regex", json!(choice_regex(choices))),
            StructuredOutput::Grammar(_) => return None,
        }),
        EngineProtocol::Trtllm => Some(("response_format", trtllm_value(constraint)?)),
        EngineProtocol::LlamaCpp => Some(match constraint {
            StructuredOutput::Schema(text) => ("json_schema", serde_json::from_str(text).ok()?),
            StructuredOutput::Object => ("json_schema", serde_json::from_str(ANY_OBJECT).ok()?),
            StructuredOutput::Choice(choices) => {
                let rule = choices.iter().map(|text| quote_gbnf(text)).join(" | ");
                ("grammar", json!(format!("root ::= {rule}")))
            }
            StructuredOutput::Regex(_) | StructuredOutput::Grammar(_) => return None,
        }),
        EngineProtocol::OpenAi => None,
    }
}

const ANY_OBJECT: &str = r#"{"type":"object"}"#;

fn vllm_value(constraint: &StructuredOutput) -> Option<Value> {
    Some(match constraint {
        StructuredOutput::Schema(text) => {
            json!({"json": serde_json::from_str::<Value>(text).ok()?})
        }
        StructuredOutput::Object => json!({"json_object": true}),
        StructuredOutput::Regex(expression) => json!({"regex": expression}),
        StructuredOutput::Choice(choices) => json!({"choice": choices}),
        StructuredOutput::Grammar(text) => json!({"grammar": text}),
    })
}

fn trtllm_value(constraint: &StructuredOutput) -> Option<Value> {
    Some(match constraint {
        StructuredOutput::Schema(text) => {
            json!({"type": "json", "schema": serde_json::from_str::<Value>(text).ok()?})
        }
        StructuredOutput::Object => json!({"type": "json_object"}),
        StructuredOutput::Regex(expression) => json!({"type": "regex", "regex": expression}),
        StructuredOutput::Choice(choices) => {
            json!({"type": "regex", "regex": choice_regex(choices)})
        }
        StructuredOutput::Grammar(_) => return None,
    })
}

fn choice_regex(choices: &[String]) -> String {
    let pattern = choices.iter().map(|text| escape_regex(text)).join("|");
    format!("({pattern})")
}

/// Escapes `text` in a way that is portable across regex engines.
fn escape_regex(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for ch in text.chars() {
        match ch {
            '\n' => escaped.push_str("\\n"),
            '\r' => escaped.push_str("\\r"),
            '\t' => escaped.push_str("\\t"),
            _ if r"\.^$*+?()[]{}|".contains(ch) => escaped.extend(['\\', ch]),
            _ => escaped.push(ch),
        }
    }
    escaped
}

/// Quotes `text` as a literal in llama.cpp's GBNF.
fn quote_gbnf(text: &str) -> String {
    let mut escaped = "\"".to_owned();
    for ch in text.chars() {
        match ch {
            '"' | '\\' => escaped.extend(['\\', ch]),
            // Writing to a string cannot fail.
            _ if ch.is_control() => write!(escaped, "\\U{:08X}", u32::from(ch)).unwrap_or_default(),
            _ => escaped.push(ch),
        }
    }
    escaped + "\""
}
