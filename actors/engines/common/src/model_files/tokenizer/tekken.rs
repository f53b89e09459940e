//! Converts Mistral's `tekken.json`: a tiktoken vocabulary whose IDs follow the special tokens.

use serde::Deserialize;
use serde_json::Value;

use super::TokenizerError;
use super::builder::{Token, TokenKind, TokenizerDefinition};
use super::tiktoken;

/// The special tokens of files up to version 7, which do not list them.
const DEFAULT_SPECIAL_TOKENS: &str = "<unk> <s> </s> [INST] [/INST] [AVAILABLE_TOOLS] \
    [/AVAILABLE_TOOLS] [TOOL_RESULTS] [/TOOL_RESULTS] [TOOL_CALLS] [IMG] <pad> [IMG_BREAK] \
    [IMG_END] [PREFIX] [MIDDLE] [SUFFIX] [SYSTEM_PROMPT] [/SYSTEM_PROMPT] [TOOL_CONTENT]";

#[derive(Deserialize)]
struct TekkenFile {
    config: TekkenConfig,
    /// In rank order. May be longer than the model's vocabulary.
    vocab: Vec<VocabEntry>,
    special_tokens: Option<Vec<SpecialToken>>,
}

#[derive(Deserialize)]
struct TekkenConfig {
    pattern: String,
    default_vocab_size: usize,
    default_num_special_tokens: u16,
}

#[derive(Deserialize)]
struct VocabEntry {
    token_bytes: String,
}

#[derive(Deserialize)]
struct SpecialToken {
    rank: usize,
    token_str: String,
}

pub(super) fn convert(json: Value) -> Result<TokenizerDefinition, TokenizerError> {
    let file: TekkenFile = serde_json::from_value(json)
        .map_err(|error| TokenizerError::Json("a Tekken file", error))?;
    let mut tokens: Vec<_> = (0..file.config.default_num_special_tokens)
        .map(|id| Token::new(format!("<SPECIAL_{id}>"), TokenKind::Control))
        .collect();

    let names: Vec<_> = match &file.special_tokens {
        Some(listed) => listed
            .iter()
            .map(|token| (token.rank, &*token.token_str))
            .collect(),
        None => DEFAULT_SPECIAL_TOKENS.split(' ').enumerate().collect(),
    };
    for (id, text) in names {
        let out_of_range = || TokenizerError::SpecialToken(id);
        tokens.get_mut(id).ok_or_else(out_of_range)?.text = text.to_owned();
    }

    for (rank, entry) in file.vocab.iter().enumerate() {
        tokens.push(tiktoken::ranked_token(&entry.token_bytes, rank)?);
    }
    tokens.truncate(file.config.default_vocab_size);

    Ok(TokenizerDefinition {
        json: tiktoken::build(&tokens, &file.config.pattern),
        bos_token: Some("<s>".to_owned()),
        eos_token: Some("</s>".to_owned()),
        add_bos: true,
    })
}
