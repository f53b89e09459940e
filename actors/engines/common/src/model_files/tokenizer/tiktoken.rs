//! Converts a tiktoken rank file, which has one `BASE64 RANK` line per token.
//!
//! The split pattern and the special tokens are defined in the model's Python code, which is never
//! executed, so only known model families load.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use itertools::Itertools;
use serde_json::Value;

use super::TokenizerError;
use super::builder::{self, Token, TokenKind, TokenizerDefinition};
use super::settings::TokenizerSettings;
use super::split_patterns;

struct ModelFamily {
    name: &'static str,
    num_ranks: usize,
    pattern: &'static str,
    add_bos: bool,
    /// Defaults for `tokenizer_config.json`, by offset from the end of the ranks. BOS and EOS come
    /// first.
    special_tokens: &'static [(usize, &'static str)],
}

const KIMI: ModelFamily = ModelFamily {
    name: "Kimi",
    num_ranks: 163_584,
    pattern: split_patterns::KIMI,
    add_bos: false,
    special_tokens: &[(0, "[BOS]"), (1, "[EOS]")],
};
const LLAMA3: ModelFamily = ModelFamily {
    name: "Llama 3",
    num_ranks: 128_000,
    pattern: split_patterns::LLAMA3,
    add_bos: true,
    special_tokens: &[
        (0, "<|begin_of_text|>"),
        (9, "<|eot_id|>"),
        (1, "<|end_of_text|>"),
        (6, "<|start_header_id|>"),
        (7, "<|end_header_id|>"),
        (8, "<|eom_id|>"),
        (10, "<|python_tag|>"),
    ],
};
const LLAMA4: ModelFamily = ModelFamily {
    name: "Llama 4",
    num_ranks: 200_000,
    pattern: split_patterns::O200K,
    add_bos: true,
    special_tokens: &[
        (0, "<|begin_of_text|>"),
        (8, "<|eot|>"),
        (1, "<|end_of_text|>"),
        (5, "<|header_start|>"),
        (6, "<|header_end|>"),
        (7, "<|eom|>"),
        (16, "<|python_start|>"),
        (17, "<|python_end|>"),
    ],
};

/// Whether the first line defines rank 0.
pub(super) fn is_rank_file(bytes: &[u8]) -> bool {
    let mut lines = bytes.split(|&byte| byte == b'\n');
    lines
        .next()
        .is_some_and(|line| line.trim_ascii_end().ends_with(b" 0"))
}

pub(super) fn convert(
    bytes: &[u8],
    settings: &TokenizerSettings,
) -> Result<TokenizerDefinition, TokenizerError> {
    let text = String::from_utf8_lossy(bytes);
    let lines = text.trim_end().lines().enumerate();
    let mut tokens: Vec<_> = lines
        .map(|(rank, line)| match line.split_once(' ') {
            Some((encoded, number)) if number.parse() == Ok(rank) => ranked_token(encoded, rank),
            _ => Err(TokenizerError::Rank(rank)),
        })
        .try_collect()?;

    let num_ranks = tokens.len();
    let family = detect_family(num_ranks, settings).ok_or(TokenizerError::UnknownSplitPattern)?;
    tracing::info!(
        family = family.name,
        "selected the split pattern of a tiktoken vocabulary"
    );

    settings.add_tokens(&mut tokens)?;
    if tokens.len() == num_ranks {
        for &(offset, text) in family.special_tokens {
            Token::new(text, TokenKind::Control).insert_into(&mut tokens, num_ranks + offset);
        }
    }

    let special_token = |index: usize| {
        let (_, text) = family.special_tokens[index];
        tokens
            .iter()
            .any(|token| token.text == text)
            .then(|| text.to_owned())
    };
    Ok(TokenizerDefinition {
        json: build(&tokens, family.pattern),
        bos_token: special_token(0),
        eos_token: special_token(1),
        add_bos: family.add_bos,
    })
}

fn detect_family(num_ranks: usize, settings: &TokenizerSettings) -> Option<ModelFamily> {
    let classes = settings.config["auto_map"].to_string();
    if settings.model_type.starts_with("kimi") || classes.contains("tokenization_kimi.") {
        return Some(KIMI);
    }
    [KIMI, LLAMA3, LLAMA4]
        .into_iter()
        .find(|family| family.num_ranks == num_ranks)
}

/// Builds a tokenizer that encodes as tiktoken does.
pub(super) fn build(tokens: &[Token], pattern: &str) -> Value {
    builder::byte_level_bpe(tokens, &builder::derive_merges(tokens), &[pattern], true)
}

/// Creates a token from its Base64-encoded bytes.
pub(super) fn ranked_token(encoded: &str, rank: usize) -> Result<Token, TokenizerError> {
    let bytes = BASE64_STANDARD
        .decode(encoded)
        .map_err(|error| TokenizerError::Base64(rank, error))?;
    let text: String = bytes.into_iter().map(byte_to_char).collect();
    Ok(Token {
        score: -(rank as f64),
        ..Token::new(text, TokenKind::Normal)
    })
}

/// Maps a byte to GPT-2's alphabet, which numbers the unprintable bytes from U+0100.
fn byte_to_char(byte: u8) -> char {
    let index = match byte {
        0..=0x20 => byte,
        0x7f..=0xa0 => byte - 0x7f + 33,
        0xad => 67,
        _ => return byte.into(),
    };
    char::from_u32(0x100 + u32::from(index)).expect("below the surrogate range")
}
