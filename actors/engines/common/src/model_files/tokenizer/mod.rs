//! Loads a tokenizer in any supported format and converts it to a Hugging Face `tokenizer.json`,
//! so that gateways and grammar compilers handle one format.
//!
//! A tokenizer whose split pattern is unknown is rejected, because an approximation would silently
//! degrade output.

mod builder;
pub(super) mod gguf;
mod sentencepiece;
mod settings;
mod split_patterns;
mod tekken;
mod tiktoken;

use std::fs;
use std::path::Path;

use serde_json::Value;
use starling_ids::TokenId;
use starling_protocol::tokenizer::TokenizerBundle;

use self::builder::TokenizerDefinition;
use self::settings::TokenizerSettings;
use crate::error::LoadError;

/// Tokenizer files, in order of preference.
const FILE_NAMES: [&str; 5] = [
    "tokenizer.json",
    "tekken.json",
    "tiktoken.model",
    "tokenizer.model",
    "spiece.model",
];

/// Why a tokenizer cannot be converted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TokenizerError {
    #[error("not a JSON, tiktoken or SentencePiece tokenizer")]
    UnknownFormat,
    #[error("not {0}: {1}")]
    Json(&'static str, serde_json::Error),
    #[error(
        "file format version {0} is not supported, only version 1.0, which tokenizers 0.x writes"
    )]
    Version(String),
    #[error("{0} is missing")]
    Missing(&'static str),
    #[error("GGUF {0} {1:?} is not supported")]
    GgufKind(&'static str, String),
    #[error("merge {0:?} is not two tokens")]
    Merge(String),
    #[error("SentencePiece's treat_whitespace_as_suffix is not supported")]
    WhitespaceSuffix,
    #[error("SentencePiece model type {0} is not supported")]
    ModelType(i32),
    #[error("added token ID {0} is out of range")]
    AddedToken(usize),
    #[error("special token {0} exceeds default_num_special_tokens")]
    SpecialToken(usize),
    #[error("line {line} does not define rank {0}", line = .0 + 1)]
    Rank(usize),
    #[error("the token of rank {0} is not Base64: {1}")]
    Base64(usize, base64::DecodeError),
    #[error(
        "the split pattern of this tiktoken vocabulary is unknown (supported: Kimi, Llama 3, Llama 4)"
    )]
    UnknownSplitPattern,
}

/// A converted tokenizer with its chat templates.
pub(crate) struct LoadedTokenizer {
    pub(super) bundle: TokenizerBundle,
    pub(super) eos_ids: Vec<TokenId>,
    pub(super) vocab_size: u32,
}

/// Loads a tokenizer file, or the preferred one in a directory. Settings and chat templates that
/// are not found beside the file come from `model_dir`.
pub(super) fn load(path: &Path, model_dir: &Path) -> Result<LoadedTokenizer, LoadError> {
    let mut candidates = FILE_NAMES.iter().map(|name| path.join(name));
    let file = match candidates.find(|file| file.exists()) {
        Some(file) => file,
        None if path.is_dir() => {
            let reason = format!("found none of {}", FILE_NAMES.join(", "));
            return Err(LoadError::tokenizer(path)(reason));
        }
        None => path.to_owned(),
    };

    let settings = TokenizerSettings::read([file.parent().unwrap_or(path), model_dir])?;
    let bytes = fs::read(&file).map_err(LoadError::io(&file))?;
    let definition = convert(&bytes, &settings).map_err(LoadError::tokenizer(&file))?;

    let json = &definition.json;
    let mut special_tokens = settings.special_tokens;
    let bos_token = special_tokens.remove("bos_token").or(definition.bos_token);
    let eos_token = special_tokens.remove("eos_token").or(definition.eos_token);
    let prepends_bos = |bos| definition.add_bos || prepends_token(&json["post_processor"], bos);
    let add_bos = settings.config["add_bos_token"].as_bool();
    let add_bos = bos_token
        .as_deref()
        .is_some_and(|bos| add_bos.unwrap_or_else(|| prepends_bos(bos)));

    let eos = added_tokens(json).filter(|(_, text)| Some(*text) == eos_token.as_deref());
    Ok(LoadedTokenizer {
        eos_ids: eos.map(|(id, _)| id).collect(),
        vocab_size: vocab_size(json),
        bundle: TokenizerBundle {
            tokenizer_json: json.to_string(),
            chat_template: settings.templates.default,
            tool_chat_template: settings.templates.tool_use,
            bos_token,
            eos_token,
            special_tokens,
            add_bos,
            ..Default::default()
        },
    })
}

/// Detects the format from the contents, since `tokenizer.model` is the name of both SentencePiece
/// and tiktoken files.
fn convert(
    bytes: &[u8],
    settings: &TokenizerSettings,
) -> Result<TokenizerDefinition, TokenizerError> {
    if tiktoken::is_rank_file(bytes) {
        return tiktoken::convert(bytes, settings);
    }
    if !bytes.trim_ascii_start().starts_with(b"{") {
        return sentencepiece::convert(bytes, settings);
    }
    let json: Value =
        serde_json::from_slice(bytes).map_err(|error| TokenizerError::Json("JSON", error))?;
    if json["vocab"].is_array() {
        return tekken::convert(json);
    }
    match json["version"].as_str() {
        None | Some("1.0") => Ok(TokenizerDefinition {
            json,
            ..Default::default()
        }),
        Some(version) => Err(TokenizerError::Version(version.to_owned())),
    }
}

fn added_tokens(json: &Value) -> impl Iterator<Item = (TokenId, &str)> {
    let tokens = json["added_tokens"].as_array().into_iter().flatten();
    tokens.filter_map(|token| {
        let id = token["id"].as_u64()?.try_into().ok()?;
        Some((id, token["content"].as_str()?))
    })
}

fn vocab_size(json: &Value) -> u32 {
    let model_size = match &json["model"]["vocab"] {
        Value::Object(tokens) => tokens.len(),
        Value::Array(tokens) => tokens.len(),
        _ => 0,
    };
    added_tokens(json).fold(model_size as u32, |size, (id, _)| {
        size.max(id.saturating_add(1))
    })
}

/// Returns whether a post-processor, or one nested in it, prepends `token` to a single input.
fn prepends_token(processor: &Value, token: &str) -> bool {
    let direct = processor["single"][0]["SpecialToken"]["id"] == token;
    let nested = processor["processors"].as_array();
    direct || nested.is_some_and(|parts| parts.iter().any(|part| prepends_token(part, token)))
}
