//! The fields of `POST /v2/embed`, which has the format of Cohere's v2 API.

use serde_json::{Value, json};

use super::fields::{ForwardedFields, is_batch_of};
use super::pooling_input::MAX_POOLING_INPUTS;
use crate::chat::request::media_parts::{parse_media_part, parse_processor_options};
use crate::chat::request::messages::has_media;
use crate::chat::validate::field_reader::FieldReader;
use crate::chat::validate::{ValidationError, invalid_value};

pub(super) fn parse(fields: &mut FieldReader) -> Result<ForwardedFields, ValidationError> {
    let mut forwarded = ForwardedFields::default();
    take_inputs(fields, &mut forwarded)?;

    for name in ["input_type", "truncate"] {
        if let Some(text) = fields.bounded_string(name)? {
            forwarded.insert(name, text);
        }
    }
    for name in ["output_dimension", "max_tokens"] {
        if let Some(count) = fields.integer(name, 1, u32::MAX.into())? {
            forwarded.insert(name, count);
        }
    }
    if let Some(types) = fields.list("embedding_types")? {
        if !types.iter().all(Value::is_string) {
            return Err(invalid_value(
                "embedding_types",
                "must be a list of strings",
            ));
        }
        forwarded.insert("embedding_types", types);
    }

    let options = parse_processor_options(fields)?;
    if !options.is_empty() {
        forwarded.insert("mm_processor_kwargs", options);
    }
    Ok(forwarded)
}

/// Forwards `images` as `inputs`, as the engine itself converts them. The content of an input is that
/// of a chat message, so the same rules apply to its media.
fn take_inputs(
    fields: &mut FieldReader,
    forwarded: &mut ForwardedFields,
) -> Result<(), ValidationError> {
    let given = ["texts", "images", "inputs"].map(|name| Some((name, fields.take(name)?)));
    let mut given = given.into_iter().flatten();
    let (Some((name, batch)), None) = (given.next(), given.next()) else {
        let rule = "or `images` or `inputs` must be set, and only one of them";
        return Err(invalid_value("texts", rule));
    };

    let is_valid = is_batch_of(&batch, |item| name == "inputs" || item.is_string());
    let (Value::Array(items), true) = (batch, is_valid) else {
        let kind = if name == "inputs" {
            "objects"
        } else {
            "strings"
        };
        let rule = format!("must be a list of 1 to {MAX_POOLING_INPUTS} {kind}");
        return Err(invalid_value(name, rule));
    };
    if name == "texts" {
        forwarded.insert(name, items);
        return Ok(());
    }

    let mut inputs = Vec::with_capacity(items.len());
    for (index, item) in items.into_iter().enumerate() {
        let path = format!("{name}[{index}]");
        let content = if name == "images" {
            vec![parse_part(
                &path,
                json!({"type": "image_url", "image_url": item}),
            )?]
        } else {
            parse_content(FieldReader::new(&path, item)?)?
        };
        inputs.push(json!({"content": content}));
    }
    forwarded.has_media = has_media(&inputs);
    forwarded.insert("inputs", inputs);
    Ok(())
}

fn parse_content(mut input: FieldReader) -> Result<Vec<Value>, ValidationError> {
    let path = input.field_path("content");
    let parts = input.required("content", FieldReader::list)?;
    input.finish(&[])?;

    let parse = |(index, part)| parse_part(&format!("{path}[{index}]"), part);
    parts.into_iter().enumerate().map(parse).collect()
}

fn parse_part(path: &str, part: Value) -> Result<Value, ValidationError> {
    let mut part = FieldReader::new(path, part)?;
    match part.required("type", FieldReader::string)?.as_str() {
        "image_url" => parse_media_part(part, "image_url"),
        "text" => {
            let text = part.required("text", FieldReader::string)?;
            part.finish(&[])?;
            Ok(json!({"type": "text", "text": text}))
        }
        _ => Err(part.invalid("type", "must be text or image_url")),
    }
}
