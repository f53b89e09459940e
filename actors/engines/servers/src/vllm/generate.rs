//! Sends media and rendered chats along with token IDs, through vLLM's `/inference/v1/generate`.

use serde_json::{Value, json};
use starling_engine::SequenceError;
use starling_protocol::codec::RenderedChat;
use starling_protocol::media::{MediaItem, Modality};

use crate::shared::api::capabilities::{MediaSupport, Parsing};
use crate::shared::protocol::json_fields::error_message;
use crate::shared::protocol::media::ExpectedPrompt;
use crate::shared::protocol::types::HttpRequest;

/// vLLM serves this route only with `--enable-scale-out`.
pub(super) const PATH: &str = "/inference/v1/generate";
/// Gives Starling's plugin the number of output tokens at the end of the prompt; see `plugin.py`.
const RESUME_ARG: &str = "starling_resumed_tokens";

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
            "add_special_tokens" | "return_tokens_as_token_ids" => {}
            "model" | "stream" | "stream_options" | "return_token_ids" | "cache_salt"
            | "kv_transfer_params" => body[name] = value.clone(),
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
    let prompt = ExpectedPrompt::new(&request.prompt(), items, "/prompt_token_ids");
    let to_part = |MediaItem { media, .. }: &MediaItem| {
        let kind = format!("{}_url", media.modality);
        json!({"type": kind, "url": media.url, "uuid": media.digest.to_string()})
    };

    let mut body = convert_fields(request);
    body["content_parts"] = items.iter().map(to_part).collect();
    prompt.declare(&mut body, "/kv_transfer_params/starling");
    let request = HttpRequest::new(PATH, body).with_prompt("token_ids", prompt.collapse(items)?);
    Ok((request, prompt))
}

/// Converts a completion request, unless that has been done for its media.
pub(super) fn convert_completion(request: &HttpRequest) -> HttpRequest {
    if request.path == PATH {
        return request.clone();
    }

    let mut body = convert_fields(request);
    // This field only echoes the prompt.
    body["return_token_ids"] = false.into();
    HttpRequest::new(PATH, body).with_prompt("token_ids", request.prompt())
}

/// Gives a completion request, or its conversion for media, the parameters that vLLM has rendered.
pub(super) fn convert_chat(
    request: &HttpRequest,
    chat: &RenderedChat,
    parsing: Parsing,
) -> HttpRequest {
    let mut request = convert_completion(request);
    let body = &mut request.body;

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

    // A client's `vllm_xargs` must not turn the prompt into output.
    let sampling = &mut body["sampling_params"];
    if let Some(Value::Object(args)) = sampling.get_mut("extra_args") {
        args.remove(RESUME_ARG);
    }
    if let Parsing::Inline {
        resumed_tokens: count @ 1..,
    } = parsing
    {
        sampling["extra_args"][RESUME_ARG] = count.into();
    }

    // Both modes report logprobs with the text of their tokens.
    body["output_mode"] = match parsing {
        Parsing::Inline { .. } => "derender".into(),
        Parsing::Deferred => "text".into(),
    };
    request
}

/// The plugin refuses the count. Without it, vLLM refuses to return the features of no media.
pub(super) fn build_resume_probe() -> HttpRequest {
    let body = json!({
        "token_ids": [0],
        "sampling_params": {"extra_args": {RESUME_ARG: 0}},
        "return_prompt_features": true,
    });
    HttpRequest::new(PATH, body)
}

/// A failed validation of the whole body also names the argument, but not first.
pub(super) fn has_plugin(response: &Value) -> bool {
    error_message(response).is_some_and(|message| message.starts_with(RESUME_ARG))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_node_sets_how_much_of_the_prompt_is_output() {
        let fields = json!({"sampling_params": {"extra_args": {RESUME_ARG: 9, "other": 1}}});
        let chat = RenderedChat {
            fields: fields.to_string(),
            grammar_hash: None,
            is_streamed: true,
            skips_special_tokens: false,
        };
        let request =
            HttpRequest::new("/v1/completions", json!({})).with_prompt("prompt", [1, 2, 3]);

        for (resumed_tokens, has_plugin, mode, args) in [
            (0, true, "derender", json!({"other": 1})),
            (2, true, "derender", json!({"other": 1, RESUME_ARG: 2})),
            (2, false, "text", json!({"other": 1})),
        ] {
            let parsing = Parsing::select(&chat, resumed_tokens, has_plugin);
            let body = convert_chat(&request, &chat, parsing).body;

            assert_eq!(body["output_mode"], mode);
            assert_eq!(body["sampling_params"]["extra_args"], args);
        }
    }
}
