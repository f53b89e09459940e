//! Converts the tokenizer in a GGUF file's metadata, so that it encodes as llama.cpp does.

use serde_json::Value;
use starling_ids::TokenId;
use starling_protocol::tokenizer::TokenizerBundle;

use super::builder::{self, Merge, Token, TokenKind};
use super::sentencepiece::{PrefixSpace, with_metaspace};
use super::{LoadedTokenizer, TokenizerError, split_patterns as patterns};
use crate::model_files::gguf::Gguf;

/// Control tokens that end a turn in common chat formats, in addition to the declared ones.
const EOS_TOKENS: [&str; 13] = [
    "<|endoftext|>",
    "<|im_end|>",
    "<|eot_id|>",
    "<|eom_id|>",
    "<|eot|>",
    "<|end_of_text|>",
    "</s>",
    "<eos>",
    "<end_of_turn>",
    "<turn|>",
    "<|tool_response>",
    "<|return|>",
    "<|call|>",
];

/// Builds the tokenizer from a file's metadata.
pub(crate) fn convert(gguf: &Gguf) -> Result<LoadedTokenizer, TokenizerError> {
    let tokens = read_tokens(gguf)?;
    let model = gguf.text("tokenizer.ggml.model").unwrap_or("(none)");
    let pre_tokenizer = gguf.text("tokenizer.ggml.pre").unwrap_or("default");
    let prefix = match gguf
        .bool("tokenizer.ggml.add_space_prefix")
        .unwrap_or(model == "llama")
    {
        true => PrefixSpace::Always,
        false => PrefixSpace::Never,
    };

    let metaspace_bpe =
        |merges: &[Merge<'_>]| with_metaspace(builder::bpe(&tokens, merges), Vec::new(), prefix);
    let json = match model {
        "gpt2" => byte_level_bpe(&tokens, &read_merges(gguf)?, pre_tokenizer)?,
        "llama" => metaspace_bpe(&builder::derive_merges(&tokens)),
        "gemma4" => metaspace_bpe(&read_merges(gguf)?),
        _ => {
            return Err(TokenizerError::GgufKind(
                "tokenizer model",
                model.to_owned(),
            ));
        }
    };

    let add_bos = gguf.bool("tokenizer.ggml.add_bos_token");
    let mut bundle = TokenizerBundle {
        tokenizer_json: json.to_string(),
        add_bos: add_bos.unwrap_or(model != "gpt2" || implies_bos(pre_tokenizer)),
        ..Default::default()
    };
    complete_bundle(gguf, &mut bundle);
    bundle.add_bos &= bundle.bos_token.is_some();

    let control_id = |text: &str| {
        let is_match = |token: &Token| token.kind == TokenKind::Control && token.text == text;
        Some(tokens.iter().position(is_match)? as TokenId)
    };
    let mut eos_ids: Vec<_> = declared_eos_ids(gguf).collect();
    eos_ids.extend(EOS_TOKENS.into_iter().filter_map(control_id));
    // `<|end|>` ends Phi's turns, but in gpt-oss and Solar only one message of a turn.
    if control_id("<|call|>").or(control_id("<|calls|>")).is_none() {
        eos_ids.extend(control_id("<|end|>"));
    }

    Ok(LoadedTokenizer {
        bundle,
        eos_ids,
        vocab_size: tokens.len() as u32,
    })
}

/// Fills in the chat templates and special tokens that `bundle` lacks.
pub(crate) fn complete_bundle(gguf: &Gguf, bundle: &mut TokenizerBundle) {
    if bundle.chat_template.is_none() {
        let template = |key| gguf.text(key).map(str::to_owned);
        bundle.chat_template = template("tokenizer.chat_template");
        bundle.tool_chat_template = template("tokenizer.chat_template.tool_use");
    }
    let text = |role| declared_token(gguf, role).map(|(_, text)| text.to_owned());
    bundle.bos_token = bundle.bos_token.take().or_else(|| text("bos"));
    bundle.eos_token = bundle.eos_token.take().or_else(|| text("eos"));
    for (variable, role) in [("unk_token", "unknown"), ("pad_token", "padding")] {
        if let Some(text) = text(role) {
            bundle
                .special_tokens
                .entry(variable.to_owned())
                .or_insert(text);
        }
    }
}

/// Returns the tokens that end a sequence, a turn and a message.
pub(crate) fn declared_eos_ids(gguf: &Gguf) -> impl Iterator<Item = TokenId> {
    ["eos", "eot", "eom"]
        .into_iter()
        .filter_map(|role| Some(declared_token(gguf, role)?.0))
}

fn declared_token<'a>(gguf: &'a Gguf, role: &str) -> Option<(TokenId, &'a str)> {
    let id = gguf.unsigned(&format!("tokenizer.ggml.{role}_token_id"))?;
    let id = TokenId::try_from(id).ok()?;
    Some((id, gguf.texts("tokenizer.ggml.tokens")?.get(id as usize)?))
}

