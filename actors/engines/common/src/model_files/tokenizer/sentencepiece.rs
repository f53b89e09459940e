//! Converts a SentencePiece BPE or unigram model.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use prost::Message;
use serde_json::{Value, json};

use super::TokenizerError;
use super::builder::{self, Token, TokenKind, TokenizerDefinition};
use super::settings::TokenizerSettings;

/// Stands for a space in the vocabulary.
const METASPACE: &str = "\u{2581}";
const MODEL_TYPE_UNIGRAM: i32 = 1;
const MODEL_TYPE_BPE: i32 = 2;

/// The fields of a model file that affect encoding.
#[derive(Message)]
struct ModelProto {
    #[prost(message, repeated, tag = "1")]
    pieces: Vec<Piece>,
    #[prost(message, required, tag = "2")]
    trainer: TrainerSpec,
    #[prost(message, required, tag = "3")]
    normalizer: NormalizerSpec,
}

#[derive(Message)]
struct Piece {
    #[prost(string, tag = "1")]
    text: String,
    #[prost(float, tag = "2")]
    score: f32,
    #[prost(int32, tag = "3")]
    kind: i32,
}

#[derive(Message)]
struct TrainerSpec {
    #[prost(int32, optional, tag = "3", default = "1")]
    model_type: Option<i32>,
    #[prost(bool, tag = "24")]
    treat_whitespace_as_suffix: bool,
    #[prost(int32, optional, tag = "41", default = "1")]
    bos_id: Option<i32>,
    #[prost(int32, optional, tag = "42", default = "2")]
    eos_id: Option<i32>,
}

#[derive(Message)]
struct NormalizerSpec {
    #[prost(bytes = "vec", tag = "2")]
    precompiled_charsmap: Vec<u8>,
    #[prost(bool, optional, tag = "3", default = "true")]
    add_dummy_prefix: Option<bool>,
    #[prost(bool, optional, tag = "4", default = "true")]
    remove_extra_whitespaces: Option<bool>,
}

/// Where a space is inserted, so that the first word is encoded like the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PrefixSpace {
    Never,
    /// At the start of the prompt.
    First,
    /// At the start of the prompt and after every added token.
    Always,
}

pub(super) fn convert(
    bytes: &[u8],
    settings: &TokenizerSettings,
) -> Result<TokenizerDefinition, TokenizerError> {
    let model = ModelProto::decode(bytes)
        .ok()
        .filter(|model| !model.pieces.is_empty())
        .ok_or(TokenizerError::UnknownFormat)?;
    if model.trainer.treat_whitespace_as_suffix {
        return Err(TokenizerError::WhitespaceSuffix);
    }

    let to_token = |piece: &Piece| Token {
        score: piece.score.into(),
        ..Token::new(&piece.text, TokenKind::from_code(piece.kind))
    };
    let mut tokens = model.pieces.iter().map(to_token).collect();
    settings.add_tokens(&mut tokens)?;

    // `tokenizers` matches added tokens before it replaces spaces, and SentencePiece afterward.
    for token in tokens.iter_mut().take(model.pieces.len()) {
        if token.kind == TokenKind::UserDefined {
            token.text = token.text.replace(METASPACE, " ");
        }
    }

    let json = match model.trainer.model_type() {
        MODEL_TYPE_BPE => builder::bpe(&tokens, &builder::derive_merges(&tokens)),
        MODEL_TYPE_UNIGRAM => builder::unigram(&tokens),
        other => return Err(TokenizerError::ModelType(other)),
    };

    let prefix = model.normalizer.prefix_space(&settings.config);
    let text = |id: i32| Some(tokens.get(usize::try_from(id).ok()?)?.text.clone());
    Ok(TokenizerDefinition {
        json: with_metaspace(json, model.normalizer.steps(), prefix),
        bos_token: text(model.trainer.bos_id()),
        eos_token: text(model.trainer.eos_id()),
        add_bos: true,
    })
}

impl NormalizerSpec {
    /// Applies the overrides that `transformers` reads from `tokenizer_config.json`.
    fn prefix_space(&self, config: &Value) -> PrefixSpace {
        let class = config["tokenizer_class"].as_str().unwrap_or_default();
        let is_legacy = config["legacy"]
            .as_bool()
            .unwrap_or(!class.starts_with("Llama"));
        match config["add_prefix_space"]
            .as_bool()
            .unwrap_or(self.add_dummy_prefix())
        {
            false => PrefixSpace::Never,
            true if is_legacy => PrefixSpace::Always,
            true => PrefixSpace::First,
        }
    }

    fn steps(&self) -> Vec<Value> {
        let mut steps = Vec::new();
        if !self.precompiled_charsmap.is_empty() {
            let charsmap = BASE64_STANDARD.encode(&self.precompiled_charsmap);
            steps.push(json!({"type": "Precompiled", "precompiled_charsmap": charsmap}));
        }
        if self.remove_extra_whitespaces() {
            steps.push(json!({"type": "Replace", "pattern": {"Regex": " {2,}"}, "content": " "}));
            steps.push(json!({"type": "Replace", "pattern": {"Regex": r"\A | \z"}, "content": ""}));
        }
        steps
    }
}

/// Completes `tokenizer` with `normalizers` and SentencePiece's encoding of spaces.
pub(super) fn with_metaspace(
    mut tokenizer: Value,
    mut normalizers: Vec<Value>,
    prefix: PrefixSpace,
) -> Value {
    let replace = |from, to| json!({"type": "Replace", "pattern": {"String": from}, "content": to});
    let mut decoders = vec![
        replace(METASPACE, " "),
        json!({"type": "ByteFallback"}),
        json!({"type": "Fuse"}),
    ];

    normalizers.push(replace(" ", METASPACE));
    match prefix {
        PrefixSpace::Never => {}
        PrefixSpace::First => {
            tokenizer["pre_tokenizer"] = json!({
                "type": "Metaspace", "replacement": METASPACE, "prepend_scheme": "first",
                "split": false,
            });
        }
        PrefixSpace::Always => normalizers.push(json!({"type": "Prepend", "prepend": METASPACE})),
    }
    if prefix != PrefixSpace::Never {
        decoders.push(json!({"type": "Strip", "content": " ", "start": 1, "stop": 0}));
    }

    tokenizer["normalizer"] = json!({"type": "Sequence", "normalizers": normalizers});
    tokenizer["decoder"] = json!({"type": "Sequence", "decoders": decoders});
    tokenizer
}
