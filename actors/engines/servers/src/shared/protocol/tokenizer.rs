//! Local tokenizer for servers that send or expect text instead of token IDs.

use std::collections::HashMap;

use starling_ids::TokenId;
use starling_protocol::control_tokens::{ControlTokens, is_control_token};
use starling_protocol::sampling::SamplingDefaults;
use starling_protocol::tokenizer::TokenizerBundle;
use tokenizers::vocab::AddedToken;
use tokenizers::{DecodeOptions, EncodeOptions, Tokenizer};

/// Sample text for checking that the server uses the same tokenizer.
pub(crate) const TOKENIZER_PROBE: &str =
    "The quick brown fox: 1234 + naïve café, déjà vu! fn main() {}\n\tüber";

/// The tokenizer is malformed or cannot convert its input.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct CodecError(tokenizers::Error);

/// Converts between text and token IDs.
pub struct TextCodec {
    /// `None` for a model that only the server tokenizes. All text then has no tokens.
    tokenizer: Option<Tokenizer>,
    added_tokens: HashMap<TokenId, AddedToken>,
    pub(crate) eos_ids: Vec<TokenId>,
    pub(crate) vocab_size: u32,
    /// Defaults from `generation_config.json`.
    pub(crate) sampling_defaults: SamplingDefaults,
    /// The BOS token that servers prepend to text prompts.
    bos: Option<TokenId>,
    control_tokens: ControlTokens,
}

impl TextCodec {
    /// Loads the tokenizer of `bundle`.
    pub fn new(
        bundle: &TokenizerBundle,
        eos_ids: &[TokenId],
        vocab_size: u32,
    ) -> Result<Self, CodecError> {
        let tokenizer = tokenizers::from_str(&bundle.tokenizer_json).map_err(CodecError)?;
        let bos = bundle
            .bos_token
            .as_deref()
            .filter(|_| bundle.add_bos)
            .and_then(|text| tokenizer.token_to_id(text));
        let added = || tokenizer.get_added_vocabulary().get_added_tokens_decoder();
        Ok(Self {
            control_tokens: ControlTokens::new(
                added().map(|(_, token)| (token.content, token.special)),
            ),
            added_tokens: added().collect(),
            tokenizer: Some(tokenizer),
            eos_ids: eos_ids.to_vec(),
            vocab_size,
            sampling_defaults: bundle.sampling_defaults,
            bos,
        })
    }

    /// Creates a codec with no vocabulary, for a model that only the server tokenizes.
    pub(crate) fn empty() -> Self {
        Self {
            tokenizer: None,
            added_tokens: HashMap::new(),
            eos_ids: Vec::new(),
            vocab_size: 0,
            sampling_defaults: SamplingDefaults::default(),
            bos: None,
            control_tokens: ControlTokens::new([]),
        }
    }

    /// Encodes `text` without adding special tokens.
    pub fn encode(&self, text: &str) -> Result<Vec<TokenId>, CodecError> {
        let Some(tokenizer) = &self.tokenizer else {
            return Ok(Vec::new());
        };
        // A file's settings for training batches would cut a text, or pad it to any length.
        let options = EncodeOptions::no_specials()
            .without_truncation()
            .without_padding();
        let encodings = tokenizer.encode(text, &options).wait();
        Ok(encodings.map_err(CodecError)?[0].ids().to_vec())
    }

    /// Decodes `tokens`, keeping special tokens except a leading BOS, which the server adds again.
    pub fn decode(&self, tokens: &[TokenId]) -> Result<String, CodecError> {
        self.decode_all(self.without_bos(tokens))
    }

    fn decode_all(&self, tokens: &[TokenId]) -> Result<String, CodecError> {
        let Some(tokenizer) = &self.tokenizer else {
            return Ok(String::new());
        };
        let text = tokenizer.decode(tokens, &DecodeOptions::keep_specials());
        text.map_err(CodecError)
    }

    /// Like [`Self::decode`], but a server that tokenizes the text finds no further control tokens.
    pub(crate) fn decode_prompt(&self, tokens: &[TokenId]) -> Result<String, CodecError> {
        let is_control = |id: &TokenId| {
            let token = self.added_token(*id);
            token.is_some_and(|token| is_control_token(&token.content, token.special))
        };

        let mut prompt = String::new();
        let tokens = self.without_bos(tokens);
        for run in tokens.chunk_by(|left, right| is_control(left) == is_control(right)) {
            let mut text = self.decode_all(run)?;
            if !is_control(&run[0]) {
                self.control_tokens.neutralize(&mut text);
            }
            prompt.push_str(&text);
        }
        Ok(prompt)
    }

    fn without_bos<'a>(&self, tokens: &'a [TokenId]) -> &'a [TokenId] {
        let rest = tokens.strip_prefix(self.bos.as_slice());
        rest.unwrap_or(tokens)
    }

    /// Returns a token that was added to the trained vocabulary, as tags and special tokens are.
    pub(crate) fn added_token(&self, id: TokenId) -> Option<&AddedToken> {
        self.added_tokens.get(&id)
    }

    /// Whether separately encoded chunks decode back to their concatenation.
    pub fn supports_chunked_encoding(&self) -> bool {
        let pieces = ["Hello", " wor", "ld", ",\n", "  x", "yz", " ", "é"];
        let tokens: Result<Vec<_>, _> = pieces.iter().map(|piece| self.encode(piece)).collect();
        let Ok(tokens) = tokens else { return false };
        let joined = self.decode_all(&tokens.concat());
        joined.is_ok_and(|joined| joined == pieces.concat())
    }
}