fn read_tokens(gguf: &Gguf) -> Result<Vec<Token>, TokenizerError> {
    let texts = gguf
        .texts("tokenizer.ggml.tokens")
        .ok_or(TokenizerError::Missing("tokenizer.ggml.tokens"))?;
    let kinds = gguf
        .numbers("tokenizer.ggml.token_type")
        .unwrap_or_default();
    let scores = gguf.numbers("tokenizer.ggml.scores").unwrap_or_default();
    // GGUF cannot express that Phi-3's role tokens absorb the whitespace after them.
    let is_phi3 =
        gguf.architecture() == "phi3" && gguf.text("tokenizer.ggml.model") == Some("llama");
    let tokens = texts.iter().enumerate().map(|(id, text)| {
        let kind = kinds
            .get(id)
            .map_or(TokenKind::Normal, |&code| TokenKind::from_code(code as i32));
        Token {
            score: scores.get(id).copied().unwrap_or_default(),
            rstrip: is_phi3 && !matches!(&**text, "<unk>" | "<s>" | "<|endoftext|>"),
            ..Token::new(text, kind)
        }
    });
    Ok(tokens.collect())
}

/// A merge is two tokens with a space between; the tokens hold no space themselves.
fn read_merges(gguf: &Gguf) -> Result<Vec<Merge<'_>>, TokenizerError> {
    let merges = gguf
        .texts("tokenizer.ggml.merges")
        .ok_or(TokenizerError::Missing("tokenizer.ggml.merges"))?;
    merges
        .iter()
        .map(|merge| {
            merge
                .split_once(' ')
                .ok_or_else(|| TokenizerError::Merge(merge.clone()))
        })
        .collect()
}

fn byte_level_bpe(
    tokens: &[Token],
    merges: &[Merge<'_>],
    pre_tokenizer: &str,
) -> Result<Value, TokenizerError> {
    let (splits, ignore_merges): (&[&str], bool) = match pre_tokenizer {
        "default" | "gpt2" | "gpt-2" | "phi-2" | "mpt" | "olmo" | "exaone4" => {
            (&[patterns::GPT2], false)
        }
        "smollm" | "starcoder" | "refact" | "command-r" | "exaone" => {
            (&[patterns::DIGIT, patterns::GPT2], false)
        }
        "llama-bpe" | "llama3" | "llama-v3" | "falcon3" | "lfm2" | "glm4" | "glm5" => {
            (&[patterns::LLAMA3], true)
        }
        "dbrx" | "smaug-bpe" | "chatglm-bpe" => (&[patterns::LLAMA3], false),
        "qwen2" | "deepseek-r1-qwen" | "stablelm2" | "hunyuan" => (&[patterns::QWEN2], false),
        "qwen35" => (&[patterns::QWEN35], false),
        "gpt-4o" | "llama4" | "minimax-m2" => (&[patterns::O200K], false),
        "tekken" | "pixtral" => (&[patterns::TEKKEN], true),
        "kimi-k2" => (&[patterns::KIMI], false),
        "deepseek-v3" | "hunyuan-dense" => (&patterns::DEEPSEEK_V3, false),
        "deepseek-coder" => (&patterns::DEEPSEEK_CODER, false),
        "deepseek-llm" => (&patterns::DEEPSEEK_LLM, false),
        "falcon" => (&patterns::FALCON, false),
        other => return Err(TokenizerError::GgufKind("pre-tokenizer", other.to_owned())),
    };

    Ok(builder::byte_level_bpe(
        tokens,
        merges,
        splits,
        ignore_merges,
    ))
}

/// Whether a model needs a BOS token even if its file omits `add_bos_token`.
fn implies_bos(pre_tokenizer: &str) -> bool {
    matches!(
        pre_tokenizer,
        "llama-bpe" | "llama3" | "llama-v3" | "falcon3" | "lfm2" | "tekken" | "pixtral"
    )
}
