//! Sends media and rendered chats along with token IDs, through vLLM's `/inference/v1/generate`.

use serde_json::{Value, json};
use starling_engine::SequenceError;
use starling_protocol::codec::RenderedChat;
use starling_protocol::media::{MediaItem, Modality};

use crate::protocol::media::ExpectedPrompt;
use crate::protocol::types::HttpRequest;
use crate::server_api::capabilities::MediaSupport;

/// vLLM serves this route only with `--enable-scale-out`.
pub(super) const PATH: &str = "/inference/v1/generate";

pub(super) const MEDIA: MediaSupport = MediaSupport {
    modalities: &[Modality::Image, Modality::Audio, Modality::Video],
    convert: convert_media,
    retokenizes_prompt: false,
    remedy: "start vLLM with --enable-scale-out",
};

/// Converts the fields of a completion request other than its prompt.
fn convert_fields(request: &HttpRequest) -> Value {
    let mut body = json!({});
    for (name, value) in request.body.as_object().into_iter().flatten() {
        match name.as_str() {
            "prompt" | "add_special_tokens" | "return_tokens_as_token_ids" => {}
            "model" | "stream" | "stream_options" | "return_token_ids" | "cache_salt"
            | "kv_transfer_params" | "output_mode" => body[name] = value.clone(),
            "vllm_xargs" => body["sampling_params"]["extra_args"] = value.clone(),
            _ => body["sampling_params"][name] = value.clone(),
        }
    }
    body
}

fn convert_media(
    request: &HttpRequest,
    items: &[MediaItem],
) -> Result<(HttpRequest, ExpectedPrompt), SequenceError> {
    let prompt = ExpectedPrompt::new(&request.body["prompt"], items, "/prompt_token_ids")?;
    let to_part = |MediaItem { media, .. }: &MediaItem| {
        let kind = format!("{}_url", media.modality);
        json!({"type": kind, "url": media.url, "uuid": media.digest.to_string()})
    };

    let mut body = convert_fields(request);
    body["token_ids"] = prompt.collapse(items)?.into();
    body["content_parts"] = items.iter().map(to_part).collect();
    prompt.declare(&mut body, "/kv_transfer_params/starling");
    Ok((HttpRequest { path: PATH, body }, prompt))
}

/// Converts a completion request, unless that has been done for its media.
pub(super) fn convert_completion(request: &HttpRequest) -> HttpRequest {
    if request.path == PATH {
        return request.clone();
    }

    let mut body = convert_fields(request);
    body["token_ids"] = request.body["prompt"].clone();
    // This field only echoes the prompt.
    body["return_token_ids"] = false.into();
    HttpRequest { path: PATH, body }
}

/// Gives a completion request, or its conversion for media, the parameters that vLLM has rendered.
pub(super) fn convert_chat(request: &HttpRequest, chat: &RenderedChat) -> HttpRequest {
    let mut body = convert_completion(request).body;

    let own_sampling = body["sampling_params"].take();
    for (name, value) in super::derender::parse_fields(chat) {
        if body[&name].is_null() {
            body[name] = value;
        }
    }

    // These depend on the choice and on its earlier output.
    for name in ["max_tokens", "min_tokens", "seed"] {
        body["sampling_params"][name] = own_sampling[name].clone();
    }
    HttpRequest { path: PATH, body }
}
