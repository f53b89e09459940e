//! The engine's own rendering of chats, which is independent of the gateway's.

use std::hash::{DefaultHasher, Hash, Hasher};

use serde_json::{Value, json};
use starling_ids::TokenId;
use starling_protocol::media::MARKED_TOKENS;
use starling_protocol::tokenizer::TokenizerBundle;
use tokenizers::{DecodeOptions, EncodeOptions, Tokenizer};

const PLACEHOLDER: &str = "<|image|>";
/// Every image expands to the same tokens, which cover at least one full block.
const IMAGE_TOKENS: usize = 40;

const CHAT_TEMPLATE: &str = "{% for message in messages %}\
    {{ '<|im_start|>' ~ message.role ~ '\\n' }}\
    {% if message.content is string %}{{ message.content }}{% elif message.content %}\
    {% for part in message.content %}{{ part.text or '<|image|>' }}{% endfor %}\
    {% endif %}{{ '<|im_end|>\\n' }}{% endfor %}\
    {% if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}{% endif %}";

/// Writes a hash of an image's content, which stands in for its embedding, into the image that
/// starts at `start`.
pub(super) fn embed_image(tokens: &mut [TokenId], start: usize, url: &str) {
    let mut hasher = DefaultHasher::new();
    url.hash(&mut hasher);

    // The last marked token is always part of the image.
    let position = (start + 1).next_multiple_of(MARKED_TOKENS) - 1;
    // Only marks have the top bit.
    tokens[position] = (hasher.finish() >> 33) as TokenId;
}

#[derive(Default)]
pub(crate) struct RenderedChat {
    pub(super) tokens: Vec<TokenId>,
    /// The first position and the URL of each image.
    images: Vec<(usize, String)>,
}

impl RenderedChat {
    pub(crate) fn into_model_input(mut self) -> Vec<TokenId> {
        for (start, url) in &self.images {
            embed_image(&mut self.tokens, *start, url);
        }
        self.tokens
    }
}

pub(crate) struct Processor {
    pub(super) bundle: TokenizerBundle,
    tokenizer: Tokenizer,
}

impl Processor {
    /// Adds the special token `placeholder_id` to a text model's tokenizer.
    pub(super) fn new(text_bundle: &TokenizerBundle, placeholder_id: TokenId) -> Self {
        let mut definition: Value = serde_json::from_str(&text_bundle.tokenizer_json).unwrap();
        definition["model"]["vocab"][PLACEHOLDER] = json!(placeholder_id);

        let added_tokens = definition["added_tokens"].as_array_mut().unwrap();
        let mut placeholder = added_tokens[0].clone();
        placeholder["id"] = json!(placeholder_id);
        placeholder["content"] = json!(PLACEHOLDER);
        added_tokens.push(placeholder);

        let bundle = TokenizerBundle {
            tokenizer_json: definition.to_string(),
            chat_template: Some(CHAT_TEMPLATE.to_owned()),
            ..text_bundle.clone()
        };
        Self {
            tokenizer: tokenizers::from_str(&bundle.tokenizer_json).unwrap(),
            bundle,
        }
    }

    pub(crate) fn render(&self, messages: &Value) -> RenderedChat {
        let mut chat = RenderedChat::default();
        for message in messages.as_array().unwrap() {
            let role = message["role"].as_str().unwrap();
            let text = message["content"].as_str().unwrap_or_default();
            self.append(&mut chat, &format!("<|im_start|>{role}\n{text}"));

            for part in message["content"].as_array().into_iter().flatten() {
                if let Some(url) = part["image_url"]["url"].as_str() {
                    chat.images.push((chat.tokens.len(), url.to_owned()));
                    self.append(&mut chat, &PLACEHOLDER.repeat(IMAGE_TOKENS));
                } else {
                    self.append(&mut chat, part["text"].as_str().unwrap());
                }
            }
            self.append(&mut chat, "<|im_end|>\n");
        }

        self.append(&mut chat, "<|im_start|>assistant\n");
        chat
    }

    pub(crate) fn decode(&self, tokens: &[TokenId]) -> String {
        self.tokenizer
            .decode(tokens, &DecodeOptions::default())
            .unwrap()
    }

    fn append(&self, chat: &mut RenderedChat, text: &str) {
        let encodings = self.tokenizer.encode(text, &EncodeOptions::no_specials());
        chat.tokens
            .extend_from_slice(encodings.wait().unwrap()[0].ids());
    }
}
