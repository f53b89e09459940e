//! Restricts media parts and their options to what an engine may safely receive from any client.

use serde_json::{Map, Value};

use crate::chat::validate::ValidationError;
use crate::chat::validate::field_reader::FieldReader;

/// Engines read a `file:` URL, and some a bare path, from their own file system.
const URL_PREFIXES: [&str; 3] = ["https://", "http://", "data:"];

/// Options that size, crop or sample media. This is an allowlist, because engines pass other names
/// to the loader of the model's processor, or use them as keys of a cache that all tenants share.
const MEDIA_OPTIONS: [&str; 23] = [
    "crop_to_patches",
    "do_pan_and_scan",
    "do_resize",
    "do_sample_frames",
    "dynamic_image_size",
    "fps",
    "max_dynamic_patch",
    "max_frames",
    "max_image_tokens",
    "max_long_side_pixel",
    "max_num_tiles",
    "max_patches",
    "max_pixels",
    "max_slice_nums",
    "max_soft_tokens",
    "max_tokens_per_frame",
    "min_dynamic_patch",
    "min_frames",
    "min_pixels",
    "num_crops",
    "num_frames",
    "size",
    "use_audio_in_video",
];
/// The most members of an option such as `size`.
const MAX_DIMENSIONS: usize = 4;

/// Parses `mm_processor_kwargs`.
pub fn parse_processor_options(
    fields: &mut FieldReader,
) -> Result<Map<String, Value>, ValidationError> {
    let Some(mut kwargs) = fields.object("mm_processor_kwargs")? else {
        return Ok(Map::new());
    };
    let options = take_options(&mut kwargs)?;

    let unknown = kwargs.unread().next();
    unknown.map_or(Ok(options), |(name, _)| {
        let rule = "is not an option that sizes or samples media; set it with --mm-processor-kwargs on the engine";
        Err(kwargs.invalid(&format!("{name:.100}"), rule))
    })
}

/// Parses a content part of type `kind`. Unknown fields, such as vLLM's `uuid`, are ignored.
pub(crate) fn parse_media_part(
    mut part: FieldReader,
    kind: &str,
) -> Result<Value, ValidationError> {
    let mut source = match part.take(kind) {
        Some(Value::String(url)) => {
            let source = Map::from_iter([("url".to_owned(), url.into())]);
            FieldReader::new(&part.field_path(kind), source.into())?
        }
        source => FieldReader::new(&part.field_path(kind), source.unwrap_or_default())?,
    };
    part.finish(&[])?;

    let mut payload = Map::new();
    if kind == "input_audio" {
        let data = source.required("data", FieldReader::string)?;
        let is_base64 = |byte: u8| byte.is_ascii_alphanumeric() || b"+/=\r\n".contains(&byte);
        if !data.bytes().all(is_base64) {
            return Err(source.invalid("data", "must be Base64"));
        }
        payload.insert("data".to_owned(), data.into());
    } else {
        let url = source.required("url", FieldReader::string)?;
        if !URL_PREFIXES.iter().any(|prefix| url.starts_with(prefix)) {
            let rule =
                "must start with https://, http:// or data:; send a local file as a data: URL";
            return Err(source.invalid("url", rule));
        }
        payload.insert("url".to_owned(), url.into());
    }

    for name in ["detail", "format"] {
        if let Some(text) = source.bounded_string(name)? {
            payload.insert(name.to_owned(), text.into());
        }
    }
    payload.extend(take_options(&mut source)?);
    source.finish(&[])?;

    let members = [
        ("type".to_owned(), kind.into()),
        (kind.to_owned(), payload.into()),
    ];
    Ok(Map::from_iter(members).into())
}

fn take_options(fields: &mut FieldReader) -> Result<Map<String, Value>, ValidationError> {
    let mut options = Map::new();
    for name in MEDIA_OPTIONS {
        let Some(value) = fields.take(name) else {
            continue;
        };
        let is_valid = match &value {
            Value::Object(sides) => {
                sides.len() <= MAX_DIMENSIONS && sides.values().all(Value::is_number)
            }
            other => other.is_number() || other.is_boolean(),
        };
        if !is_valid {
            return Err(fields.invalid(
                name,
                "must be a number, a boolean or an object of dimensions",
            ));
        }
        options.insert(name.to_owned(), value);
    }
    Ok(options)
}
