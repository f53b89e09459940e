//! Tests the conversion of requests with media.

use starling_protocol::media::{Media, MediaDigest, MediaItem, Modality, toggle_marks};

use super::*;
use crate::shared::protocol::media::ExpectedPrompt;
use crate::shared::protocol::types::HttpRequest;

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
        "max_tokens": 4,
        "cache_salt": "salt",
        "vllm_xargs": {"a": 1},
        "kv_transfer_params": {"starling": {}},
    });
    let request = HttpRequest::new("", body).with_prompt("prompt", toggle_marks(&PROMPT, &items));
    requests::convert_media(VLLM, &request, &items)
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
    assert_eq!(json!(request().0), expected);
}

#[test]
fn sglang_receives_labeled_images_and_must_report_the_expanded_length() {
    let path = "/generate";
    let marked = toggle_marks(&PROMPT, &items());
    let request = HttpRequest::new(path, json!({"stream": true})).with_prompt("input_ids", marked);
    let (request, prompt) = requests::convert_media(SGLANG, &request, &items())
        .unwrap()
        .unwrap();

    let body = json!({
        "input_ids": [1, 2, 9, 3],
        "image_data": ["data:,a"],
        "mm_routing_labels": [format!("9:3:starling-media-{}", "5".repeat(32))],
        "stream": true,
    });
    assert_eq!((request.path, json!(request)), (path, body));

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

#[test]
fn omitted_params_are_sent_with_media() {
    let mut sequence = full_request();
    sequence.sampling.omitted = OmittedParams::of(SamplingDefaults::default());
    assert_eq!(body(VLLM, &sequence).get("top_k"), None);

    sequence.prompt = PROMPT.into();
    sequence.media = items().into();
    assert_eq!(body(VLLM, &sequence)["top_k"], 7);
}
