//! Parses structured output options: OpenAI's `response_format`, and vLLM's `structured_outputs`
//! and legacy `guided_*` fields.
//!
//! Schemas and grammars are compiled and validated by the worker.

use serde_json::Value;
use starling_protocol::generate::{GenerateError, STRUCTURED_OUTPUT_PARAM};
use starling_protocol::structured_output::schema::{self, Enforcement, JsonSchema};
use starling_protocol::structured_output::{
    Format, MAX_CONSTRAINT_BYTES, StructuredOutput, StructuredOutputError, ValueSyntax,
    conjunction, format_pattern,
};

use crate::chat::validate::field_reader::{FieldReader, type_error};
use crate::chat::validate::json_parser::ValueBudget;
use crate::chat::validate::{ValidationError, invalid_value};
use crate::metrics::fallback::Fallback;

const MAX_SCHEMA_NAME_LEN: usize = 64;
/// Bounds the parsing of a schema sent as a string. Any schema small enough for workers to accept
/// has fewer JSON values than this.
const MAX_SCHEMA_VALUES: usize = 32 << 10;

/// A structured output constraint and the request field that set it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StructuredOutputParam {
    /// The required output format.
    pub constraint: StructuredOutput,
    /// Dotted path of the field.
    pub field: &'static str,
}

impl StructuredOutputParam {
    /// Fails if the constraint exceeds a size or complexity limit.
    pub fn validated(
        constraint: StructuredOutput,
        field: &'static str,
    ) -> Result<Self, ValidationError> {
        constraint
            .validate()
            .map_err(|error| unenforceable(field, &error))?;
        Ok(Self { constraint, field })
    }
}

/// Attributes a constraint's error to a request field.
pub fn unenforceable(field: &str, error: &StructuredOutputError) -> ValidationError {
    invalid_value(field, format!("cannot be enforced: {error}"))
}

/// Returns the constraint of the strongest non-strict level that is within the limits.
pub fn relax_until_valid(
    build: impl Fn(Enforcement) -> Result<StructuredOutputParam, ValidationError>,
) -> Result<StructuredOutputParam, ValidationError> {
    Enforcement::try_non_strict_levels(|enforcement| {
        let constraint = build(enforcement)?;
        if enforcement != Enforcement::BestEffort {
            Fallback::SchemaRelaxed.record();
        }
        Ok(constraint)
    })
}

type ParseResult = Result<Option<StructuredOutputParam>, ValidationError>;

/// Parses all structured output fields, of which at most one may be set.
pub fn parse(fields: &mut FieldReader) -> ParseResult {
    let mut requested = Vec::new();
    requested.extend(parse_response_format(fields)?);
    requested.extend(parse_structured_outputs(fields)?);
    let legacy_fields = [
        ("guided_json", ConstraintKind::Json),
        ("guided_regex", ConstraintKind::Regex),
        ("guided_choice", ConstraintKind::Choice),
        ("guided_grammar", ConstraintKind::Grammar),
    ];
    for (field, kind) in legacy_fields {
        requested.extend(parse_constraint(fields, field, kind)?);
    }
    if let [first, second, ..] = requested.as_slice() {
        let rule = format!("cannot be combined with `{}`", first.field);
        return Err(invalid_value(second.field, rule));
    }
    Ok(requested.pop())
}

fn parse_response_format(fields: &mut FieldReader) -> ParseResult {
    let Some(mut format) = fields.object("response_format")? else {
        return Ok(None);
    };

    let kind = format.required("type", FieldReader::string)?;
    let requested = match kind.as_str() {
        "text" => None,
        "json_object" => Some(StructuredOutputParam {
            constraint: StructuredOutput::Object,
            field: "response_format",
        }),
        "json_schema" => {
            const FIELD: &str = "response_format.json_schema.schema";
            let mut json_schema = format.required("json_schema", FieldReader::object)?;
            check_schema_name(&mut json_schema)?;
            // Ignored: the description is not added to the prompt.
            json_schema.string("description")?;
            let is_strict = json_schema.boolean("strict")?.unwrap_or(false);
            let schema = json_schema
                .take("schema")
                .ok_or_else(|| ValidationError::Missing(FIELD.to_owned()))?;
            json_schema.finish(&[])?;

            Some(reduce_schema(
                &parse_schema(schema, FIELD)?,
                is_strict,
                FIELD,
            )?)
        }
        _ => {
            let rule = "must be \"text\", \"json_object\" or \"json_schema\"";
            return Err(format.invalid("type", rule));
        }
    };

    format.finish(&[])?;
    Ok(requested)
}

fn reduce_schema(
    schema: &Value,
    is_strict: bool,
    field: &'static str,
) -> Result<StructuredOutputParam, ValidationError> {
    let build = |enforcement| {
        let reduced = schema::reduce(schema, schema, enforcement)
            .map_err(|error| unenforceable(field, &error))?;
        let constraint = match enforcement {
            Enforcement::Strict => StructuredOutput::Schema(reduced.to_string()),
            _ => Format::Value(JsonSchema::new(&reduced, enforcement), ValueSyntax::Json).into(),
        };
        StructuredOutputParam::validated(constraint, field)
    };
    if is_strict {
        build(Enforcement::Strict)
    } else {
        relax_until_valid(build)
    }
}

