//! Bounds what a `tokenizer.json` may ask of the `tokenizers` crate, which trusts its input.
//!
//! The limits are checked before the crate parses the file. They rule out what would abort the
//! process: tables that are indexed by token ID, a trie that is cloned recursively, large regex
//! automata, and steps that multiply the text.

use std::collections::HashMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use itertools::Itertools;
use serde::Deserialize;
use serde_json::Value as Json;
use serde_json::value::RawValue;
use thiserror::Error;

const MAX_FILE_BYTES: usize = 64 << 20;
/// A vocabulary of 262,144 tokens has 1.3 million with its merges.
const MAX_JSON_VALUES: usize = 6 << 20;
const MAX_TOKEN_ID: usize = 4 << 20;
const MAX_TOKEN_BYTES: usize = 4_096;
/// For the tokens that go into a trie: added tokens and those of a unigram model.
const MAX_TRIE_DEPTH: usize = 1_024;
const MAX_TRIE_NODES: usize = 2 << 20;
/// For the text that a model adds to every word.
const MAX_AFFIX_BYTES: usize = 16;
const MAX_STEPS: usize = 64;
const MAX_EXPANSION: usize = 256;
const MAX_DECODER_EXPANSION: usize = 16;
const MAX_PATTERN_BYTES: usize = 16 << 10;
/// Each counted repetition can compile to an automaton of 10 MB.
const MAX_REPETITIONS: usize = 16;

/// Why a tokenizer is refused.
#[derive(Debug, Error)]
pub(crate) enum TokenizerLimitError {
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("{what} is {actual}, above the limit of {max}; use the model's original tokenizer")]
    Exceeded {
        what: &'static str,
        actual: usize,
        max: usize,
    },
    #[error("a step is not a JSON object with a `type` string; use the model's original tokenizer")]
    MalformedStep,
}

#[derive(Deserialize)]
struct TokenizerFile<'a> {
    #[serde(borrow)]
    model: Model<'a>,
    added_tokens: Option<Vec<AddedToken>>,
    #[serde(default)]
    normalizer: Json,
    #[serde(default)]
    pre_tokenizer: Json,
    #[serde(default)]
    decoder: Json,
}

#[derive(Deserialize)]
struct Model<'a> {
    #[serde(borrow)]
    vocab: &'a RawValue,
    continuing_subword_prefix: Option<String>,
    end_of_word_suffix: Option<String>,
    unk_token: Option<String>,
}

#[derive(Deserialize)]
struct AddedToken {
    content: String,
}

/// Checks a `tokenizer.json`. Returns the factor by which encoding can lengthen a text.
pub(crate) fn check(json: &str) -> Result<usize, TokenizerLimitError> {
    limit("the file's size", json.len(), MAX_FILE_BYTES)?;
    let num_values = json.bytes().filter(|byte| matches!(byte, b',' | b'['));
    limit("the number of values", num_values.count(), MAX_JSON_VALUES)?;

    let file: TokenizerFile<'_> = serde_json::from_str(json)?;
    check_model(&file.model)?;
    let added_tokens = file.added_tokens.into_iter().flatten();
    check_trie(added_tokens.map(|token| token.content))?;

    // Decoders run for every output token, outside the tokenizer pool.
    let decoders = steps(&file.decoder)?;
    let num_regexes = decoders.iter().filter_map(|step| regex(step)).count();
    limit("the number of regexes in the decoder", num_regexes, 0)?;
    check_steps(&decoders, MAX_DECODER_EXPANSION, decoder_expansion)?;

    let encoders = [steps(&file.normalizer)?, steps(&file.pre_tokenizer)?].concat();
    check_steps(&encoders, MAX_EXPANSION, encoder_expansion)
}

fn limit(what: &'static str, actual: usize, max: usize) -> Result<(), TokenizerLimitError> {
    if actual > max {
        return Err(TokenizerLimitError::Exceeded { what, actual, max });
    }
    Ok(())
}

