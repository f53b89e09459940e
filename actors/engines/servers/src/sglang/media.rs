//! Sends images along with token IDs, through SGLang's `/generate`.

use starling_engine::SequenceError;
use starling_ids::TokenId;
use starling_kv::hash::media::MediaLabel;
use starling_protocol::media::{MediaItem, Modality};

use crate::shared::api::capabilities::MediaSupport;
use crate::shared::protocol::media::ExpectedPrompt;
use crate::shared::protocol::types::HttpRequest;

pub(super) const SUPPORT: MediaSupport = MediaSupport {
    // With audio or video, tokenizing the prompt again can change its tokens.
    modalities: &[Modality::Image],
    convert,
    retokenizes_prompt: true,
    remedy: "check that --engine-url reaches SGLang's /generate",
};

fn convert(
    request: &HttpRequest,
    items: &[MediaItem],
) -> Result<(HttpRequest, ExpectedPrompt), SequenceError> {
    // SGLang would repeat the token IDs in every event, so only their number is compared.
    let prompt = ExpectedPrompt::new(&request.prompt(), items, "/meta_info/prompt_tokens");
    let labels = items
        .iter()
        .map(|item| label(item, &prompt.tokens).to_string());

    let mut request = request
        .clone()
        .with_prompt("input_ids", prompt.collapse(items)?);
    request.body["image_data"] = items.iter().map(|item| &*item.media.url).collect();
    request.body["mm_routing_labels"] = labels.collect();
    prompt.declare(&mut request.body, "/sampling_params/custom_params/starling");
    Ok((request, prompt))
}

fn label(item: &MediaItem, prompt: &[TokenId]) -> MediaLabel {
    let tokens = prompt.get(item.span.clone()).unwrap_or_default();
    MediaLabel {
        token: item.placeholder,
        count: tokens.iter().filter(|id| **id == item.placeholder).count(),
        digest: item.media.digest,
    }
}
