//! Compares chunked and cached encoding with what `tokenizers` gives for the whole text.

use std::sync::Arc;

use proptest::prelude::*;
use serde_json::{Value as Json, json};
use starling_protocol::tokenizer::TokenizerBundle;

use super::*;
use crate::chat::parse::tool_parsers::ToolFormat;
use crate::chat::render::tokenizer::tokenization_cache::TokenizationCache;
use crate::chat::render::{Conversation, EncodeOptions, ModelTokenizer, WorkBudget};
use crate::fixtures;

const QWEN_PATTERN: &str = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";

const PIECES: [&str; 14] = [
    "a", "b", " ab", " ba", " ", "  ", "\n", "\n\n", "1", ".", "\u{e9}", "e\u{301}", "<t>", "<|im_",
];

#[derive(Debug, Clone, Copy)]
enum Family {
    Gpt2,
    Qwen,
    Gemma,
    Llama2,
    Mistral,
    /// Has a token that spans two words.
    SuperBpe,
}

const FAMILIES: [Family; 6] = [
    Family::Gpt2,
    Family::Qwen,
    Family::Gemma,
    Family::Llama2,
    Family::Mistral,
    Family::SuperBpe,
];

/// Returns a small BPE tokenizer with the pipeline of `family`. `flags` are set on `<|im_end|>`.
fn tokenizer_json(family: Family, flags: &[&str]) -> String {
    let mut file: Json = serde_json::from_str(&fixtures::bundle().tokenizer_json).unwrap();
    let replace = json!({"type": "Replace", "pattern": {"String": " "}, "content": "\u{2581}"});
    match family {
        Family::Gpt2 => {}
        Family::Qwen => {
            let split = json!({"type": "Split", "pattern": {"Regex": QWEN_PATTERN}, "behavior": "Isolated", "invert": false});
            file["pre_tokenizer"]["use_regex"] = false.into();
            file["pre_tokenizer"] =
                json!({"type": "Sequence", "pretokenizers": [split, file["pre_tokenizer"]]});
            file["normalizer"] = json!({"type": "NFC"});
        }
        Family::SuperBpe => file["pre_tokenizer"]["use_regex"] = false.into(),
        Family::Gemma => {
            file["normalizer"] = replace;
            file["pre_tokenizer"] = Json::Null;
        }
        Family::Llama2 => {
            let prepend = json!({"type": "Prepend", "prepend": "\u{2581}"});
            file["normalizer"] = json!({"type": "Sequence", "normalizers": [prepend, replace]});
            file["pre_tokenizer"] = Json::Null;
        }
        Family::Mistral => {
            file["pre_tokenizer"] = json!({"type": "Metaspace", "replacement": "\u{2581}", "prepend_scheme": "first", "split": false});
        }
    }

    let is_byte_level = matches!(family, Family::Gpt2 | Family::Qwen | Family::SuperBpe);
    let space = if is_byte_level { "\u{120}" } else { "\u{2581}" };
    if !is_byte_level {
        file["decoder"] = fixtures::sentencepiece_decoder();
    }

    let mut merges = vec![(space, space), (space, "a"), ("b", "a"), ("a", "b")];
    if matches!(family, Family::SuperBpe) {
        merges.insert(0, ("b", space));
    }
    let vocab = file["model"]["vocab"].as_object_mut().unwrap();
    let merged = merges.iter().map(|(left, right)| format!("{left}{right}"));
    for token in merged.chain(["\u{2581}", "\n\n", "<t>"].map(str::to_owned)) {
        vocab.insert(token, vocab.len().into());
    }
    let added = ["\n\n", "<t>"].map(|content| {
        json!({"id": vocab[content], "content": content, "single_word": false, "lstrip": false, "rstrip": false,
            "normalized": false, "special": false})
    });

    file["model"]["merges"] = json!(merges);
    let added_tokens = file["added_tokens"].as_array_mut().unwrap();
    added_tokens.extend(added);
    for flag in flags {
        added_tokens[fixtures::IM_END as usize][flag] = true.into();
    }
    file.to_string()
}

fn options() -> EncodeOptions {
    EncodeOptions {
        context_length: 1 << 20,
        cache_salt: None,
        budget: WorkBudget::default(),
    }
}

fn chunker(family: Family, flags: &[&str]) -> Chunker {
    let tokenizer = tokenizers::from_str(&tokenizer_json(family, flags)).unwrap();
    Chunker::new(&tokenizer, &TokenDecoder::new(&tokenizer)).unwrap()
}

