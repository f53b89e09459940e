//! Built-in byte-level tokenizer and ChatML template, used when no model file is given.

use std::sync::LazyLock;

use serde_json::{Map, Value, json};
use starling_ids::TokenId;
use starling_protocol::tokenizer::TokenizerBundle;

/// Begins a message.
pub(super) const START: TokenId = 256;
/// Ends a message and serves as the EOS token.
pub(super) const END: TokenId = 257;
/// 256 bytes plus two special tokens.
pub(super) const VOCAB_SIZE: u32 = 258;

const START_TEXT: &str = "<|im_start|>";
const END_TEXT: &str = "<|im_end|>";

const CHAT_TEMPLATE: &str = "{%- for message in messages -%}\
{{ '<|im_start|>' ~ message.role ~ '\\n' ~ message.content ~ '<|im_end|>\\n' }}\
{%- endfor -%}\
{%- if add_generation_prompt -%}{{ '<|im_start|>assistant\\n' }}{%- endif -%}";

/// Maps token IDs to bytes. Printable Latin-1 comes first, as in byte-level BPE.
static TOKEN_TO_BYTE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut bytes: Vec<u8> = (0..=u8::MAX).collect();
    bytes.sort_by_key(|byte| !matches!(byte, b'!'..=b'~' | 0xa1..=0xac | 0xae..=0xff));
    bytes
});

static BYTE_TO_TOKEN: LazyLock<Vec<TokenId>> = LazyLock::new(|| {
    let mut tokens: Vec<TokenId> = (0..256).collect();
    tokens.sort_by_key(|&token| TOKEN_TO_BYTE[token as usize]);
    tokens
});

/// Returns the token of the built-in tokenizer that encodes `byte`.
pub fn byte_to_token(byte: u8) -> TokenId {
    BYTE_TO_TOKEN[usize::from(byte)]
}

/// Returns the byte that `token` encodes in the built-in tokenizer, or `None` for special tokens.
pub fn token_to_byte(token: TokenId) -> Option<u8> {
    TOKEN_TO_BYTE.get(usize::try_from(token).ok()?).copied()
}

/// Byte-level tokenization without merges.
pub(super) fn byte_level() -> TokenizerBundle {
    let special = |id: TokenId, content: &str| {
        json!({
            "id": id, "content": content, "single_word": false, "lstrip": false, "rstrip": false,
            "normalized": false, "special": true,
        })
    };

    let byte_level = json!({"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": false});
    let tokenizer = json!({
        "version": "1.0",
        "truncation": null,
        "padding": null,
        "added_tokens": [special(START, START_TEXT), special(END, END_TEXT)],
        "normalizer": null,
        "pre_tokenizer": byte_level,
        "post_processor": null,
        "decoder": byte_level,
        "model": {
            "type": "BPE", "dropout": null, "unk_token": null, "continuing_subword_prefix": null,
            "end_of_word_suffix": null, "fuse_unk": false, "byte_fallback": false, "ignore_merges": false,
            "vocab": vocabulary(), "merges": [],
        },
    });

    TokenizerBundle {
        tokenizer_json: tokenizer.to_string(),
        chat_template: Some(CHAT_TEMPLATE.to_owned()),
        eos_token: Some(END_TEXT.to_owned()),
        ..Default::default()
    }
}

/// Builds the GPT-2 byte-to-character vocabulary. Printable Latin-1 bytes map to themselves and get
/// the lowest IDs; the rest map to U+0100 onward.
fn vocabulary() -> Map<String, Value> {
    let visible = |byte: &u8| matches!(byte, b'!'..=b'~' | 0xa1..=0xac | 0xae..=0xff);
    let printable = (0..=u8::MAX).filter(visible).map(char::from);
    let remapped = (0..=u8::MAX)
        .filter(|byte| !visible(byte))
        .zip('\u{100}'..)
        .map(|(_, ch)| ch);
    let mut vocabulary: Map<String, Value> = printable
        .chain(remapped)
        .enumerate()
        .map(|(id, ch)| (ch.to_string(), json!(id)))
        .collect();
    vocabulary.insert(START_TEXT.to_owned(), json!(START));
    vocabulary.insert(END_TEXT.to_owned(), json!(END));
    vocabulary
}
