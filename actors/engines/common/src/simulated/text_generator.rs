//! Deterministic text generator for the simulated model.
//!
//! The state after each token depends only on the weights and the tokens so far, so it can be cached,
//! transferred and recomputed like real KV data.
//!
//! The generator does not know where the prompt ends: it treats
//! everything up to the last token that it did not predict as prompt, and the rest as output.

use bytes::{Buf, BufMut};
use starling_ids::TokenId;
use tokenizers::EncodeOptions;

/// Plain words, each at most 9 letters.
const WORDS: [&str; 48] = [
    "air", "amber", "apple", "bird", "branch", "bridge", "cedar", "cloud", "coast", "copper",
    "dawn", "deep", "field", "fire", "flock", "forest", "garden", "grain", "green", "harbour",
    "hill", "island", "lake", "light", "meadow", "mist", "moon", "morning", "mountain", "night",
    "north", "ocean", "path", "quiet", "rain", "river", "sand", "shadow", "silver", "sky", "snow",
    "south", "spring", "starling", "stone", "summer", "valley", "wind",
];

/// Shortest output length, including the EOS token.
const MIN_OUTPUT_TOKENS: u64 = 16;
/// Number of possible target lengths, starting at `MIN_OUTPUT_TOKENS`. Completing the last word can
/// add up to 9 tokens.
const OUTPUT_LENGTH_RANGE: u64 = 176;

#[derive(Debug)]
pub(super) struct TextGenerator {
    /// Tokenized `WORDS`: first all capitalized, then all with a leading space.
    words: Vec<Vec<TokenId>>,
    eos: TokenId,
}

/// The state after one token.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct GeneratorState {
    /// Digest of all tokens so far. It is 0 only before the first token, which makes uninitialized
    /// KV memory detectable.
    pub(super) digest: u64,
    /// Determines the output's words and length. Derived from `digest` at the end of the prompt.
    pub(super) seed: u64,
    pub(super) output_len: u32,
    /// Index of the current word.
    pub(super) word: u32,
    /// Tokens of the current word already emitted.
    pub(super) offset: u32,
    /// 1 once the output contains an EOS token.
    pub(super) ended: u32,
}

/// Why a tokenizer cannot produce the generated text.
#[derive(Debug, thiserror::Error)]
pub(super) enum VocabularyError {
    #[error("tokenizer: {0}")]
    Tokenizer(tokenizers::Error),
    #[error("tokenizer has no end-of-sequence token")]
    NoEos,
    #[error("the tokenizer has no token for {0:?}")]
    UnknownWord(String),
}

impl TextGenerator {
    /// Tokenizes the word list. Fails if the tokenizer is invalid or has no EOS token.
    pub(super) fn new(tokenizer_json: &str, eos_ids: &[TokenId]) -> Result<Self, VocabularyError> {
        let options = EncodeOptions::no_specials()
            .without_truncation()
            .without_padding();
        let tokenizer = tokenizers::from_str(tokenizer_json).map_err(VocabularyError::Tokenizer)?;
        let eos = *eos_ids.first().ok_or(VocabularyError::NoEos)?;

        let capitalized = WORDS
            .iter()
            .map(|word| word[..1].to_uppercase() + &word[1..]);
        let mut words = Vec::with_capacity(2 * WORDS.len());
        for text in capitalized.chain(WORDS.iter().map(|word| format!(" {word}"))) {
            let encoded = tokenizer
                .encode(text.as_str(), &options)
                .wait()
                .map_err(VocabularyError::Tokenizer)?;
            if encoded[0].is_empty() {
                return Err(VocabularyError::UnknownWord(text));
            }
            words.push(encoded[0].ids().to_vec());
        }
        Ok(Self { words, eos })
    }

    pub(super) fn next_token(&self, state: GeneratorState) -> TokenId {
        let at_word_boundary = state.offset == 0 && state.output_len > 0;
        let length = MIN_OUTPUT_TOKENS + state.seed % OUTPUT_LENGTH_RANGE;
        if at_word_boundary && state.ended == 0 && u64::from(state.output_len) + 1 >= length {
            return self.eos;
        }
        let word = self
            .words
            .get(state.word as usize)
            .map_or(&[][..], Vec::as_slice);
        word.get(state.offset as usize).copied().unwrap_or(self.eos)
    }

    /// The state after `token`.
    pub(super) fn advance(
        &self,
        state: GeneratorState,
        token: TokenId,
        weights: u32,
    ) -> GeneratorState {
        let digest = mix(state.digest, (u64::from(weights) << 32) | u64::from(token)) | 1;
        if state.digest == 0 || token != self.next_token(state) {
            let word = (mix(digest, 1) % WORDS.len() as u64) as u32;
            return GeneratorState {
                digest,
                seed: mix(digest, 0),
                word,
                ..GeneratorState::default()
            };
        }

        let output_len = state.output_len + 1;
        let next_offset = state.offset as usize + 1;
        let ended = u32::from(
            state.ended == 1 || (token == self.eos && state.offset == 0 && state.output_len > 0),
        );
        let word_complete = self
            .words
            .get(state.word as usize)
            .is_none_or(|word| next_offset >= word.len());

        if word_complete || ended > state.ended {
            let word =
                WORDS.len() as u64 + mix(state.seed, u64::from(output_len)) % WORDS.len() as u64;
            return GeneratorState {
                digest,
                output_len,
                word: word as u32,
                offset: 0,
                ended,
                ..state
            };
        }

        GeneratorState {
            digest,
            output_len,
            offset: next_offset as u32,
            ended,
            ..state
        }
    }
}

fn mix(a: u64, b: u64) -> u64 {
    let product = u128::from(a ^ 0x2d35_8dcc_aa6c_78a5) * u128::from(b ^ 0x8bb8_4b93_962e_acc9);
    let folded = (product >> 64) as u64 ^ product as u64;
    (folded ^ (folded >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

impl GeneratorState {
    /// Serialized size.
    pub(super) const BYTES: usize = 32;

    pub(super) fn to_bytes(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        let mut writer = bytes.as_mut_slice();
        writer.put_u64_le(self.digest);
        writer.put_u64_le(self.seed);
        writer.put_u32_le(self.output_len);
        writer.put_u32_le(self.word);
        writer.put_u32_le(self.offset);
        writer.put_u32_le(self.ended);
        bytes
    }

    pub(super) fn from_bytes(bytes: &[u8; Self::BYTES]) -> Self {
        let mut reader = bytes.as_slice();
        Self {
            digest: reader.get_u64_le(),
            seed: reader.get_u64_le(),
            output_len: reader.get_u32_le(),
            word: reader.get_u32_le(),
            offset: reader.get_u32_le(),
            ended: reader.get_u32_le(),
        }
    }
}
