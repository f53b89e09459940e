//! The tokenizer and chat template that workers distribute to gateways, identified by digest.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::sampling::SamplingDefaults;

/// A model's tokenizer, chat template and special tokens, identified by
/// [`TokenizerBundle::digest`].
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct TokenizerBundle {
    /// A Hugging Face `tokenizer.json`.
    pub tokenizer_json: String,
    /// A Jinja chat template; `None` for base models, which reject chat requests.
    pub chat_template: Option<String>,
    /// Replaces `chat_template` for requests with tools.
    pub tool_chat_template: Option<String>,
    /// Text of the begin-of-sequence token, if there is one.
    pub bos_token: Option<String>,
    /// Text of the end-of-sequence token, if there is one.
    pub eos_token: Option<String>,
    /// Texts of the other special tokens by template variable, such as `pad_token`.
    pub special_tokens: BTreeMap<String, String>,
    /// Put the begin-of-sequence token before a raw completion prompt.
    pub add_bos: bool,
    /// Defaults from the model's `generation_config.json`.
    pub sampling_defaults: SamplingDefaults,
    /// Name of the tool call parser; `None` leaves the choice to the gateway.
    pub tool_parser: Option<String>,
    /// Name of the reasoning parser; `None` leaves the choice to the gateway.
    pub reasoning_parser: Option<String>,
}

impl TokenizerBundle {
    /// Returns the name and text of every special token that chat templates can use.
    pub fn token_variables(&self) -> impl Iterator<Item = (&str, &str)> {
        let bos = self.bos_token.as_deref().map(|text| ("bos_token", text));
        let eos = self.eos_token.as_deref().map(|text| ("eos_token", text));
        let others = self.special_tokens.iter();
        others
            .map(|(name, text)| (&**name, &**text))
            .chain(bos)
            .chain(eos)
    }

    /// Returns the hex-encoded SHA-256 digest of all fields.
    pub fn digest(&self) -> String {
        // The digest is part of the model version, so it must not follow changes to the wire
        // encoding. Destructure without `..`, and hash a new field only where it differs from its
        // default, so that upgraded workers keep their version.
        let Self {
            tokenizer_json,
            chat_template,
            tool_chat_template,
            bos_token,
            eos_token,
            special_tokens,
            add_bos,
            sampling_defaults,
            tool_parser,
            reasoning_parser,
        } = self;
        let SamplingDefaults {
            temperature,
            top_p,
            top_k,
            min_p,
            repetition_penalty,
        } = sampling_defaults;

        let fields = (
            tokenizer_json,
            chat_template,
            tool_chat_template,
            bos_token,
            eos_token,
            special_tokens,
            add_bos,
            (temperature, top_p, top_k, min_p, repetition_penalty),
            tool_parser,
            reasoning_parser,
        );

        let encoded = rmp_serde::to_vec(&fields).expect("strings and numbers serialize");
        hex::encode(Sha256::digest(encoded))
    }
}
