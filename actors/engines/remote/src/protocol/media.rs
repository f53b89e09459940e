//! Sends media along with token IDs, through vLLM's `/inference/v1/generate` or SGLang's
//! `/generate`.
//!
//! A request is built as for text and converted just before it is sent, so that disaggregation and
//! structured output need no case for media. The server expands the placeholders itself, and its
//! prompt is compared with the expected one before any output is forwarded.

use serde_json::{Value, json};
use starling_engine::SequenceError;
use starling_ids::TokenId;
use starling_kv::hash::media::MediaLabel;
use starling_protocol::media::{MediaItem, collapse, toggle_marks};

use super::json_fields::{parse_count, parse_token_ids};
use super::types::HttpRequest;

/// vLLM serves this route only with `--enable-scale-out`.
pub(crate) const VLLM_MEDIA_PATH: &str = "/inference/v1/generate";

/// The expanded prompt that the request's block hashes stand for.
#[derive(Debug)]
pub(crate) struct ExpectedPrompt(Vec<TokenId>);

/// Converts a completion request whose prompt is marked with `items`. Returns `None` without items.
pub(crate) fn convert(
    request: &HttpRequest,
    items: &[MediaItem],
) -> Result<Option<(HttpRequest, ExpectedPrompt)>, SequenceError> {
    if items.is_empty() {
        return Ok(None);
    }

    let sglang_ids = request.body.get("input_ids");
    let marked = parse_token_ids(sglang_ids.unwrap_or(&request.body["prompt"]))
        .map_err(SequenceError::rejected)?;
    let prompt = toggle_marks(&marked, items).into_owned();
    let token_ids = collapse(&prompt, items)
        .ok_or_else(|| SequenceError::rejected("a media item lies outside the prompt"))?;

    if sglang_ids.is_some() {
        let labels = items.iter().map(|item| label(item, &prompt).to_string());
        let mut request = request.clone();
        request.body["input_ids"] = token_ids.into();
        request.body["image_data"] = items.iter().map(|item| &*item.media.url).collect();
        request.body["mm_routing_labels"] = labels.collect();
        declare_prompt(
            &mut request.body,
            "/sampling_params/custom_params/starling",
            &prompt,
        );
        return Ok(Some((request, ExpectedPrompt(prompt))));
    }

    let to_part = |MediaItem { media, .. }: &MediaItem| {
        let kind = format!("{}_url", media.modality);
        json!({"type": kind, "url": media.url, "uuid": media.digest.to_string()})
    };
    let mut body = json!({"token_ids": token_ids});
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

    declare_prompt(&mut body, "/kv_transfer_params/starling", &prompt);

    let path = VLLM_MEDIA_PATH;
    Ok(Some((HttpRequest { path, body }, ExpectedPrompt(prompt))))
}

/// Adds the prompt's length to the connector's parameters, if there are any at `pointer`. The
/// connector moves blocks before the first token can show that the prompts differ.
fn declare_prompt(body: &mut Value, pointer: &str, prompt: &[TokenId]) {
    if let Some(params) = body.pointer_mut(pointer) {
        params["num_prompt_tokens"] = prompt.len().into();
    }
}

fn label(item: &MediaItem, prompt: &[TokenId]) -> MediaLabel {
    let tokens = prompt.get(item.span.clone()).unwrap_or_default();
    MediaLabel {
        token: item.placeholder,
        count: tokens.iter().filter(|id| **id == item.placeholder).count(),
        digest: item.media.digest,
    }
}

impl ExpectedPrompt {
    /// Compares the prompt with that in the first event of the response.
    pub(crate) fn check(&self, event: &Value) -> Result<(), SequenceError> {
        let expected = self.0.len();
        let ids = parse_token_ids(&event["prompt_token_ids"]).unwrap_or_default();
        // SGLang would repeat the token IDs in every event, so only their number is compared.
        let count = parse_count(&event["meta_info"]["prompt_tokens"]).map(|count| count as usize);
        if ids == self.0 || count == Some(expected) {
            return Ok(());
        }

        let actual = count.unwrap_or(ids.len());
        Err(SequenceError::Media(format!(
            "the engine's prompt of {actual} tokens differs from the expected one of {expected}"
        )))
    }
}

#[cfg(test)]
mod tests {
    use starling_protocol::media::{Media, MediaDigest, Modality};

    use super::*;

    const PROMPT: [TokenId; 8] = [1, 2, 8, 9, 9, 9, 8, 3];

    fn items() -> [MediaItem; 1] {
        [MediaItem {
            media: Media {
                modality: Modality::Image,
                url: "data:,a".into(),
                digest: MediaDigest(u128::MAX / 3),
            },
            placeholder: 9,
            span: 2..7,
        }]
    }

    fn request() -> (HttpRequest, ExpectedPrompt) {
        let items = items();
        let body = json!({
            "prompt": toggle_marks(&PROMPT, &items),
            "max_tokens": 4,
            "cache_salt": "salt",
            "vllm_xargs": {"a": 1},
            "kv_transfer_params": {"starling": {}},
        });
        convert(&HttpRequest { path: "", body }, &items)
            .unwrap()
            .unwrap()
    }

    #[test]
    fn server_receives_one_placeholder_per_item() {
        let uuid = format!("starling-media-{}", "5".repeat(32));
        let expected = json!({
            "token_ids": [1, 2, 9, 3],
            "content_parts": [{"type": "image_url", "url": "data:,a", "uuid": uuid}],
            "cache_salt": "salt",
            "kv_transfer_params": {"starling": {"num_prompt_tokens": 8}},
            "sampling_params": {"max_tokens": 4, "extra_args": {"a": 1}},
        });
        assert_eq!(request().0.body, expected);
    }

    #[test]
    fn sglang_receives_labeled_images_and_must_report_the_expanded_length() {
        let body = json!({"input_ids": toggle_marks(&PROMPT, &items()), "stream": true});
        let path = "/generate";
        let (request, prompt) = convert(&HttpRequest { path, body }, &items())
            .unwrap()
            .unwrap();

        let body = json!({
            "input_ids": [1, 2, 9, 3],
            "image_data": ["data:,a"],
            "mm_routing_labels": [format!("9:3:starling-media-{}", "5".repeat(32))],
            "stream": true,
        });
        assert_eq!(request, HttpRequest { path, body });

        let check = |count: u32| prompt.check(&json!({"meta_info": {"prompt_tokens": count}}));
        assert_eq!(check(8), Ok(()));
        assert!(matches!(check(7), Err(SequenceError::Media(_))));
    }

    #[test]
    fn another_expansion_is_refused() {
        let prompt = request().1;
        assert_eq!(prompt.check(&json!({"prompt_token_ids": PROMPT})), Ok(()));

        for ids in [json!([1, 2, 9, 9, 9, 9, 9, 3]), Value::Null] {
            let checked = prompt.check(&json!({"prompt_token_ids": ids}));
            assert!(matches!(checked, Err(SequenceError::Media(_))));
        }
    }
}
