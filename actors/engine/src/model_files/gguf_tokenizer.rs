//! Converts a GGUF tokenizer to a Hugging Face `tokenizer.json`.
//!
//! Unknown tokenizer models and pre-tokenizers are rejected, because an approximation would
//! silently degrade output.

use itertools::Itertools;
use serde_json::{Value, json};
use starling_ids::TokenId;
use starling_protocol::tokenizer::TokenizerBundle;

use super::gguf::Gguf;

/// GGUF token type codes.
const CONTROL: f64 = 3.0;
const USER_DEFINED: f64 = 4.0;

/// Pre-tokenizer pattern from Llama 3's `tokenizer.json`.
const LLAMA3_SPLIT: &str = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";

/// Control tokens that end a turn in common chat formats, in addition to the declared EOS token.
const EOS_TOKENS: [&str; 5] = [
    "<|endoftext|>",
    "<|im_end|>",
    "<|eot_id|>",
    "<|end_of_text|>",
    "</s>",
];

/// A tokenizer extracted from GGUF metadata.
pub struct GgufTokenizer {
    /// Tokenizer and chat template.
    pub bundle: TokenizerBundle,
    /// End-of-sequence tokens.
    pub eos_ids: Vec<TokenId>,
    /// Number of token ids.
    pub vocab_size: usize,
}

fn byte_level(use_regex: bool) -> Value {
    json!({"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": use_regex})
}

/// Returns the pre-tokenizer definition and the BPE `ignore_merges` flag.
fn pre_tokenizer(name: &str) -> Result<(Value, bool), String> {
    let sequence = |steps: [Value; 2]| json!({"type": "Sequence", "pretokenizers": steps});
    match name {
        "smollm" => {
            let digits = json!({"type": "Digits", "individual_digits": true});
            Ok((sequence([digits, byte_level(true)]), false))
        }
        "gpt2" | "gpt-2" | "default" => Ok((byte_level(true), false)),
        "llama-bpe" | "llama3" | "llama-v3" => {
            let split = json!({
                "type": "Split", "pattern": {"Regex": LLAMA3_SPLIT}, "behavior": "Isolated", "invert": false
            });
            Ok((sequence([split, byte_level(false)]), true))
        }
        other => Err(format!(
            "pre-tokenizer {other:?} is not supported; supported: smollm, gpt2, llama-bpe. \
             Use the model's Hugging Face directory, which includes tokenizer.json"
        )),
    }
}

impl GgufTokenizer {
    /// Builds the bundle from a file's metadata.
    pub fn build(gguf: &Gguf) -> Result<Self, String> {
        let model = gguf.text("tokenizer.ggml.model").unwrap_or("(none)");
        if model != "gpt2" {
            return Err(format!(
                "tokenizer model {model:?} is not supported in a GGUF file; expected \"gpt2\" (byte-level BPE)"
            ));
        }
        let required_texts = |key| gguf.texts(key).ok_or_else(|| format!("{key} is missing"));
        let tokens = required_texts("tokenizer.ggml.tokens")?;
        let merges = required_texts("tokenizer.ggml.merges")?;
        let types = gguf
            .numbers("tokenizer.ggml.token_type")
            .unwrap_or_default();
        let (pre_tokenizer_json, ignore_merges) =
            pre_tokenizer(gguf.text("tokenizer.ggml.pre").unwrap_or("default"))?;
        let special = |id: usize| types.get(id).copied() == Some(CONTROL);
        let added: Vec<Value> = (0..tokens.len())
            .filter(|&id| special(id) || types.get(id).copied() == Some(USER_DEFINED))
            .map(|id| {
                json!({
                    "id": id, "content": tokens[id], "single_word": false, "lstrip": false, "rstrip": false,
                    "normalized": false, "special": special(id)
                })
            })
            .collect();
        let vocab: serde_json::Map<String, Value> = tokens
            .iter()
            .enumerate()
            .map(|(id, token)| (token.clone(), id.into()))
            .collect();
        let merges: Vec<_> = merges.iter().map(|text| parse_merge(text)).try_collect()?;
        let tokenizer = json!({
            "version": "1.0", "truncation": null, "padding": null, "added_tokens": added, "normalizer": null,
            "pre_tokenizer": pre_tokenizer_json, "post_processor": byte_level(false), "decoder": byte_level(false),
            "model": {
                "type": "BPE", "dropout": null, "unk_token": null, "continuing_subword_prefix": null,
                "end_of_word_suffix": null, "fuse_unk": false, "byte_fallback": false,
                "ignore_merges": ignore_merges, "vocab": vocab, "merges": merges
            }
        });
        let id = |key: &str| {
            gguf.unsigned(key)
                .and_then(|id| usize::try_from(id).ok())
                .filter(|&id| id < tokens.len())
        };
        let bos = id("tokenizer.ggml.bos_token_id");
        let eos = id("tokenizer.ggml.eos_token_id");
        let eot = id("tokenizer.ggml.eot_token_id");
        let common_eos = EOS_TOKENS
            .iter()
            .filter_map(|text| (0..tokens.len()).find(|&id| special(id) && tokens[id] == *text));
        let eos_ids = eos.into_iter().chain(eot).chain(common_eos).unique();
        let bundle = TokenizerBundle {
            tokenizer_json: tokenizer.to_string(),
            chat_template: gguf.text("tokenizer.chat_template").map(str::to_owned),
            bos_token: bos.map(|id| tokens[id].clone()),
            eos_token: eos.map(|id| tokens[id].clone()),
            // Llama 3 files omit this key but require a BOS token. `ignore_merges` is true only for
            // Llama 3.
            add_bos: gguf
                .bool("tokenizer.ggml.add_bos_token")
                .unwrap_or(ignore_merges),
            sampling_defaults: Default::default(),
        };
        Ok(Self {
            bundle,
            eos_ids: eos_ids.map(|id| id as TokenId).collect(),
            vocab_size: tokens.len(),
        })
    }
}

/// A merge is two tokens with a space between; byte-level tokens hold no space themselves.
fn parse_merge(merge: &str) -> Result<Value, String> {
    let (left, right) = merge
        .split_once(' ')
        .ok_or_else(|| format!("merge {merge:?} is not two tokens"))?;
    Ok(json!([left, right]))
}