fn check_model(model: &Model<'_>) -> Result<(), TokenizerLimitError> {
    let length = |text: &Option<String>| text.as_ref().map_or(0, String::len);
    let affix_bytes = length(&model.continuing_subword_prefix) + length(&model.end_of_word_suffix);
    limit("the length of the affixes", affix_bytes, MAX_AFFIX_BYTES)?;
    let unknown_bytes = length(&model.unk_token);
    limit(
        "the length of unk_token",
        unknown_bytes,
        4 * MAX_AFFIX_BYTES,
    )?;

    let vocab = model.vocab.get();
    if vocab.starts_with('[') {
        let pieces: Vec<(String, f64)> = serde_json::from_str(vocab)?;
        return check_trie(pieces.into_iter().map(|(text, _)| text));
    }
    for (text, id) in serde_json::from_str::<HashMap<String, usize>>(vocab)? {
        limit("a token's ID", id, MAX_TOKEN_ID)?;
        limit("a token's length", text.len(), MAX_TOKEN_BYTES)?;
    }
    Ok(())
}

fn check_trie(tokens: impl Iterator<Item = String>) -> Result<(), TokenizerLimitError> {
    let mut num_nodes = 0;
    let mut previous = String::new();
    for text in tokens.sorted_unstable() {
        limit("a token's length", text.len(), MAX_TRIE_DEPTH)?;
        let pairs = text.bytes().zip(previous.bytes());
        num_nodes += text.len() - pairs.take_while(|(left, right)| left == right).count();
        previous = text;
    }
    limit("the number of token prefixes", num_nodes, MAX_TRIE_NODES)
}

/// Returns the objects in a section at any depth. Refuses the other spellings that serde accepts
/// for a step, whose fields the checks would miss.
fn steps(section: &Json) -> Result<Vec<&Json>, TokenizerLimitError> {
    match section {
        Json::Array(items) if items.iter().all(Json::is_object) => {
            items.iter().map(steps).flatten_ok().collect()
        }
        Json::Object(fields) if !section["type"].is_object() => {
            let nested = fields.values().map(steps).flatten_ok();
            std::iter::once(Ok(section)).chain(nested).collect()
        }
        Json::Array(_) | Json::Object(_) => Err(TokenizerLimitError::MalformedStep),
        _ => Ok(Vec::new()),
    }
}

/// Reads both spellings: the pattern alone, and an object that also names its syntax.
fn regex(step: &Json) -> Option<&str> {
    let regex = &step["Regex"];
    regex.as_str().or_else(|| regex["pattern"].as_str())
}

/// Returns the product of the steps' expansions.
fn check_steps(
    steps: &[&Json],
    max_expansion: usize,
    expansion: fn(&Json) -> usize,
) -> Result<usize, TokenizerLimitError> {
    limit("the number of steps", steps.len(), MAX_STEPS)?;

    let patterns: String = steps.iter().filter_map(|step| regex(step)).collect();
    limit("the regexes' length", patterns.len(), MAX_PATTERN_BYTES)?;
    let repetitions = patterns.matches('{').count() - patterns.matches("\\p{").count();
    limit("the number of repetitions", repetitions, MAX_REPETITIONS)?;

    let factors = steps.iter().map(|step| expansion(step).max(1));
    let product = factors.fold(1, usize::saturating_mul);
    limit("the expansion of text", product, max_expansion)?;
    Ok(product)
}

fn text_bytes(value: &Json) -> usize {
    value.as_str().map_or(0, str::len)
}

fn replace_expansion(step: &Json) -> usize {
    let content = text_bytes(&step["content"]);
    match text_bytes(&step["pattern"]["String"]) {
        // A regex can match between any two characters.
        0 if step["pattern"].is_object() => content + 1,
        0 => 1,
        pattern => content.div_ceil(pattern),
    }
}

