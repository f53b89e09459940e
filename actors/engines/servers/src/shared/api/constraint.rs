//! Lowers a structured output constraint to a form that the server takes.
//!
//! Whitespace handling and regex and grammar syntax depend on the server's grammar backend.

use itertools::Itertools;
use serde_json::Value;
use starling_engine::SubmitError;
use starling_protocol::generate::STRUCTURED_OUTPUT_PARAM;
use starling_protocol::structured_output::schema::Enforcement;
use starling_protocol::structured_output::{Format, StructuralTag, StructuredOutput};

use super::ServerKind;
use crate::shared::protocol::json_fields::field_mut;
use crate::shared::protocol::types::FieldPath;

const ANY_OBJECT: &str = r#"{"type":"object"}"#;

/// A constraint in one of the forms that servers take.
#[derive(Clone, Copy)]
pub(crate) enum Constraint<'a> {
    /// The text of a JSON schema.
    Schema(&'a str),
    /// Any JSON object. A server without this form gets a schema.
    Object,
    Regex(&'a str),
    /// A server without this form gets a regular expression.
    Choice(&'a [String]),
    /// A grammar in the server's own syntax.
    Grammar(&'a str),
    /// The format of a structural tag.
    Format(&'a Format),
}

/// The place and value of a request field.
pub(crate) type Field = (FieldPath, Value);

/// Sets or replaces the constraint in a request body.
pub(crate) fn insert(
    kind: ServerKind,
    constraint: &StructuredOutput,
    body: &mut Value,
) -> Result<(), SubmitError> {
    let (path, value) = request_field(kind, constraint)?;
    *field_mut(body, path) = value;
    Ok(())
}

/// Fails if the server cannot express the constraint.
pub(crate) fn request_field(
    kind: ServerKind,
    constraint: &StructuredOutput,
) -> Result<Field, SubmitError> {
    match constraint {
        StructuredOutput::Schema(text) => encode_strict(kind, text),
        StructuredOutput::Object => encode(kind, Constraint::Object),
        StructuredOutput::Regex(pattern) => encode(kind, Constraint::Regex(pattern)),
        StructuredOutput::Choice(choices) => encode(kind, Constraint::Choice(choices)),
        StructuredOutput::Grammar(text) => encode(kind, Constraint::Grammar(text)),
        StructuredOutput::Tag(tag) => encode_tag(kind, tag),
    }
}

/// Parses the text of a [`Constraint::Schema`].
pub(crate) fn parse_schema(text: &str) -> Result<Value, SubmitError> {
    serde_json::from_str(text).map_err(|error| SubmitError::StructuredOutput(error.to_string()))
}

fn encode(kind: ServerKind, constraint: Constraint<'_>) -> Result<Field, SubmitError> {
    match (kind.api.encode_constraint(constraint)?, constraint) {
        (Some(field), _) => Ok(field),
        (None, Constraint::Object) => encode(kind, Constraint::Schema(ANY_OBJECT)),
        (None, Constraint::Choice(choices)) => {
            encode(kind, Constraint::Regex(&choice_regex(choices)))
        }
        (None, _) => Err(unsupported(kind)),
    }
}

fn encode_strict(kind: ServerKind, schema: &str) -> Result<Field, SubmitError> {
    let field = kind.api.encode_strict_schema(schema)?;
    field.ok_or_else(|| unsupported(kind))
}

fn unsupported(kind: ServerKind) -> SubmitError {
    SubmitError::Unsupported {
        param: STRUCTURED_OUTPUT_PARAM,
        engine: kind.name,
    }
}

/// Relaxes non-strict schemas until the server can express the tag.
fn encode_tag(kind: ServerKind, tag: &StructuralTag) -> Result<Field, SubmitError> {
    // Every grammar backend accepts a plain schema, but not all accept structural tags.
    if let Some(schema) = tag.as_json() {
        return match schema.enforcement {
            Enforcement::Strict => encode_strict(kind, &schema.text),
            _ => encode(kind, Constraint::Schema(&schema.text)),
        };
    }

    let mut tag = StructuralTag::from(tag.full_format());
    loop {
        match encode(kind, Constraint::Format(&tag.format)) {
            Err(SubmitError::StructuredOutput(_)) if tag.relax() => {}
            result => return result,
        }
    }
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
