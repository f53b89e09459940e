//! Precomputed token-to-bytes table.
//!
//! Byte-level BPE and SentencePiece-style tokenizers decode each token independently.
//! Context-dependent decoders fall back to [`TokenDecoder::Window`].

use std::collections::HashMap;

use starling_ids::TokenId;
use tokenizers::decoders::Decoder;
use tokenizers::normalizers::ReplacePattern;
use tokenizers::piece_normalizers::PrependScheme;
use tokenizers::{DecodeOptions, Tokenizer};

/// Maps a model's tokens to bytes.
#[derive(derive_more::Debug)]
pub enum TokenDecoder {
    /// Each token maps to fixed bytes.
    Table(TokenTable),
    /// Runs the tokenizer's own decoder over a sliding window of tokens.
    Window(#[debug(skip)] Tokenizer),
}

impl TokenDecoder {
    /// Builds a table if the tokenizer's decoder is context-free.
    pub fn new(tokenizer: &Tokenizer) -> Self {
        match TokenTable::new(tokenizer) {
            Some(table) => Self::Table(table),
            None => Self::Window(tokenizer.clone()),
        }
    }

    /// Returns the bytes of a single token for logprobs. Special tokens are not skipped.
    pub fn token_bytes(&self, id: TokenId) -> Vec<u8> {
        match self {
            Self::Table(table) => table.bytes(id).to_vec(),
            Self::Window(tokenizer) => tokenizer
                .decode(&[id], &DecodeOptions::keep_specials())
                .map(String::into_bytes)
                .unwrap_or_default(),
        }
    }
}

/// Fixed bytes per token id.
#[derive(Debug)]
pub struct TokenTable {
    bytes: Vec<u8>,
    /// `ends[id]` is where the bytes of `id` end; they begin where those of `id - 1` end.
    ends: Vec<u32>,
    special: Vec<bool>,
    /// The decoder drops one space at the very start of a text.
    pub(crate) strips_first_space: bool,
}

/// The decoder steps that a table can reproduce.
#[derive(Default)]
struct DecoderOptions {
    byte_level: bool,
    byte_fallback: bool,
    strips_first_space: bool,
}

impl TokenTable {
    /// The table of a tokenizer, or `None` when its decoder needs context.
    pub fn new(tokenizer: &Tokenizer) -> Option<Self> {
        let options = DecoderOptions::from_tokenizer(tokenizer)?;

        let added = tokenizer.get_added_vocabulary().get_added_tokens_decoder();
        let added: HashMap<_, _> = added.collect();
        let vocab = tokenizer.get_vocab(true);
        let mut texts: Vec<_> = vocab.map(|(text, id)| (id, text)).collect();
        texts.sort_unstable();
        let size = texts.last().map_or(0, |(id, _)| *id as usize + 1);

        let mut table = Self {
            bytes: Vec::with_capacity(size * 6),
            ends: Vec::with_capacity(size),
            special: vec![false; size],
            strips_first_space: options.strips_first_space,
        };

        for (id, text) in texts {
            let index = id as usize;
            // Unassigned IDs get no bytes, and duplicate IDs are skipped.
            while table.ends.len() < index {
                table.ends.push(table.bytes.len() as u32);
            }
            if table.ends.len() > index {
                continue;
            }

            match added.get(&id) {
                Some(token) => {
                    table.special[index] = token.special;
                    table.bytes.extend_from_slice(token.content.as_bytes());
                }
                None => options.append(&text, &mut table.bytes),
            }
            table.ends.push(table.bytes.len() as u32);
        }

        Some(table)
    }

    /// Returns the bytes of a token; empty for an unknown ID.
    pub fn bytes(&self, id: TokenId) -> &[u8] {
        let index = id as usize;
        let Some(&end) = self.ends.get(index) else {
            return &[];
        };
        let start = if index == 0 { 0 } else { self.ends[index - 1] };
        &self.bytes[start as usize..end as usize]
    }

    /// Iterates over the bytes of all tokens.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.ends.len() as TokenId).map(|id| self.bytes(id))
    }

    /// Whether `id` is a special token.
    pub fn is_special(&self, id: TokenId) -> bool {
        self.special.get(id as usize).copied().unwrap_or(false)
    }
}