/// Steps are recognized by their fields where possible, because `type` is optional for some.
fn encoder_expansion(step: &Json) -> usize {
    let by_type = match step["type"].as_str() {
        Some("NFKC" | "NFKD") => 11,
        Some("NFC" | "NFD" | "Metaspace") => 3,
        Some("ByteLevel" | "Lowercase") => 2,
        _ if step["handle_chinese_chars"].is_boolean() => 3,
        _ => 1,
    };
    let prefix = text_bytes(&step["prepend"]).div_ceil(char::MAX.len_utf8());
    let charsmap = step["precompiled_charsmap"].as_str();
    let factors = [
        by_type,
        prefix.max(1),
        replace_expansion(step).max(1),
        // The crate allocates the size that a malformed map declares.
        charsmap.map_or(1, |map| charsmap_expansion(map).unwrap_or(usize::MAX)),
    ];
    factors.into_iter().fold(1, usize::saturating_mul)
}

/// A SentencePiece map holds the size of a trie, the trie, and NUL-terminated replacements. The
/// longest replacement of NFKC is for a character of three bytes.
fn charsmap_expansion(encoded: &str) -> Option<usize> {
    let bytes = BASE64_STANDARD.decode(encoded).ok()?;
    let (size, rest) = bytes.split_first_chunk()?;
    let replacements = rest.get(u32::from_le_bytes(*size) as usize..)?;
    let lengths = replacements.split(|byte| *byte == 0).map(<[u8]>::len);
    Some(lengths.max()?.div_ceil(3).max(1))
}

fn decoder_expansion(step: &Json) -> usize {
    // Replacing an empty marker inserts a space after every character.
    let inserts_spaces = step["suffix"] == "" || step["word_delimiter_token"] == "";
    replace_expansion(step).max(1) << usize::from(inserts_spaces)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::chat::render::{ModelTokenizer, PromptError};
    use crate::fixtures;

    fn load(section: &str, value: Json) -> Result<ModelTokenizer, PromptError> {
        let mut bundle = fixtures::bundle();
        let mut tokenizer: Json = serde_json::from_str(&bundle.tokenizer_json).unwrap();
        *tokenizer.pointer_mut(section).unwrap() = value;
        bundle.tokenizer_json = tokenizer.to_string();
        ModelTokenizer::load(&bundle, Default::default(), &Default::default())
    }

    fn replace(kind: &str, pattern: &str, content: &str) -> Json {
        json!({"type": "Replace", "pattern": {kind: pattern}, "content": content})
    }

    #[test]
    fn tokenizers_that_would_exhaust_the_process_are_refused() {
        let doubling = vec![replace("String", "a", "aa"); 30];
        let unigram = json!({"type": "Unigram", "vocab": [["a".repeat(500_000), 0.0]]});
        let large_regex = replace("Regex", &r"(?=\w{99})".repeat(999), "");
        let mut regex_object = large_regex.clone();
        regex_object["pattern"]["Regex"] =
            json!({"pattern": large_regex["pattern"]["Regex"], "syntax": "oniguruma"});
        let suffix = json!("a".repeat(1_000));
        for (section, value, reason) in [
            ("/model/vocab/a", json!(u32::MAX - 1), "a token's ID"),
            ("/model", unigram, "a token's length"),
            ("/model/end_of_word_suffix", suffix, "affixes"),
            ("/normalizer", json!({"normalizers": doubling}), "expansion"),
            ("/normalizer", large_regex, "repetitions"),
            ("/normalizer", regex_object, "repetitions"),
            ("/normalizer", json!([{"String": "a"}, "aaaa"]), "step"),
            ("/decoder", json!({"decoders": doubling}), "expansion"),
            ("/decoder", replace("Regex", r"(a*)*\1b", ""), "regexes"),
        ] {
            let error = load(section, value).map(drop).unwrap_err();
            assert!(matches!(error, PromptError::Model { .. }), "{error}");
            assert!(error.to_string().contains(reason), "{error}");
        }
    }

    #[test]
    fn usual_normalizers_are_accepted() {
        let prepend = json!({"type": "Prepend", "prepend": "\u{2581}"});
        for steps in [
            json!([prepend, replace("String", " ", "\u{2581}")]),
            json!([{"type": "NFKC"}, replace("Regex", " {2,}", "\u{2581}")]),
        ] {
            let sequence = json!({"type": "Sequence", "normalizers": steps});
            load("/normalizer", sequence).unwrap();
        }
    }
}
