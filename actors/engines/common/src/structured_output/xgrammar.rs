//! Lowers a [`Format`] to an XGrammar structural tag, for vLLM, SGLang and TensorRT-LLM.

use serde_json::{Value, json};
use starling_protocol::structured_output::schema::Enforcement;
use starling_protocol::structured_output::xgrammar::check_strict;
use starling_protocol::structured_output::{Format, StructuredOutputError, ValueSyntax};

use super::ebnf::{self, Dialect};

/// Consecutive whitespace characters allowed between JSON tokens.
const MAX_WHITESPACE: usize = 3;

/// Returns a structural tag that matches `format`.
///
/// # Errors
/// Fails if XGrammar cannot express the format, or would ignore a keyword of a strict schema.
pub fn lower(format: &Format) -> Result<Value, StructuredOutputError> {
    Ok(node("structural_tag", [("format", lower_node(format)?)]))
}

/// Builds a node by moving `members`. `json!` copies its values, which would copy each schema once
/// for every level above it.
fn node<const N: usize>(kind: &str, members: [(&str, Value); N]) -> Value {
    Value::from_iter([("type", kind.into())].into_iter().chain(members))
}

fn lower_node(format: &Format) -> Result<Value, StructuredOutputError> {
    let lower_all =
        |formats: &[Format]| formats.iter().map(lower_node).collect::<Result<Value, _>>();

    Ok(match format {
        Format::Literal(text) => json!({"type": "const_string", "value": text}),
        Format::Regex(pattern) => json!({"type": "regex", "pattern": pattern}),
        Format::Value(schema, ValueSyntax::Json) => {
            let parsed = schema.parse()?;
            if schema.enforcement == Enforcement::Strict {
                check_strict(&parsed)?;
            }
            let whitespace = ("max_whitespace_cnt", MAX_WHITESPACE.into());
            node("json_schema", [("json_schema", parsed), whitespace])
        }
        Format::Grammar(gbnf) if gbnf.contains("::=") => {
            json!({"type": "grammar", "grammar": gbnf})
        }
        Format::Value(..) | Format::Grammar(_) => {
            json!({"type": "grammar", "grammar": ebnf::lower(format, Dialect::Gbnf)?})
        }
        Format::Until { end, excludes } => {
            let text = json!({"type": "any_text", "excludes": excludes});
            json!({"type": "tag", "begin": "", "content": text, "end": end})
        }
        Format::Triggered { rules, excludes } => {
            let mut lowered = Vec::new();
            for (trigger, format) in rules {
                lowered.push(Value::from([json!(trigger), lower_node(format)?]));
            }
            let members = [
                ("rules", lowered.into()),
                ("loop", true.into()),
                ("excludes", json!(excludes)),
            ];
            node("dispatch", members)
        }
        Format::Sequence(formats) => node("sequence", [("elements", lower_all(formats)?)]),
        Format::OneOf(formats) => node("or", [("elements", lower_all(formats)?)]),
        Format::Optional(format) => node("optional", [("content", lower_node(format)?)]),
        Format::Repeated(format) => node("star", [("content", lower_node(format)?)]),
    })
}
