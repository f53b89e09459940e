//! Incremental detokenization.
//!
//! A character that spans tokens is buffered until it is complete. U+FFFD is emitted only for
//! invalid UTF-8 or for output that ends mid-character, so the result equals decoding all tokens at
//! once.

pub mod stop_strings;
pub mod token_table;

use std::sync::Arc;

use starling_ids::TokenId;
use tokenizers::{DecodeOptions, Tokenizer};

use token_table::{TokenDecoder, TokenTable};

/// Maximum tokens that `DecodeWindow` holds back while their text ends in U+FFFD, which may be an
/// incomplete character. Enough to complete any character.
const MAX_WINDOW_TOKENS: usize = 16;

/// Detokenization state of one choice.
#[derive(Debug)]
pub struct Detokenizer {
    decoder: Arc<TokenDecoder>,
    skip_special_tokens: bool,
    /// Special tokens that are never skipped.
    preserved_tokens: Arc<[TokenId]>,
    /// Bytes of an incomplete UTF-8 character, at most 3. Unused with [`TokenDecoder::Window`].
    partial_char: Vec<u8>,
    at_start: bool,
    window: DecodeWindow,
}

/// The most recent tokens, decoded together for tokenizers in which a token's text depends on its
/// neighbors.
#[derive(Debug, Default)]
struct DecodeWindow {
    ids: Vec<TokenId>,
    /// Tokens before this are decoded only as context.
    read_offset: usize,
}

impl Detokenizer {
    /// Creates a detokenizer for a new output sequence.
    pub fn new(decoder: Arc<TokenDecoder>, skip_special_tokens: bool) -> Self {
        Self {
            decoder,
            skip_special_tokens,
            preserved_tokens: Arc::default(),
            partial_char: Vec::new(),
            at_start: true,
            window: DecodeWindow::default(),
        }
    }

    /// Keeps these special tokens in the text despite `skip_special_tokens`. `TokenDecoder::Window`
    /// can skip only all or none, so with it a non-empty list keeps every special token.
    #[must_use]
    pub fn with_preserved_tokens(self, preserved_tokens: Arc<[TokenId]>) -> Self {
        let preserve_all =
            matches!(*self.decoder, TokenDecoder::Window(_)) && !preserved_tokens.is_empty();
        Self {
            skip_special_tokens: self.skip_special_tokens && !preserve_all,
            preserved_tokens,
            ..self
        }
    }

    /// Appends the text completed by `id` to `out`.
    pub fn push(&mut self, id: TokenId, out: &mut String) {
        match &*self.decoder {
            TokenDecoder::Table(table) => {
                let hidden = self.skip_special_tokens
                    && table.is_special(id)
                    && !self.preserved_tokens.contains(&id);
                if !hidden {
                    let bytes = visible_bytes(table, id, &mut self.at_start);
                    append_utf8(&mut self.partial_char, bytes, out);
                }
            }
            TokenDecoder::Window(tokenizer) => {
                self.window.ids.push(id);
                self.window
                    .advance(tokenizer, self.skip_special_tokens, false, out);
            }
        }
    }

    /// Flushes buffered text at the end of the output.
    pub fn finish(&mut self, out: &mut String) {
        match &*self.decoder {
            TokenDecoder::Table(_) => {
                if !self.partial_char.is_empty() {
                    out.push('\u{FFFD}');
                    self.partial_char.clear();
                }
            }
            TokenDecoder::Window(tokenizer) => {
                self.window
                    .advance(tokenizer, self.skip_special_tokens, true, out)
            }
        }
    }
}

fn visible_bytes<'a>(table: &'a TokenTable, id: TokenId, at_start: &mut bool) -> &'a [u8] {
    let bytes = table.bytes(id);
    if *at_start && !bytes.is_empty() {
        *at_start = false;
        if table.strips_first_space {
            return bytes.strip_prefix(b" ").unwrap_or(bytes);
        }
    }
    bytes
}

