//! Lowers a [`Format`] to Lark for llguidance, or to GBNF for llama.cpp and XGrammar.

mod free_text;
mod number;
mod regex;
mod rules;
mod value;

pub use rules::Dialect;
use rules::{Expression, RuleSet, alternatives, quote};
use serde_json::{Value, json};
use starling_protocol::structured_output::schema::{Enforcement, JsonSchema};
use starling_protocol::structured_output::{Format, StructuredOutputError, ValueSyntax};

/// Whitespace allowed between JSON tokens: one space, or a newline with indentation. Without a
/// limit, models sometimes generate endless whitespace.
const JSON_WHITESPACE: &str = r"\x20|\r?\n[\x20\t]{0,20}";

/// Returns a grammar that matches `format`.
///
/// # Errors
/// Fails if the dialect cannot express the format.
pub fn lower(format: &Format, dialect: Dialect) -> Result<String, StructuredOutputError> {
    let mut rules = RuleSet::new(dialect);
    let start = lower_node(&mut rules, format)?;
    rules.finish(&start)
}

fn lower_node(rules: &mut RuleSet, format: &Format) -> Expression {
    let is_lark = rules.dialect == Dialect::Lark;
    let mut lower_all = |formats: &[Format]| -> Result<Vec<_>, _> {
        formats
            .iter()
            .map(|format| lower_node(rules, format))
            .collect()
    };

    let body = match format {
        Format::Literal(text) => return Ok(literal(text)),
        Format::Regex(pattern) if is_lark => {
            format!("/{}/", llguidance::regex_to_lark(pattern, ""))
        }
        Format::Regex(pattern) => regex::lower(rules, pattern).ok_or_else(|| {
            StructuredOutputError::Invalid("the engine does not support this regex".to_owned())
        })?,
        Format::Grammar(text) if is_lark => format!("%lark {{\n{text}\n}}"),
        Format::Grammar(_) => {
            let reason = "the engine cannot combine this grammar with reasoning or tools";
            return Err(StructuredOutputError::Invalid(reason.to_owned()));
        }
        Format::Value(schema, ValueSyntax::Json) if is_lark => {
            format!("%json {}", llguidance_schema(schema)?)
        }
        Format::Value(schema, syntax) => value::lower(rules, schema, syntax)?,
        Format::Until { end, excludes } => free_text::until(rules, end, excludes),
        Format::Triggered {
            rules: triggers,
            excludes,
        } => {
            let mut lowered = Vec::new();
            for (trigger, format) in triggers {
                lowered.push((trigger.as_str(), lower_node(rules, format)?));
            }
            free_text::triggered(rules, &lowered, excludes)
        }
        Format::Sequence(formats) => lower_all(formats)?.join(" "),
        Format::OneOf(formats) => alternatives(lower_all(formats)?),
        Format::Optional(format) => format!("({})?", lower_node(rules, format)?),
        Format::Repeated(format) => format!("({})*", lower_node(rules, format)?),
    };

    Ok(rules.rule(body))
}

/// Splits a literal that starts like a JSON object into JSON's tokens. llguidance's lexer takes the
/// longest match without backtracking, so a single lexeme would shadow a JSON alternative.
fn literal(text: &str) -> String {
    match text
        .strip_prefix('{')
        .and_then(|rest| rest.split_once(": "))
    {
        Some((key, rest)) => ["{", key, ":", " ", rest].map(quote).join(" "),
        None => quote(text),
    }
}

/// Parses a schema and adds llguidance's options.
pub(super) fn llguidance_schema(schema: &JsonSchema) -> Result<Value, StructuredOutputError> {
    let invalid = |reason: &str| StructuredOutputError::Invalid(reason.to_owned());
    let mut fields = match schema.parse()? {
        Value::Object(fields) => fields,
        Value::Bool(true) => serde_json::Map::new(),
        Value::Bool(false) => return Err(invalid("the schema `false` allows nothing")),
        _ => return Err(invalid("schema must be a JSON object")),
    };
    fields.entry("x-guidance").or_insert(json!({
        "whitespace_pattern": JSON_WHITESPACE,
        "lenient": schema.enforcement != Enforcement::Strict,
    }));
    Ok(fields.into())
}
