//! Builds the sections of a `tokenizer.json` from a vocabulary that is indexed by token ID.

use std::cmp::Reverse;
use std::collections::HashMap;

use itertools::Itertools;
use serde_json::{Map, Value, json};

/// A `tokenizer.json` and the special tokens that its original format implies.
#[derive(Debug, Default)]
pub(super) struct TokenizerDefinition {
    pub(super) json: Value,
    pub(super) bos_token: Option<String>,
    pub(super) eos_token: Option<String>,
    pub(super) add_bos: bool,
}

/// SentencePiece's token types, which GGUF also uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TokenKind {
    Normal,
    Unknown,
    /// A special token.
    Control,
    /// Matched literally before the text is split, but not special.
    UserDefined,
    Unused,
    /// Encodes one byte of a character that is not in the vocabulary.
    Byte,
}

impl TokenKind {
    pub(super) fn from_code(code: i32) -> Self {
        match code {
            2 => Self::Unknown,
            3 => Self::Control,
            4 => Self::UserDefined,
            5 => Self::Unused,
            6 => Self::Byte,
            _ => Self::Normal,
        }
    }
}

#[derive(Debug, Clone)]
pub(super) struct Token {
    pub(super) text: String,
    pub(super) kind: TokenKind,
    /// Merge priority (BPE) or log probability (unigram). Higher wins.
    pub(super) score: f64,
    /// Whether the token absorbs the whitespace to its left.
    pub(super) lstrip: bool,
    /// Whether the token absorbs the whitespace to its right.
    pub(super) rstrip: bool,
}

impl Token {
    pub(super) fn new(text: impl Into<String>, kind: TokenKind) -> Self {
        Self {
            text: text.into(),
            kind,
            score: 0.0,
            lstrip: false,
            rstrip: false,
        }
    }

    /// Stores the token at `id` and fills any gap before it with reserved tokens.
    pub(super) fn insert_into(self, tokens: &mut Vec<Self>, id: usize) {
        let reserved = |id| Self::new(format!("<|reserved_token_{id}|>"), TokenKind::Control);
        tokens.extend((tokens.len()..=id).map(reserved));
        tokens[id] = self;
    }
}

/// Two adjacent tokens that BPE joins.
pub(super) type Merge<'a> = (&'a str, &'a str);

/// Recovers the merge list of a BPE that ranks tokens instead of pairs, as tiktoken and
/// SentencePiece do.
///
/// A token always forms from the same pair: the last two parts that remain when its own text is
/// encoded. Among equal scores the longer token goes first, which reproduces SentencePiece's
/// left-to-right merging of whitespace runs.
pub(super) fn derive_merges(tokens: &[Token]) -> Vec<Merge<'_>> {
    let ranked = tokens
        .iter()
        .filter(|token| token.kind == TokenKind::Normal)
        .sorted_by_key(|token| Reverse(token.text.len()))
        .sorted_by(|a, b| b.score.total_cmp(&a.score))
        .map(|token| token.text.as_str())
        .collect_vec();
    let ranks: HashMap<&str, usize> = ranked.iter().copied().zip(0..).collect();
    ranked
        .into_iter()
        .filter_map(|text| last_merge(text, &ranks))
        .collect()
}

fn last_merge<'a>(text: &'a str, ranks: &HashMap<&str, usize>) -> Option<Merge<'a>> {
    let mut boundaries = text.char_indices().map(|(offset, _)| offset).collect_vec();
    boundaries.push(text.len());
    while boundaries.len() > 3 {
        let pairs = boundaries.windows(3).zip(1..);
        let (_, best) = pairs
            .filter_map(|(pair, middle)| Some((ranks.get(&text[pair[0]..pair[2]])?, middle)))
            .min()?;
        boundaries.remove(best);
    }
    let (left, right) = text.split_at(*boundaries.get(1)?);
    (ranks.contains_key(left) && ranks.contains_key(right)).then_some((left, right))
}

/// Builds a BPE tokenizer without a normalizer, pre-tokenizer or decoder.
pub(super) fn bpe(tokens: &[Token], merges: &[Merge<'_>]) -> Value {
    let vocab: Map<_, _> = tokens
        .iter()
        .enumerate()
        .map(|(id, token)| (token.text.clone(), id.into()))
        .collect();
    let unknown = tokens.iter().find(|token| token.kind == TokenKind::Unknown);
    let mut model = json!({
        "type": "BPE", "unk_token": unknown.map(|token| &token.text), "fuse_unk": true,
        "merges": merges,
    });
    model["vocab"] = vocab.into();
    with_model(tokens, model)
}

/// Builds a unigram tokenizer without a normalizer, pre-tokenizer or decoder.
pub(super) fn unigram(tokens: &[Token]) -> Value {
    /// Keeps ordinary text from being segmented into control or byte tokens.
    const UNREACHABLE_SCORE: f64 = -1e4;
    let vocab = tokens.iter().map(|token| match token.kind {
        TokenKind::Normal => (&token.text, token.score),
        _ => (&token.text, UNREACHABLE_SCORE),
    });
    let unknown = tokens
        .iter()
        .position(|token| token.kind == TokenKind::Unknown);
    let model = json!({"type": "Unigram", "unk_id": unknown, "vocab": vocab.collect_vec()});
    with_model(tokens, model)
}

fn with_model(tokens: &[Token], mut model: Value) -> Value {
    let added = tokens.iter().enumerate().filter_map(|(id, token)| {
        let special = matches!(token.kind, TokenKind::Control | TokenKind::Unknown);
        (special || token.kind == TokenKind::UserDefined).then(|| {
            json!({
                "id": id, "content": token.text, "single_word": false, "lstrip": token.lstrip,
                "rstrip": token.rstrip, "normalized": false, "special": special,
            })
        })
    });
    model["byte_fallback"] = tokens
        .iter()
        .any(|token| token.kind == TokenKind::Byte)
        .into();
    let mut tokenizer = json!({"version": "1.0", "added_tokens": added.collect_vec()});
    tokenizer["model"] = model;
    tokenizer
}

/// Builds a byte-level BPE tokenizer that splits text with each of `patterns` in turn. With
/// `ignore_merges`, a word that is in the vocabulary becomes that token directly.
pub(super) fn byte_level_bpe(
    tokens: &[Token],
    merges: &[Merge<'_>],
    patterns: &[&str],
    ignore_merges: bool,
) -> Value {
    let byte_level = json!({
        "type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": false,
    });
    let splits = patterns.iter().map(|&pattern| match pattern {
        // Equivalent to the regex, and faster.
        super::split_patterns::DIGIT => json!({"type": "Digits", "individual_digits": true}),
        _ => json!({
            "type": "Split", "pattern": {"Regex": pattern}, "behavior": "Isolated", "invert": false,
        }),
    });
    let steps = splits.chain([byte_level.clone()]).collect_vec();
    let mut tokenizer = bpe(tokens, merges);
    tokenizer["model"]["ignore_merges"] = ignore_merges.into();
    tokenizer["pre_tokenizer"] = json!({"type": "Sequence", "pretokenizers": steps});
    tokenizer["decoder"] = byte_level;
    tokenizer
}