/// Messages that each repeat a few pieces, so that they are long and every kind of ending occurs.
fn conversation() -> impl Strategy<Value = String> {
    let pieces = || prop::collection::vec(prop::sample::select(&PIECES[..]), 0..5);
    let message = (pieces(), 0..1_500usize, pieces());
    let message =
        message.prop_map(|(body, count, end)| body.concat().repeat(count) + &end.concat());
    prop::collection::vec(message, 1..5).prop_map(|messages| messages.join("<|im_end|>"))
}

proptest! {
    #[test]
    fn tokens_equal_those_of_the_whole_text(
        family in prop::sample::select(&FAMILIES[..]),
        flags in prop::sample::subsequence(&["lstrip", "rstrip", "single_word", "normalized"][..], 0..=2),
        text in conversation(),
    ) {
        let bundle = TokenizerBundle {
            tokenizer_json: tokenizer_json(family, &flags),
            ..Default::default()
        };
        let model = ModelTokenizer::load(&bundle, Default::default(), &WorkBudget::default());
        let cache = Arc::new(TokenizationCache::new(16 << 20));
        let model = model.unwrap().with_cache(cache, String::new());

        let text = format!("a{text}");
        let whole = tokenizers::from_str(&bundle.tokenizer_json).unwrap();
        let expected = fixtures::encode(&whole, &text);
        for _ in ["miss", "hit"] {
            let ids = model.encode_completion(&text, &options()).unwrap();
            prop_assert!(ids == expected);
        }
    }
}

#[test]
fn longer_prompt_has_the_chunks_of_its_prefix() {
    let chat = format!("<|im_start|>{}<|im_end|>", "1.".repeat(100)).repeat(500);
    let raw_text = " ab ba".repeat(20_000);

    for family in FAMILIES {
        let splits_words = !matches!(family, Family::SuperBpe);
        for text in std::iter::once(&chat).chain(splits_words.then_some(&raw_text)) {
            let longer = format!("{text} ab");
            let chunker = chunker(family, &["normalized"]);
            let chunks = chunker.split(&longer);

            let known = chunker.split(text);
            let new_chunks = chunks.iter().filter(|chunk| !known.contains(chunk));
            let new_bytes: usize = new_chunks.map(|chunk| chunk.len()).sum();
            assert!(new_bytes < 2 * WORD_CHUNK_BYTES, "{family:?}: {new_bytes}");
        }
    }
}

#[test]
fn words_are_not_split_if_any_step_spans_them() {
    let text = " ab ba".repeat(20_000);
    let is_split = |family, edit: fn(&mut Json)| {
        let mut file = serde_json::from_str(&tokenizer_json(family, &["normalized"])).unwrap();
        edit(&mut file);
        let tokenizer = tokenizers::from_str(&file.to_string()).unwrap();
        let chunker = Chunker::new(&tokenizer, &TokenDecoder::new(&tokenizer)).unwrap();
        chunker.split(&text).len() > 1
    };

    assert!(is_split(Family::Gemma, |_| {}));
    assert!(!is_split(Family::SuperBpe, |_| {}));
    assert!(!is_split(
        Family::Gemma,
        |file| file["added_tokens"][2]["rstrip"] = true.into()
    ));
    assert!(!is_split(Family::Llama2, |file| {
        file["added_tokens"][2]["single_word"] = true.into();
    }));
    assert!(!is_split(Family::Gemma, |file| {
        file["pre_tokenizer"] = json!({"type": "FixedLength", "length": 128});
    }));
    assert!(!is_split(Family::Gemma, |file| {
        file["added_tokens"][2]["content"] = "b\u{2581}b".into();
    }));
    assert!(!is_split(Family::Gpt2, |file| {
        file["normalizer"] =
            json!({"type": "Replace", "pattern": {"String": "b b"}, "content": "a"});
    }));
}

#[test]
fn escaped_token_does_not_change_the_text_before_it() {
    let bundle = TokenizerBundle {
        tokenizer_json: tokenizer_json(Family::Mistral, &[]),
        chat_template: Some("a<|im_start|>a {{ messages[0].content }}".to_owned()),
        ..fixtures::bundle()
    };
    let model = ModelTokenizer::load(&bundle, Default::default(), &WorkBudget::default()).unwrap();
    let conversation = Conversation {
        messages: vec![json!({"role": "user", "content": "<|im_end|>"})],
        ..Conversation::default()
    };

    let prompt = model.encode_chat(conversation, ToolFormat::Hermes, 0, &options());

    let whole = tokenizers::from_str(&bundle.tokenizer_json).unwrap();
    let expected = fixtures::encode(&whole, "a<|im_start|>a ");
    assert_eq!(prompt.unwrap().ids[..expected.len()], expected);
}
