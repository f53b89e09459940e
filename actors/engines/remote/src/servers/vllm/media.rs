//! Sends media along with token IDs, through vLLM's `/inference/v1/generate`.

use serde_json::json;
use starling_engine::SequenceError;
use starling_protocol::media::{MediaItem, Modality};

use crate::protocol::media::ExpectedPrompt;
use crate::protocol::types::HttpRequest;
use crate::server_api::capabilities::MediaSupport;

/// vLLM serves this route only with `--enable-scale-out`.
pub(super) const PATH: &str = "/inference/v1/generate";

pub(super) const SUPPORT: MediaSupport = MediaSupport {
    modalities: &[Modality::Image, Modality::Audio, Modality::Video],
    convert,
    retokenizes_prompt: false,
    remedy: "start vLLM with --enable-scale-out",
};

fn convert(
    request: &HttpRequest,
    items: &[MediaItem],
) -> Result<(HttpRequest, ExpectedPrompt), SequenceError> {
    let prompt = ExpectedPrompt::new(&request.body["prompt"], items, "/prompt_token_ids")?;
    let to_part = |MediaItem { media, .. }: &MediaItem| {
        let kind = format!("{}_url", media.modality);
        json!({"type": kind, "url": media.url, "uuid": media.digest.to_string()})
    };
    let mut body = json!({"token_ids": prompt.collapse(items)?});
    body["content_parts"] = items.iter().map(to_part).collect();

    for (name, value) in request.body.as_object().into_iter().flatten() {
        match name.as_str() {
            "prompt" | "add_special_tokens" | "return_tokens_as_token_ids" => {}
            "model" | "stream" | "stream_options" | "return_token_ids" | "cache_salt"
            | "kv_transfer_params" => body[name] = value.clone(),
            "vllm_xargs" => body["sampling_params"]["extra_args"] = value.clone(),
            _ => body["sampling_params"][name] = value.clone(),
        }
    }

    prompt.declare(&mut body, "/kv_transfer_params/starling");
    Ok((HttpRequest { path: PATH, body }, prompt))
}
