//! The tokenizer and chat template that workers distribute to gateways, identified by digest.

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::sampling::SamplingDefaults;

/// A model's tokenizer, chat template and special tokens, identified by
/// [`TokenizerBundle::digest`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TokenizerBundle {
    /// A Hugging Face `tokenizer.json`.
    pub tokenizer_json: String,
    /// A Jinja chat template; `None` for base models, which reject chat requests.
    pub chat_template: Option<String>,
    /// Text of the begin-of-sequence token, if there is one.
    pub bos_token: Option<String>,
    /// Text of the end-of-sequence token, if there is one.
    pub eos_token: Option<String>,
    /// Put the begin-of-sequence token before a raw completion prompt.
    pub add_bos: bool,
    /// Defaults from the model's `generation_config.json`.
    pub sampling_defaults: SamplingDefaults,
}

impl TokenizerBundle {
    /// Returns the hex-encoded SHA-256 digest of all fields.
    pub fn digest(&self) -> String {
        let mut hasher = Sha256::new();
        let encode_optional = |text: &Option<String>| {
            text.clone()
                .map_or_else(|| "-".to_owned(), |t| format!("+{t}"))
        };
        let parts = [
            &self.tokenizer_json,
            &encode_optional(&self.chat_template),
            &encode_optional(&self.bos_token),
            &encode_optional(&self.eos_token),
        ];
        for part in parts {
            hasher.update((part.len() as u64).to_le_bytes());
            hasher.update(part.as_bytes());
        }
        hasher.update([u8::from(self.add_bos)]);
        if self.sampling_defaults != SamplingDefaults::default() {
            // This encoding omits type and field names, so renaming them changes neither the digest
            // nor the model version derived from it.
            let encoded = rmp_serde::to_vec(&self.sampling_defaults);
            hasher.update(encoded.expect("numbers serialize"));
        }
        hex::encode(hasher.finalize())
    }
}