impl DecodeWindow {
    fn advance(
        &mut self,
        tokenizer: &Tokenizer,
        skip_special_tokens: bool,
        is_final: bool,
        out: &mut String,
    ) {
        // Decoding should not fail for IDs that the model sampled. If it does, emit no text rather
        // than fail the request.
        let options = DecodeOptions::default().with_skip_special_tokens(skip_special_tokens);
        let decode = |ids| tokenizer.decode(ids, &options);
        let prefix_text = decode(&self.ids[..self.read_offset]).unwrap_or_default();
        let full_text = decode(&self.ids).unwrap_or_default();
        let pending = self.ids.len() - self.read_offset;
        if full_text.ends_with('\u{FFFD}') && !is_final && pending < MAX_WINDOW_TOKENS {
            return;
        }
        let new_text = full_text.get(prefix_text.len()..).unwrap_or("");
        out.push_str(new_text);
        if !new_text.is_empty() {
            // The tokens just emitted are enough context for the next ones.
            self.ids.drain(..self.read_offset);
        }
        self.read_offset = self.ids.len();
    }
}

/// Decodes `partial_char` plus `bytes` into `out`, leaving an incomplete character in
/// `partial_char`.
fn append_utf8(partial_char: &mut Vec<u8>, bytes: &[u8], out: &mut String) {
    if bytes.is_empty() {
        return;
    }

    if partial_char.is_empty()
        && let Ok(text) = std::str::from_utf8(bytes)
    {
        out.push_str(text);
        return;
    }

    partial_char.extend_from_slice(bytes);
    let joined = std::mem::take(partial_char);
    let mut chunks = joined.utf8_chunks().peekable();
    while let Some(chunk) = chunks.next() {
        out.push_str(chunk.valid());
        let invalid = chunk.invalid();
        if invalid.is_empty() {
            continue;
        }

        let unfinished =
            std::str::from_utf8(invalid).is_err_and(|error| error.error_len().is_none());
        if unfinished && chunks.peek().is_none() {
            partial_char.extend_from_slice(invalid);
        } else {
            out.push('\u{FFFD}');
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::fixtures;

    fn decode(ids: &[TokenId]) -> String {
        let mut detokenizer = Detokenizer::new(fixtures::decoder(), true);
        let mut text = String::new();
        for id in ids {
            detokenizer.push(*id, &mut text);
        }
        detokenizer.finish(&mut text);
        text
    }

    #[test]
    fn multi_token_characters_are_emitted_intact() {
        let text = "삼겹살🙂é";
        let ids: Vec<_> = text.bytes().map(fixtures::byte_token).collect();
        let mut detokenizer = Detokenizer::new(fixtures::decoder(), true);
        let mut out = String::new();
        for id in &ids {
            detokenizer.push(*id, &mut out);
            assert!(text.starts_with(&out), "{out:?}");
        }
        assert_eq!(out, text);
        assert_eq!(decode(&ids[..ids.len() - 1]), "삼겹살🙂\u{FFFD}");
        assert_eq!(
            decode(&[fixtures::byte_token(0xFF), fixtures::byte_token(b'a')]),
            "\u{FFFD}a"
        );
    }

    #[test]
    fn special_tokens_are_emitted_only_on_request() {
        let ids = [fixtures::byte_token(b'a'), fixtures::IM_END];
        assert_eq!(decode(&ids), "a");
        let mut detokenizer = Detokenizer::new(fixtures::decoder(), false);
        let mut out = String::new();
        ids.iter().for_each(|id| detokenizer.push(*id, &mut out));
        assert_eq!(out, "a<|im_end|>");
    }

    #[test]
    fn window_decoder_matches_batch_decoding() {
        let tokenizer = fixtures::sentencepiece_tokenizer();
        let ids: Vec<_> = ["\u{2581}hi", "\u{2581}hi", "<0xC3>", "<0xA9>", "\u{2581}hi"]
            .iter()
            .map(|token| tokenizer.token_to_id(token).expect("in the vocabulary"))
            .collect();
        let expected = tokenizer
            .decode(&ids, &DecodeOptions::default())
            .expect("decodes");
        for decoder in [
            TokenDecoder::Window(tokenizer.clone()),
            TokenDecoder::new(&tokenizer),
        ] {
            let mut detokenizer = Detokenizer::new(Arc::new(decoder), true);
            let mut out = String::new();
            ids.iter().for_each(|id| detokenizer.push(*id, &mut out));
            detokenizer.finish(&mut out);
            assert_eq!(out, expected);
            assert_eq!(out, "hi hié hi");
        }
    }

    proptest! {
        #[test]
        fn incremental_output_matches_lossy_utf8_decoding(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let ids: Vec<_> = bytes.iter().map(|byte| fixtures::byte_token(*byte)).collect();
            prop_assert_eq!(decode(&ids), String::from_utf8_lossy(&bytes).into_owned());
        }
    }
}
