//! A guide in the words of a server: which field takes it, and how it is written there. Pure.
//!
//! Each server follows it with a library of its own, so white space and the notation of expressions and grammars are the server's.
//! vLLM reads `structured_outputs` from 0.11 on; an older one ignores it.

use std::fmt::Write;

use serde_json::Value;
use serde_json::json;

use super::Dialect;
use starling_protocol::structured_output::Guide;

/// The field and its value; `None` when this server has none for such a guide.
pub(super) fn field(dialect: Dialect, guide: &Guide) -> Option<(&'static str, Value)> {
    match dialect {
        Dialect::Vllm => Some(("structured_outputs", vllm(guide)?)),
        Dialect::Sglang => Some(match guide {
            // Its schemas are texts.
            Guide::Schema(text) => ("json_schema", json!(text)),
            Guide::Object => ("json_schema", json!(ANY_OBJECT)),
            Guide::Regex(expression) => ("regex", json!(expression)),
            Guide::Choice(texts) => ("regex", json!(format!("({})", joined(texts, "|", literal)))),
            Guide::Grammar(_) => return None,
        }),
        Dialect::LlamaCpp => Some(match guide {
            Guide::Schema(text) => ("json_schema", serde_json::from_str(text).ok()?),
            Guide::Object => ("json_schema", serde_json::from_str(ANY_OBJECT).ok()?),
            Guide::Choice(texts) => ("grammar", json!(format!("root ::= {}", joined(texts, " | ", quoted)))),
            Guide::Regex(_) | Guide::Grammar(_) => return None,
        }),
        Dialect::OpenAi => None,
    }
}

const ANY_OBJECT: &str = r#"{"type":"object"}"#;

fn vllm(guide: &Guide) -> Option<Value> {
    Some(match guide {
        Guide::Schema(text) => json!({"json": serde_json::from_str::<Value>(text).ok()?}),
        Guide::Object => json!({"json_object": true}),
        Guide::Regex(expression) => json!({"regex": expression}),
        Guide::Choice(texts) => json!({"choice": texts}),
        Guide::Grammar(text) => json!({"grammar": text}),
    })
}

fn joined(texts: &[String], between: &str, write: fn(&str) -> String) -> String {
    texts.iter().map(|text| write(text)).collect::<Vec<_>>().join(between)
}

/// An expression that matches this text alone, in any notation.
fn literal(text: &str) -> String {
    text.chars().fold(String::with_capacity(text.len()), |mut written, letter| {
        match letter {
            '\n' => written.push_str("\\n"),
            '\r' => written.push_str("\\r"),
            '\t' => written.push_str("\\t"),
            _ => {
                if r"\.^$*+?()[]{}|".contains(letter) {
                    written.push('\\');
                }
                written.push(letter);
            }
        }
        written
    })
}

/// A text in llama.cpp's grammars.
fn quoted(text: &str) -> String {
    let mut written = "\"".to_owned();
    for letter in text.chars() {
        match letter {
            '"' | '\\' => written.extend(['\\', letter]),
            // Writing to a string cannot fail.
            _ if letter.is_control() => write!(written, "\\U{:08X}", u32::from(letter)).unwrap_or_default(),
            _ => written.push(letter),
        }
    }
    written + "\""
}
