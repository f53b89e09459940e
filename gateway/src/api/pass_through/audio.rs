//! Parses a transcription or translation request, and rebuilds its form for the engine.
//!
//! The engine never sees the client's framing, so the two cannot disagree about the fields.

use std::convert::Infallible;

use bytes::Bytes;
use futures::{FutureExt, stream};
use multer::Multipart;
use serde_json::Value;
use sha2::{Digest, Sha256};
use starling_protocol::generate::GenerateSpec;
use starling_protocol::model::ModelCard;
use starling_protocol::multipart::FormWriter;
use starling_protocol::pass_through::{EngineApi, PassThroughRequest};

use super::request::wrap_request;
use super::routing_key::{MEDIA_TOKENS, RoutingKey};
use crate::chat::validate::{ValidationError, field_policy, invalid_value};

const MAX_FIELDS: usize = 64;
const MAX_TEXT_BYTES: usize = 64 << 10;
const MAX_EXTENSION_BYTES: usize = 8;
/// Whisper encodes a second of audio as 50 tokens, and a second at 16 kHz and 16 bits has 32 kB.
const AUDIO_BYTES_PER_TOKEN: usize = 640;

const STANDARD_FIELDS: &[&str] = &[
    "language",
    "prompt",
    "response_format",
    "temperature",
    "timestamp_granularities[]",
];
/// Fields that some engines lack.
const EXTENSION_FIELDS: &[&str] = &[
    "stream_include_usage",
    "stream_continuous_usage_stats",
    "to_language",
    "hotwords",
    "max_completion_tokens",
    "seed",
    "top_p",
    "top_k",
    "min_p",
    "frequency_penalty",
    "presence_penalty",
    "repetition_penalty",
];

/// One part of the client's form.
struct FormField {
    name: String,
    file_name: Option<String>,
    content: Bytes,
}

impl FormField {
    fn text(&self) -> Result<&str, ValidationError> {
        let text = std::str::from_utf8(&self.content).ok();
        text.filter(|text| text.len() <= MAX_TEXT_BYTES)
            .ok_or_else(|| {
                let rule = format!("must be UTF-8 text of at most {MAX_TEXT_BYTES} bytes");
                invalid_value(format!("{:.100}", self.name), rule)
            })
    }

    fn boolean(&self) -> Result<bool, ValidationError> {
        match self.text()?.to_ascii_lowercase().as_str() {
            "true" | "1" => Ok(true),
            "false" | "0" => Ok(false),
            _ => Err(invalid_value(self.name.clone(), "must be true or false")),
        }
    }

    /// Replaces the file's name but keeps its extension, from which some engines take the format.
    fn safe_file_name(&self) -> String {
        let is_safe = |extension: &str| {
            extension.len() <= MAX_EXTENSION_BYTES
                && extension.bytes().all(|byte| byte.is_ascii_alphanumeric())
        };
        match self
            .file_name
            .as_deref()
            .and_then(|name| name.rsplit_once('.'))
        {
            Some((_, extension)) if is_safe(extension) => format!("audio.{extension}"),
            _ => "audio".to_owned(),
        }
    }
}

/// A validated transcription or translation request.
#[derive(Debug)]
pub(crate) struct AudioRequest {
    pub(crate) model: String,
    pub(crate) is_streaming: bool,
    pub(crate) cache_salt: Option<String>,
    request: PassThroughRequest,
}

impl AudioRequest {
    /// Parses a `multipart/form-data` body with the given boundary.
    pub(crate) fn parse(
        api: EngineApi,
        body: Bytes,
        boundary: String,
    ) -> Result<Self, ValidationError> {
        let fields = read_form(body, boundary)?;
        let find = |name: &str| fields.iter().rfind(|field| field.name == name);
        let require = |name: &str| {
            let field = find(name).filter(|field| !field.content.is_empty());
            field.ok_or_else(|| ValidationError::Missing(name.to_owned()))
        };
        let model = require("model")?.text()?.to_owned();
        let file = require("file")?;
        let is_streaming = find("stream").map_or(Ok(false), FormField::boolean)?;
        let cache_salt = find("cache_salt").map(FormField::text).transpose()?;

        let boundary = derive_boundary(&fields);
        let mut form = FormWriter::new(&boundary);
        let mut extensions = Vec::new();
        if is_streaming {
            form.add_text("stream", "true");
            extensions.push("stream".to_owned());
        }

        for field in &fields {
            match field.name.as_str() {
                "model" | "file" | "stream" | "cache_salt" => {}
                name if STANDARD_FIELDS.contains(&name) => form.add_text(name, field.text()?),
                name if EXTENSION_FIELDS.contains(&name) => {
                    form.add_text(name, field.text()?);
                    extensions.push(name.to_owned());
                }
                name => {
                    let value = field.boolean().map_or(Value::Null, Value::Bool);
                    field_policy::check_ignorable(name, &value)?;
                    field_policy::count_ignored(name);
                }
            }
        }

        let estimate = (file.content.len() / AUDIO_BYTES_PER_TOKEN).max(MEDIA_TOKENS);
        let request = PassThroughRequest {
            api,
            body: form
                .finish_with_file(&file.safe_file_name(), &file.content)
                .into(),
            extensions,
            estimated_prompt_tokens: estimate.try_into().unwrap_or(u32::MAX),
            has_media: true,
            shape: Default::default(),
        };
        Ok(Self {
            model,
            is_streaming,
            cache_salt: cache_salt.map(str::to_owned),
            request,
        })
    }

    /// Builds a spec without a routing key, because recordings share no prefix.
    pub(crate) fn into_spec(self, card: &ModelCard) -> GenerateSpec {
        wrap_request(self.request, RoutingKey::new(0), card)
    }
}

fn read_form(body: Bytes, boundary: String) -> Result<Vec<FormField>, ValidationError> {
    let mut form = Multipart::new(stream::iter([Ok::<_, Infallible>(body)]), boundary);
    let reading = async {
        let mut fields = Vec::new();
        while fields.len() <= MAX_FIELDS
            && let Some(field) = form.next_field().await?
        {
            fields.push(FormField {
                name: field.name().unwrap_or_default().to_owned(),
                file_name: field.file_name().map(str::to_owned),
                content: field.bytes().await?,
            });
        }
        Ok::<_, multer::Error>(fields)
    };

    // The whole body is in memory, so the parser never has to wait.
    match reading.now_or_never() {
        Some(Ok(fields)) if fields.len() <= MAX_FIELDS => Ok(fields),
        _ => {
            let rule =
                format!("must be sent in a complete multipart form of at most {MAX_FIELDS} fields");
            Err(invalid_value("file", rule))
        }
    }
}

/// Hashes the values, which therefore cannot contain the boundary. Unlike a random boundary, this
/// gives a repeated request the same fingerprint for poison request detection.
fn derive_boundary(fields: &[FormField]) -> String {
    let mut digest = Sha256::new();
    for field in fields {
        digest.update(&field.content);
    }
    hex::encode(digest.finalize())
}