impl DecoderOptions {
    fn from_tokenizer(tokenizer: &Tokenizer) -> Option<Self> {
        let steps = match tokenizer.get_decoder()? {
            Decoder::Sequence(steps) => steps.as_slice(),
            step => std::slice::from_ref(step),
        };
        let metaspace = ReplacePattern::from("\u{2581}");

        let mut options = Self::default();
        let mut uses_metaspace = false;
        for step in steps {
            match step {
                Decoder::ByteLevel(_) => options.byte_level = true,
                Decoder::ByteFallback(_) => options.byte_fallback = true,
                Decoder::Fuse(_) => {}
                Decoder::Replace(step) if *step.pattern() == metaspace && step.content() == " " => {
                    uses_metaspace = true;
                }
                Decoder::Strip(step) if (step.content, step.start, step.stop) == (' ', 1, 0) => {
                    options.strips_first_space = true;
                }
                Decoder::Metaspace(step) if step.get_replacement() == '\u{2581}' => {
                    uses_metaspace = true;
                    options.strips_first_space = step.prepend_scheme != PrependScheme::Never;
                }
                _ => return None,
            }
        }

        (options.byte_level != uses_metaspace).then_some(options)
    }

    fn append(&self, text: &str, out: &mut Vec<u8>) {
        if self.byte_level {
            let start = out.len();
            for c in text.chars() {
                let Some(byte) = char_to_byte(c) else {
                    // A token outside the byte alphabet is copied verbatim.
                    out.truncate(start);
                    out.extend_from_slice(text.as_bytes());
                    return;
                };
                out.push(byte);
            }
            return;
        }

        if self.byte_fallback
            && let Some(rest) = text.strip_prefix("<0x")
            && let Some(byte) = rest.strip_suffix('>')
            && byte.len() == 2
            && let Ok(byte) = u8::from_str_radix(byte, 16)
        {
            out.push(byte);
            return;
        }

        out.extend_from_slice(text.replace('\u{2581}', " ").as_bytes());
    }
}

/// Printable bytes map to themselves in a byte-level vocabulary; the others are numbered from
/// U+0100.
fn is_printable(byte: u8) -> bool {
    matches!(byte, b'!'..=b'~' | 0xA1..=0xAC | 0xAE..=0xFF)
}

/// Inverse of [`byte_to_char`].
fn char_to_byte(c: char) -> Option<u8> {
    let code = c as u32;
    if code < 256 {
        return u8::try_from(code).ok().filter(|byte| is_printable(*byte));
    }
    (0..=255u8)
        .filter(|byte| !is_printable(*byte))
        .nth(code as usize - 256)
}

/// Maps a byte to GPT-2's byte-level alphabet.
pub fn byte_to_char(byte: u8) -> char {
    if is_printable(byte) {
        return byte as char;
    }
    let number = (0..byte).filter(|other| !is_printable(*other)).count() as u32;
    char::from_u32(256 + number).unwrap_or('\u{FFFD}')
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures;

    #[test]
    fn byte_alphabet_is_a_bijection() {
        for byte in 0..=255u8 {
            assert_eq!(char_to_byte(byte_to_char(byte)), Some(byte));
        }
        assert_eq!(byte_to_char(b' '), 'Ġ');
        assert_eq!(byte_to_char(b'\n'), 'Ċ');
    }

    #[test]
    fn builds_table_for_byte_level_vocabulary() {
        let tokenizer = fixtures::tokenizer();
        let table = TokenTable::new(&tokenizer).expect("byte-level decoders should be supported");
        for byte in 0..=255u8 {
            assert_eq!(table.bytes(fixtures::byte_token(byte)), [byte]);
        }
        assert!(table.is_special(fixtures::IM_END));
        assert_eq!(table.bytes(fixtures::IM_END), b"<|im_end|>");
        assert!(table.bytes(1 << 30).is_empty());
    }

    #[test]
    fn builds_table_for_sentencepiece_vocabulary() {
        let tokenizer = fixtures::sentencepiece_tokenizer();
        let table =
            TokenTable::new(&tokenizer).expect("SentencePiece decoders should be supported");
        assert!(table.strips_first_space);
        let id = tokenizer
            .token_to_id("\u{2581}hi")
            .expect("in the vocabulary");
        assert_eq!(table.bytes(id), b" hi");
        let id = tokenizer.token_to_id("<0xC3>").expect("in the vocabulary");
        assert_eq!(table.bytes(id), [0xC3]);
    }
}
