//! Tests for reading model directories and GGUF metadata.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::gguf::Value as GgufValue;
use super::*;

/// Writes strings verbatim and other values as JSON.
fn directory(files: Value) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    for (name, contents) in files.as_object().unwrap() {
        let path = dir.path().join(name);
        let text = contents
            .as_str()
            .map_or_else(|| contents.to_string(), str::to_owned);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }
    dir
}

fn read(files: Value) -> Result<ModelMetadata, LoadError> {
    let overrides = ModelOverrides {
        max_model_len: Some(64),
        ..Default::default()
    };
    read_metadata(directory(files).path(), &overrides)
}

fn encode(bundle: &TokenizerBundle, text: &str) -> Vec<TokenId> {
    let tokenizer = tokenizers::from_str(&bundle.tokenizer_json).unwrap();
    let options = tokenizers::EncodeOptions::no_specials();
    tokenizer.encode(text, &options).wait().unwrap()[0]
        .ids()
        .to_vec()
}

fn rank_file(tokens: &[&str]) -> String {
    let line = |(rank, token)| format!("{} {rank}\n", BASE64_STANDARD.encode(token));
    tokens.iter().enumerate().map(line).collect()
}

#[test]
fn repo_is_derived_from_snapshot_path() {
    let snapshot = Path::new("cache/models--org--name/snapshots/0123");
    assert_eq!(repo_from_snapshot(snapshot).as_deref(), Some("org/name"));
    assert_eq!(repo_from_snapshot(Path::new("cache")), None);
}

#[test]
fn config_may_be_nested_and_contain_infinity() {
    let config = r#"{"limit": [0, Infinity], "llm_config": {"seq_length": 9, "eos_token_id": 1}}"#;
    let dir = directory(json!({
        "config.json": config, "tokenizer.json": {"model": {"vocab": {"a": 0, "b": 1}}},
    }));
    let metadata = read_metadata(dir.path(), &ModelOverrides::default()).unwrap();
    assert_eq!(metadata.context_length, 9);
    assert_eq!(metadata.vocab_size, 2);
    assert_eq!(metadata.eos_ids, [1]);
}

#[test]
fn unknown_context_length_names_the_flag() {
    let dir = directory(json!({"tokenizer.json": {}}));
    let error = read_metadata(dir.path(), &ModelOverrides::default())
        .err()
        .unwrap();
    assert!(error.to_string().contains("--max-model-len"), "{error}");
}

#[test]
fn unsupported_tokenizers_name_the_cause() {
    for (files, cause) in [
        (json!({}), "found none of"),
        (json!({"tokenizer.json": {"version": "2.0"}}), "version 2.0"),
        (
            json!({"tiktoken.model": rank_file(&["a"])}),
            "split pattern",
        ),
        (json!({"tokenizer.model": "garbage"}), "SentencePiece"),
    ] {
        let error = read(files).err().unwrap();
        assert!(matches!(error, LoadError::Tokenizer { .. }), "{error}");
        assert!(error.to_string().contains(cause), "{error}");
    }
}

#[test]
fn chat_templates_are_read_from_every_location() {
    let named =
        json!([{"name": "tool_use", "template": "T"}, {"name": "default", "template": "D"}]);
    for mut files in [
        json!({"tokenizer_config.json": {"chat_template": named}}),
        json!({"chat_template.jinja": "D", "additional_chat_templates/tool_use.jinja": "T"}),
        json!({
            "chat_template.json": {"chat_template": "D"},
            "tokenizer_config.json": {"chat_template": "T"},
        }),
    ] {
        files["tokenizer.json"] = json!({});
        let bundle = read(files).unwrap().bundle;
        assert_eq!(bundle.chat_template.as_deref(), Some("D"));
        assert_eq!(bundle.tool_chat_template.as_deref(), Some("T"));
    }
}

#[test]
fn special_tokens_are_merged_from_both_files() {
    let files = json!({
        "tokenizer.json": {},
        "tokenizer_config.json": {"bos_token": null, "extra_special_tokens": {"boi_token": "I"}},
        "special_tokens_map.json": {"bos_token": {"content": "B"}, "pad_token": "P"},
    });
    let bundle = read(files).unwrap().bundle;
    assert_eq!(bundle.bos_token.as_deref(), Some("B"));
    assert_eq!(
        json!(bundle.special_tokens),
        json!({"boi_token": "I", "pad_token": "P"})
    );
}

#[test]
fn custom_tokenizer_keeps_the_settings_and_template_of_the_model() {
    let model = directory(json!({
        "config.json": {"model_type": "kimi_k2", "max_position_embeddings": 9},
        "tokenizer_config.json": {"added_tokens_decoder": {"7": {"content": "[EOS]"}}},
        "chat_template.jinja": "D",
    }));
    let custom = directory(json!({"ranks": rank_file(&["a", "b", "c", "bc", "ab"])}));
    let overrides = ModelOverrides {
        tokenizer: Some(custom.path().join("ranks")),
        ..Default::default()
    };
    let metadata = read_metadata(model.path(), &overrides).unwrap();
    assert_eq!(encode(&metadata.bundle, "abcab[EOS]"), [0, 3, 4, 7]);
    assert_eq!(metadata.eos_ids, [7]);
    assert_eq!(metadata.bundle.chat_template.as_deref(), Some("D"));
}

#[test]
fn special_tokens_of_a_custom_tokenizer_override_those_of_the_model() {
    let model = directory(json!({
        "config.json": {"max_position_embeddings": 9},
        "special_tokens_map.json": {"bos_token": "old"},
    }));
    let custom = directory(json!({
        "tokenizer.json": {},
        "tokenizer_config.json": {"bos_token": "new"},
    }));
    let overrides = ModelOverrides {
        tokenizer: Some(custom.path().to_owned()),
        ..Default::default()
    };
    let metadata = read_metadata(model.path(), &overrides).unwrap();
    assert_eq!(metadata.bundle.bos_token.as_deref(), Some("new"));
}

fn convert_gguf(
    model: &str,
    pre_tokenizer: &str,
) -> Result<LoadedTokenizer, tokenizer::TokenizerError> {
    let tokens = ["\u{2581}", "a", "b", "\u{2581}a", "ab"];
    let metadata = [
        ("model", GgufValue::Text(model.into())),
        ("pre", GgufValue::Text(pre_tokenizer.into())),
        ("tokens", GgufValue::Texts(tokens.map(String::from).into())),
        (
            "scores",
            GgufValue::Numbers(vec![0.0, 0.0, 0.0, -2.0, -1.0]),
        ),
        ("merges", GgufValue::Texts(vec!["a b".into()])),
    ];
    tokenizer::gguf::convert(&Gguf {
        metadata: metadata
            .map(|(key, value)| (format!("tokenizer.ggml.{key}"), value))
            .into(),
    })
}

#[test]
fn gguf_sentencepiece_merges_by_score_and_gemma4_by_list() {
    let ids = |model| encode(&convert_gguf(model, "default").unwrap().bundle, "ab a");
    assert_eq!(ids("llama"), [0, 4, 3]);
    assert_eq!(ids("gemma4"), [4, 0, 1]);
}

#[test]
fn gguf_split_patterns_compile_and_unknown_ones_are_rejected() {
    let names = "qwen2 qwen35 gpt-4o tekken kimi-k2 deepseek-v3 deepseek-llm deepseek-coder falcon";
    for name in names.split(' ') {
        assert_eq!(
            encode(&convert_gguf("gpt2", name).unwrap().bundle, "aba"),
            [4, 1],
            "{name}"
        );
    }
    assert!(convert_gguf("gpt2", "new").is_err());
}
