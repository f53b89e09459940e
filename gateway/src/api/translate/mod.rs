//! Building blocks for the APIs that are translated to and from Chat Completions.

pub(crate) mod blocks;
pub(crate) mod chat_builder;
pub(crate) mod field_paths;
pub(crate) mod object_writer;
pub(crate) mod opaque_reasoning;

use serde_json::Value;

use crate::chat::request::messages::text_part;
use crate::chat::validate::ValidationError;
use crate::chat::validate::field_reader::{FieldReader, type_error};

pub(crate) type Result<T = (), E = ValidationError> = std::result::Result<T, E>;

/// Takes a list of objects. An absent list is empty.
pub(crate) fn take_objects(fields: &mut FieldReader, field: &str) -> Result<Vec<FieldReader>> {
    let items = fields.list(field)?.unwrap_or_default();
    read_objects(&fields.field_path(field), items)
}

/// Takes a list of content parts. A string is short for one part of type `text`.
pub(crate) fn take_parts(
    fields: &mut FieldReader,
    field: &str,
) -> Result<Option<Vec<FieldReader>>> {
    let path = fields.field_path(field);
    match fields.take(field) {
        None => Ok(None),
        Some(Value::Array(items)) => read_objects(&path, items).map(Some),
        Some(Value::String(text)) => {
            let part = text_part(text);
            Ok(Some(vec![FieldReader::new(&path, part)?]))
        }
        Some(other) => Err(type_error(&path, "a string or a list", &other)),
    }
}

fn read_objects(path: &str, items: Vec<Value>) -> Result<Vec<FieldReader>> {
    let read = |(index, item)| FieldReader::new(&format!("{path}[{index}]"), item);
    items.into_iter().enumerate().map(read).collect()
}

/// Rejects a tool that only a provider's code execution may call.
pub(crate) fn require_direct_caller(tool: &mut FieldReader) -> Result {
    let callers = tool.list("allowed_callers")?;
    if callers.is_some_and(|callers| !callers.contains(&"direct".into())) {
        let rule = "must include \"direct\": this server runs no code that could call the tool";
        return Err(tool.invalid("allowed_callers", rule));
    }
    Ok(())
}

/// Rejects `field` unless it is absent, false or an empty list.
pub(crate) fn reject_field(fields: &mut FieldReader, field: &str, hint: &'static str) -> Result {
    match fields.take(field) {
        None | Some(Value::Bool(false)) => Ok(()),
        Some(Value::Array(items)) if items.is_empty() => Ok(()),
        Some(_) => Err(ValidationError::Unsupported {
            param: fields.field_path(field),
            hint,
        }),
    }
}
