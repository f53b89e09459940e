//! A model in which the ID of each of the first 256 tokens is its byte.

use serde_json::Value;
use starling_engine::simulated::byte_level_metadata;
use starling_gateway::chat::parse::detokenize::token_table::byte_to_char;
use starling_ids::{ModelId, TokenId};
use starling_kv::hash::HashSeed;
use starling_protocol::model::ModelCard;
use starling_protocol::tokenizer::TokenizerBundle;

/// The last of the two special tokens that follow the bytes.
pub const EOS: TokenId = 257;

/// Returns the card of the model, whose name is `m`.
pub fn card() -> ModelCard {
    ModelCard {
        id: ModelId::new("m").expect("name should be valid"),
        architecture: String::new(),
        checkpoint: String::new(),
        context_length: 4096,
        vocab_size: EOS + 1,
        block_size: 16,
        bundle_digest: String::new(),
        eos_ids: vec![EOS],
        hash_seed: HashSeed(0),
        processing: Default::default(),
        weights: Default::default(),
        retokenizes_media_prompts: false,
    }
}

/// Returns the tokenizer, with `extra_tokens` numbered after [`EOS`].
pub fn bundle(extra_tokens: &[Vec<u8>]) -> TokenizerBundle {
    let bundle = byte_level_metadata().bundle;
    let mut tokenizer: Value = bundle.tokenizer_json.parse().expect("tokenizer is JSON");

    let vocabulary = &mut tokenizer["model"]["vocab"];
    for byte in 0..=u8::MAX {
        vocabulary[byte_to_char(byte).to_string()] = byte.into();
    }
    for (id, token) in (EOS + 1..).zip(extra_tokens) {
        let text: String = token.iter().copied().map(byte_to_char).collect();
        vocabulary[text] = id.into();
    }

    TokenizerBundle {
        tokenizer_json: tokenizer.to_string(),
        ..bundle
    }
}
