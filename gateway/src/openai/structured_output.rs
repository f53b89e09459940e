//! The form that a client wants its answers in: `response_format` as OpenAI documents it, `structured_outputs` and the older
//! `guided_…` fields as vLLM does.
//!
//! Called when a request is read, and when a worker refuses a guide, which it cannot call by the client's name. Never: judges a
//! schema; the worker's library does.

use serde_json::Value;
use starling_protocol::generate::GUIDE;
use starling_protocol::generate::GenerateError;
use starling_protocol::structured_output::Guide;

use super::field_reader::Fields;
use super::field_reader::wrong;
use super::json_parser::ValueBudget;
use crate::openai::validate::ValidateError;

/// Longest name of a schema, in letters.
const NAME_MAX: usize = 64;
/// More JSON values than fit in the largest schema that workers accept.
const SCHEMA_VALUES_MAX: usize = 32 << 10;

/// What a field asks for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Asked {
    /// The form.
    pub guide: Guide,
    /// The field, with those around it.
    pub field: &'static str,
}

type Read = Result<Option<Asked>, ValidateError>;

/// Reads them all. One may ask.
pub fn read(fields: &mut Fields) -> Read {
    let mut asked = Vec::new();
    asked.extend(response_format(fields)?);
    asked.extend(structured_outputs(fields)?);
    let older = ["guided_json", "guided_regex", "guided_choice", "guided_grammar"];
    for (name, kind) in older.into_iter().zip(KINDS) {
        asked.extend(one(fields, name, name, kind)?);
    }
    if let [first, second, ..] = asked.as_slice() {
        return Err(ValidateError::value(second.field, format!("cannot be combined with `{}`", first.field)));
    }
    let Some(asked) = asked.pop() else { return Ok(None) };
    match asked.guide.check() {
        Ok(()) => Ok(Some(asked)),
        Err(error) => Err(ValidateError::value(asked.field, format!("cannot be followed: {error}"))),
    }
}

fn response_format(fields: &mut Fields) -> Read {
    let Some(mut format) = fields.object("response_format")? else { return Ok(None) };
    let kind = format.string("type")?.ok_or_else(|| ValidateError::Missing(format.name("type")))?;
    let asked = match kind.as_str() {
        "text" => None,
        "json_object" => Some(Asked { guide: Guide::Object, field: "response_format" }),
        "json_schema" => {
            const FIELD: &str = "response_format.json_schema.schema";
            let described = format.object("json_schema")?;
            let mut described = described.ok_or_else(|| ValidateError::Missing(format.name("json_schema")))?;
            name(&mut described)?;
            // They are for the model; it reads the prompt alone.
            described.string("description")?;
            // Answers keep to the schema in either case.
            described.boolean("strict")?;
            let schema = described.take("schema").ok_or_else(|| ValidateError::Missing(FIELD.to_owned()))?;
            described.finish(&[])?;
            Some(Asked { guide: schema_of(schema, FIELD)?, field: FIELD })
        }
        _ => {
            let rule = "must be \"text\", \"json_object\" or \"json_schema\"";
            return Err(ValidateError::value(format.name("type"), rule));
        }
    };
    format.finish(&[])?;
    Ok(asked)
}

fn name(described: &mut Fields) -> Result<(), ValidateError> {
    let field = described.name("name");
    let name = described.string("name")?.ok_or_else(|| ValidateError::Missing(field.clone()))?;
    let plain = |letter: char| letter.is_ascii_alphanumeric() || letter == '_' || letter == '-';
    if (1..=NAME_MAX).contains(&name.len()) && name.chars().all(plain) {
        return Ok(());
    }
    Err(ValidateError::value(field, format!("must have 1 to {NAME_MAX} letters, digits, `_` and `-`")))
}

fn structured_outputs(fields: &mut Fields) -> Read {
    let Some(mut wished) = fields.object("structured_outputs")? else { return Ok(None) };
    let names = [
        ("json", "structured_outputs.json"),
        ("regex", "structured_outputs.regex"),
        ("choice", "structured_outputs.choice"),
        ("grammar", "structured_outputs.grammar"),
    ];
    let mut asked = Vec::new();
    for ((short, name), kind) in names.into_iter().zip(KINDS) {
        asked.extend(one(&mut wished, short, name, kind)?);
    }
    if wished.boolean("json_object")? == Some(true) {
        asked.push(Asked { guide: Guide::Object, field: "structured_outputs.json_object" });
    }
    let others = ["structural_tag", "whitespace_pattern", "disable_any_whitespace", "disable_additional_properties"];
    wished.finish(&others.map(|other| (other, "")))?;
    if asked.len() != 1 {
        let rule = "must hold one of `json`, `regex`, `choice`, `grammar` and `json_object`";
        return Err(ValidateError::value("structured_outputs", rule));
    }
    Ok(asked.pop())
}

/// What a field holds.
#[derive(Debug, Clone, Copy)]
enum Kind {
    Json,
    Regex,
    Choice,
    Grammar,
}

const KINDS: [Kind; 4] = [Kind::Json, Kind::Regex, Kind::Choice, Kind::Grammar];

fn one(fields: &mut Fields, short: &str, field: &'static str, kind: Kind) -> Read {
    let guide = match kind {
        Kind::Json => fields.take(short).map(|schema| schema_of(schema, field)).transpose()?,
        Kind::Regex => fields.string(short)?.map(Guide::Regex),
        Kind::Grammar => fields.string(short)?.map(Guide::Grammar),
        Kind::Choice => {
            let text = |item: Value| match item {
                Value::String(text) => Ok(text),
                other => Err(wrong(field, "a list of strings", &other)),
            };
            let texts = fields.list(short)?.map(|items| items.into_iter().map(text).collect::<Result<_, _>>());
            texts.transpose()?.map(Guide::Choice)
        }
    };
    Ok(guide.map(|guide| Asked { guide, field }))
}

/// A schema, or its text. Properties keep their order.
fn schema_of(schema: Value, field: &'static str) -> Result<Guide, ValidateError> {
    match schema {
        Value::Object(_) | Value::Bool(_) => Ok(Guide::Schema(schema.to_string())),
        Value::String(text) => match ValueBudget::new(SCHEMA_VALUES_MAX).parse_nested(field, &text) {
            Ok(Some(schema @ (Value::Object(_) | Value::Bool(_)))) => Ok(Guide::Schema(schema.to_string())),
            Err(_) => Err(ValidateError::value(field, format!("may hold at most {SCHEMA_VALUES_MAX} JSON values"))),
            Ok(_) => Err(ValidateError::value(field, "must be a JSON schema, or its text")),
        },
        other => Err(wrong(field, "a JSON schema", &other)),
    }
}

/// A worker's refusal of a guide, with the field that the worker could not know. One that comes in the middle of an answer says so
/// in its words alone.
#[must_use]
pub fn named(error: GenerateError, field: Option<&'static str>) -> GenerateError {
    let theirs = format!("`{GUIDE}`");
    match (error, field) {
        (GenerateError::Invalid { message, param }, Some(field))
            if param.as_deref().map_or(message.contains(&theirs), |param| param == GUIDE) =>
        {
            let message = message.replace(&theirs, &format!("`{field}`"));
            GenerateError::Invalid { message, param: Some(field.to_owned()) }
        }
        (error, _) => error,
    }
}

#[cfg(test)]
mod tests;
