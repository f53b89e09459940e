//! Maps structured output constraints to each protocol's request fields.
//!
//! Whitespace handling and regex and grammar syntax depend on the server's grammar backend. vLLM
//! before 0.11 ignores `structured_outputs`.

use itertools::Itertools;
use serde_json::{Value, json};
use starling_engine::SubmitError;
use starling_engine::structured_output::ebnf::{self, Dialect};
use starling_engine::structured_output::xgrammar;
use starling_protocol::generate::STRUCTURED_OUTPUT_PARAM;
use starling_protocol::structured_output::{Format, StructuralTag, StructuredOutput};

use super::EngineProtocol;

const ANY_OBJECT: &str = r#"{"type":"object"}"#;

/// The name and value of a request field.
type Field = (&'static str, Value);

/// Sets or replaces the constraint in a request body.
pub(crate) fn insert(
    protocol: EngineProtocol,
    constraint: &StructuredOutput,
    body: &mut Value,
) -> Result<(), SubmitError> {
    let (name, value) = request_field(protocol, constraint)?;
    match protocol {
        EngineProtocol::Sglang => body["sampling_params"][name] = value,
        _ => body[name] = value,
    }
    Ok(())
}

/// Fails if the protocol cannot express the constraint.
pub(crate) fn request_field(
    protocol: EngineProtocol,
    constraint: &StructuredOutput,
) -> Result<Field, SubmitError> {
    use EngineProtocol::{LlamaCpp, Sglang, Trtllm, Vllm};
    use StructuredOutput::{Choice, Grammar, Object, Regex, Schema, Tag};

    Ok(match (constraint, protocol) {
        (Schema(text), _) => schema_field(protocol, text)?,
        (Object, Vllm) => ("structured_outputs", json!({"json_object": true})),
        (Object, Trtllm) => ("response_format", json!({"type": "json_object"})),
        (Object, _) => schema_field(protocol, ANY_OBJECT)?,
        (Regex(pattern), Vllm) => ("structured_outputs", json!({"regex": pattern})),
        (Regex(pattern), Sglang) => ("regex", json!(pattern)),
        (Regex(pattern), Trtllm) => (
            "response_format",
            json!({"type": "regex", "regex": pattern}),
        ),
        (Regex(pattern), LlamaCpp) => gbnf_field(&Format::Regex(pattern.clone()))?,
        (Choice(choices), Vllm) => ("structured_outputs", json!({"choice": choices})),
        (Choice(choices), LlamaCpp) => gbnf_field(&Format::one_of(
            choices.iter().map(Format::literal).collect(),
        ))?,
        (Choice(choices), _) => request_field(protocol, &Regex(choice_regex(choices)))?,
        (Grammar(text), Vllm) => ("structured_outputs", json!({"grammar": text})),
        (Tag(tag), _) => tag_field(protocol, tag)?,
        (Regex(_) | Grammar(_), _) => return Err(unsupported(protocol)),
    })
}

fn unsupported(protocol: EngineProtocol) -> SubmitError {
    SubmitError::Unsupported {
        param: STRUCTURED_OUTPUT_PARAM,
        engine: protocol.label(),
    }
}

fn schema_field(protocol: EngineProtocol, text: &str) -> Result<Field, SubmitError> {
    let schema = || serde_json::from_str::<Value>(text).map_err(|_| unsupported(protocol));
    Ok(match protocol {
        EngineProtocol::Vllm => ("structured_outputs", json!({"json": schema()?})),
        // SGLang takes the schema as a string.
        EngineProtocol::Sglang => ("json_schema", json!(text)),
        EngineProtocol::Trtllm => (
            "response_format",
            json!({"type": "json", "schema": schema()?}),
        ),
        EngineProtocol::LlamaCpp => ("json_schema", schema()?),
        EngineProtocol::OpenAi => return Err(unsupported(protocol)),
    })
}

/// Relaxes non-strict schemas until the protocol can express the tag.
fn tag_field(protocol: EngineProtocol, tag: &StructuralTag) -> Result<Field, SubmitError> {
    // Every grammar backend accepts a plain schema, but not all accept structural tags.
    if let Some(schema) = tag.as_json() {
        return schema_field(protocol, &schema.text);
    }
    let mut tag = StructuralTag::from(tag.full_format());
    loop {
        match format_field(protocol, &tag.format) {
            Err(SubmitError::StructuredOutput(_)) if tag.relax() => {}
            result => return result,
        }
    }
}

fn format_field(protocol: EngineProtocol, format: &Format) -> Result<Field, SubmitError> {
    let tag = || xgrammar::lower(format);
    Ok(match protocol {
        EngineProtocol::Vllm => (
            "structured_outputs",
            json!({"structural_tag": tag()?.to_string()}),
        ),
        EngineProtocol::Sglang => ("structural_tag", json!(tag()?.to_string())),
        EngineProtocol::Trtllm => ("response_format", tag()?),
        EngineProtocol::LlamaCpp => gbnf_field(format)?,
        EngineProtocol::OpenAi => return Err(unsupported(protocol)),
    })
}

fn gbnf_field(format: &Format) -> Result<Field, SubmitError> {
    Ok(("grammar", ebnf::lower(format, Dialect::Gbnf)?.into()))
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
