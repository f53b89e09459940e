//! Takes the media out of chat messages, and identifies it by content.

use std::sync::Arc;

use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use starling_protocol::media::{Media, MediaDigest, Modality};

use crate::chat::request::messages::text_field;

/// Returns the media in normalized messages, and leaves parts such as `{"type": "image"}` for the
/// chat template. Returns `None` if a part is malformed or has options for the engine.
pub(crate) fn take_media(messages: &mut [Value], cache_salt: Option<&str>) -> Option<Vec<Media>> {
    let mut media = Vec::new();
    let contents = messages.iter_mut().map(|message| &mut message["content"]);
    for part in contents.filter_map(Value::as_array_mut).flatten() {
        *part = if let Some(field) = text_field(part["type"].as_str()?) {
            json!({"type": "text", "text": part[field].as_str()?})
        } else {
            let item = parse_media(part, cache_salt.unwrap_or_default())?;
            let placeholder = json!({"type": item.modality.to_string()});
            media.push(item);
            placeholder
        };
    }
    Some(media)
}

fn parse_media(part: &Value, cache_salt: &str) -> Option<Media> {
    let kind = part["type"].as_str()?;
    let payload = &part[kind];
    let modality = match kind {
        "image_url" => Modality::Image,
        "audio_url" | "input_audio" => Modality::Audio,
        "video_url" => Modality::Video,
        _ => return None,
    };

    let is_option = |name: &str| !matches!(name, "url" | "detail" | "data" | "format");
    let mut fields = payload.as_object().into_iter().flatten();
    if fields.any(|(name, value)| is_option(name) && !value.is_null()) {
        return None;
    }

    let url: Arc<str> = if kind == "input_audio" {
        let (format, data) = (payload["format"].as_str()?, payload["data"].as_str()?);
        format!("data:audio/{format};base64,{data}").into()
    } else {
        let url = payload["url"].as_str().or(payload.as_str())?;
        url.starts_with("data:").then_some(url)?.into()
    };

    // Engines share their media caches among tenants, so collisions must be infeasible.
    let scope = format!("{modality}:{}:{cache_salt}", cache_salt.len());
    let hash = Sha256::new_with_prefix(scope)
        .chain_update(&*url)
        .finalize();
    let digest = MediaDigest(u128::from_le_bytes(*hash.first_chunk()?));
    Some(Media {
        modality,
        url,
        digest,
    })
}