fn check_schema_name(json_schema: &mut FieldReader) -> Result<(), ValidationError> {
    let name = json_schema.required("name", FieldReader::string)?;
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
    if (1..=MAX_SCHEMA_NAME_LEN).contains(&name.len()) && name.chars().all(is_allowed) {
        return Ok(());
    }
    let rule = format!("must have 1 to {MAX_SCHEMA_NAME_LEN} letters, digits, `_` and `-`");
    Err(json_schema.invalid("name", rule))
}

fn parse_structured_outputs(fields: &mut FieldReader) -> ParseResult {
    let Some(mut options) = fields.object("structured_outputs")? else {
        return Ok(None);
    };

    let constraint_fields = [
        ("structured_outputs.json", ConstraintKind::Json),
        ("structured_outputs.regex", ConstraintKind::Regex),
        ("structured_outputs.choice", ConstraintKind::Choice),
        ("structured_outputs.grammar", ConstraintKind::Grammar),
    ];
    let mut requested = Vec::new();
    for (field, kind) in constraint_fields {
        requested.extend(parse_constraint(&mut options, field, kind)?);
    }
    if options.boolean("json_object")? == Some(true) {
        requested.push(StructuredOutputParam {
            constraint: StructuredOutput::Object,
            field: "structured_outputs.json_object",
        });
    }

    let unsupported = [
        "structural_tag",
        "whitespace_pattern",
        "disable_any_whitespace",
        "disable_additional_properties",
    ];
    options.finish(&unsupported.map(|other| (other, "")))?;

    if requested.len() != 1 {
        let rule =
            "must contain exactly one of `json`, `regex`, `choice`, `grammar` and `json_object`";
        return Err(invalid_value("structured_outputs", rule));
    }
    Ok(requested.pop())
}

#[derive(Debug, Clone, Copy)]
enum ConstraintKind {
    Json,
    Regex,
    Choice,
    Grammar,
}

/// Takes one constraint from `fields`. `field` is its full dotted path, whose last segment is the
/// key.
fn parse_constraint(
    fields: &mut FieldReader,
    field: &'static str,
    kind: ConstraintKind,
) -> ParseResult {
    let key = field.rsplit_once('.').map_or(field, |(_, key)| key);
    let constraint = match kind {
        ConstraintKind::Json => fields
            .take(key)
            .map(|schema| parse_schema(schema, field))
            .transpose()?
            .map(|mut parsed| {
                schema::remove_unreachable_bounds(&mut parsed);
                format_pattern::remove_replaced_formats(&mut parsed);
                // A larger schema is rejected below, and the search is not linear.
                if parsed.to_string().len() <= MAX_CONSTRAINT_BYTES {
                    conjunction::require_tags(&mut parsed);
                }
                StructuredOutput::Schema(parsed.to_string())
            }),
        ConstraintKind::Regex => fields.string(key)?.map(StructuredOutput::Regex),
        ConstraintKind::Grammar => fields.string(key)?.map(StructuredOutput::Grammar),
        ConstraintKind::Choice => {
            let text = |item: Value| match item {
                Value::String(text) => Ok(text),
                other => Err(type_error(field, "a list of strings", &other)),
            };
            let texts = fields
                .list(key)?
                .map(|items| items.into_iter().map(text).collect::<Result<_, _>>());
            texts.transpose()?.map(StructuredOutput::Choice)
        }
    };

    constraint
        .map(|constraint| StructuredOutputParam::validated(constraint, field))
        .transpose()
}

/// Accepts a schema or a JSON-encoded schema. Preserves property order.
fn parse_schema(schema: Value, field: &'static str) -> Result<Value, ValidationError> {
    match schema {
        Value::Object(_) | Value::Bool(_) => Ok(schema),
        Value::String(text) => match ValueBudget::new(MAX_SCHEMA_VALUES).parse_nested(field, &text)
        {
            Ok(Some(schema @ (Value::Object(_) | Value::Bool(_)))) => Ok(schema),
            Err(_) => Err(invalid_value(
                field,
                format!("may contain at most {MAX_SCHEMA_VALUES} JSON values"),
            )),
            Ok(_) => Err(invalid_value(
                field,
                "must be a JSON schema, or a string that contains one",
            )),
        },
        other => Err(type_error(field, "a JSON schema", &other)),
    }
}

/// Rewrites a worker's structured output error to name the client's field. Mid-stream errors have
/// no `param` and are recognized by their message.
pub fn with_client_field_name(error: GenerateError, field: Option<&'static str>) -> GenerateError {
    let internal_name = format!("`{STRUCTURED_OUTPUT_PARAM}`");
    match (error, field) {
        (GenerateError::Invalid { message, param }, Some(field))
            if param.as_deref() == Some(STRUCTURED_OUTPUT_PARAM)
                || (param.is_none() && message.contains(&internal_name)) =>
        {
            GenerateError::Invalid {
                message: message.replace(&internal_name, &format!("`{field}`")),
                param: Some(field.to_owned()),
            }
        }
        (error, _) => error,
    }
}

#[cfg(test)]
mod tests;
