//! Splits a prompt into chunks whose tokens, concatenated, are the tokens of the whole prompt.
//!
//! A boundary depends only on the text up to it, so a prompt that extends an earlier one has all
//! but the last of its chunks. There are two kinds:
//!
//! - Before an added token that is matched in the raw text. `tokenizers` splits there before it does
//!   anything else, so this holds for any normalizer, pretokenizer and model.
//! - At a space between two ASCII letters, if no step of a BPE tokenizer looks across such a place.

use std::ops::Range;

use tokenizers::normalizers::ReplacePattern;
use tokenizers::pipeline::{Model, Normalizer};
use tokenizers::vocab::AddedToken;
use tokenizers::{EncodeOptions, Tokenizer};

use super::text_encoder::encode_with;
use crate::chat::parse::TokenDecoder;
use crate::chat::render::PromptError;
use crate::chat::render::special_tokens::AddedTokenMatcher;

/// Smaller chunks would spend more on their cache entries than on their tokens.
const MIN_CHUNK_BYTES: usize = 1 << 10;
/// The distance between boundaries in text without added tokens.
const WORD_CHUNK_BYTES: usize = 4 << 10;

/// Splitting this text at any of its word boundaries must not change its tokens.
const SELF_TEST_TEXT: &str =
    "It's a test of the tokenizer, Mr X said:\n  let x = I'LL do 1234 of them in the end";

/// Finds the chunk boundaries for one tokenizer.
#[derive(Debug)]
pub(crate) struct Chunker {
    added_tokens: AddedTokenMatcher,
    /// `None` if text cannot be split between words.
    word_boundary: Option<WordBoundary>,
}

/// What happens to the space at a boundary between words.
#[derive(Debug, Clone, Copy)]
enum WordBoundary {
    KeepSpace,
    /// The normalizer prepends a space to each text, as in SentencePiece.
    DropSpace,
}

impl WordBoundary {
    /// Returns where the next chunk starts, given the offset of the space.
    fn next_start(self, space: usize) -> usize {
        match self {
            Self::KeepSpace => space,
            Self::DropSpace => space + 1,
        }
    }

    fn passes_self_test(self, tokenizer: &Tokenizer) -> bool {
        let encode = |text| encode_with(tokenizer, text, &EncodeOptions::no_specials()).ok();
        // The length reveals a pretokenizer that cuts text into windows.
        let text = &SELF_TEST_TEXT.repeat(WORD_CHUNK_BYTES / SELF_TEST_TEXT.len())[..];
        let whole = encode(text);
        word_boundaries(text, 0..SELF_TEST_TEXT.len()).all(|space| {
            let halves = encode(&text[..space]).zip(encode(&text[self.next_start(space)..]));
            halves.is_some_and(|(left, right)| Some([left, right].concat()) == whole)
        })
    }
}

impl Chunker {
    pub(crate) fn new(tokenizer: &Tokenizer, decoder: &TokenDecoder) -> Result<Self, PromptError> {
        let may_split = keeps_words_apart(tokenizer, decoder);
        Ok(Self {
            added_tokens: AddedTokenMatcher::non_normalized(tokenizer)?,
            word_boundary: [WordBoundary::KeepSpace, WordBoundary::DropSpace]
                .into_iter()
                .find(|boundary| may_split && boundary.passes_self_test(tokenizer)),
        })
    }

    pub(crate) fn split<'a>(&self, text: &'a str) -> Vec<&'a str> {
        let mut chunks = Vec::new();
        let mut start = 0;
        for (gap, next_token) in self.added_tokens.gaps(text) {
            // Counting from the gap's start keeps these boundaries when earlier messages change.
            let mut from = gap.start;
            while let Some(boundary) = self.word_boundary
                && let Some(space) = next_word_boundary(text, from + WORD_CHUNK_BYTES..gap.end)
            {
                chunks.push(&text[start..space]);
                start = boundary.next_start(space);
                from = space;
            }

            let is_boundary = next_token.is_some_and(|token| !token.is_single_word);
            if is_boundary && !gap.is_empty() && gap.end - start >= MIN_CHUNK_BYTES {
                chunks.push(&text[start..gap.end]);
                start = gap.end;
            }
        }

        chunks.push(&text[start..]);
        chunks
    }
}

/// Returns whether neither a token nor the normalizer can join a letter with the space after it.
fn keeps_words_apart(tokenizer: &Tokenizer, decoder: &TokenDecoder) -> bool {
    let (Model::BPE(_), TokenDecoder::Table(table)) = (tokenizer.get_model(), decoder) else {
        return false;
    };

    let spans_words = |token: &[u8]| {
        let mut pairs = token.windows(2);
        pairs.any(|pair| pair[0].is_ascii_alphabetic() && pair[1] == b' ')
    };
    // These are found in normalized text, which the chunker does not see.
    let takes_spaces = |token: &AddedToken| {
        let content = token.content.replace('\u{2581}', " ");
        token.normalized && (token.rstrip || token.single_word || spans_words(content.as_bytes()))
    };
    let mut added = tokenizer.get_added_vocabulary().get_added_tokens_decoder();
    tokenizer.get_normalizers().iter().all(is_local_normalizer)
        && !table.iter().any(spans_words)
        && !added.any(|(_, token)| takes_spaces(&token))
}

fn is_local_normalizer(step: &Normalizer) -> bool {
    match step {
        Normalizer::NFC(_)
        | Normalizer::NFD(_)
        | Normalizer::NFKC(_)
        | Normalizer::NFKD(_)
        | Normalizer::Lowercase(_)
        | Normalizer::Prepend(_) => true,
        Normalizer::Replace(step) => {
            matches!(step.pattern(), ReplacePattern::String(text) if text.chars().count() == 1)
        }
        _ => false,
    }
}

/// Returns the first boundary within `range`, unless it is the last: with `ignore_merges`, a chunk
/// of one word could be looked up whole.
fn next_word_boundary(text: &str, range: Range<usize>) -> Option<usize> {
    let mut boundaries = word_boundaries(text, range);
    boundaries.next().filter(|_| boundaries.next().is_some())
}

/// Iterates over the offsets of the spaces between two ASCII letters within `range`.
fn word_boundaries(text: &str, range: Range<usize>) -> impl Iterator<Item = usize> {
    let first = range.start + 1;
    let bytes = text.as_bytes().get(range).unwrap_or_default();
    let windows = (first..).zip(bytes.windows(3));
    windows.filter_map(|(offset, window)| match window {
        [left, b' ', right] if left.is_ascii_alphabetic() && right.is_ascii_alphabetic() => {
            Some(offset)
        }
        _ => None,
    })
}

#[cfg(test)]
mod tests;
