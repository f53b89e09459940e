//! Converts structured output constraints to llguidance grammars.

use std::fmt::Write;

use llguidance::api::TopLevelGrammar;
use starling_protocol::structured_output::schema::{Enforcement, JsonSchema};
use starling_protocol::structured_output::{StructuredOutput, StructuredOutputError};

use super::ebnf::{self, Dialect};

pub(super) fn from_constraint(
    constraint: &StructuredOutput,
) -> Result<TopLevelGrammar, StructuredOutputError> {
    Ok(match constraint {
        StructuredOutput::Schema(text) => from_schema(text)?,
        StructuredOutput::Object => from_schema(r#"{"type":"object"}"#)?,
        StructuredOutput::Tag(tag) => match tag.as_json() {
            Some(schema) => TopLevelGrammar::from_json_schema(ebnf::llguidance_schema(schema)?),
            None => TopLevelGrammar::from_lark(ebnf::lower(&tag.full_format(), Dialect::Lark)?),
        },
        StructuredOutput::Regex(pattern) => TopLevelGrammar::from_regex(pattern),
        StructuredOutput::Choice(choices) => {
            let choices: Vec<String> = choices.iter().map(|text| escape_regex(text)).collect();
            TopLevelGrammar::from_regex(&format!("(?:{})", choices.join("|")))
        }
        StructuredOutput::Grammar(text) => TopLevelGrammar::from_lark(text.clone()),
    })
}

fn from_schema(text: &str) -> Result<TopLevelGrammar, StructuredOutputError> {
    let schema = JsonSchema {
        text: text.to_owned(),
        enforcement: Enforcement::Strict,
    };
    ebnf::llguidance_schema(&schema).map(TopLevelGrammar::from_json_schema)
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
