//! What is said to a server and what it answers, for each kind of server. Pure.
//!
//! [`write()`] makes the one HTTP call of a sequence, a [`Reader`] reads the events of its answer. What a server cannot be given is
//! named by [`unsupported`] and refused before anything is sent. Called by `engine` and `call`. Never: leaves out a wish silently.
//!
//! A continued answer is sent as a longer prompt with less budget. No server knows which part of a prompt was an answer, so what
//! looks back over the answer begins anew there: presence and frequency penalties (llama.cpp's count the prompt, too), and the
//! draws of a seed. A guide cannot go on in the middle: such an answer is not taken. Repetition penalties, greedy answers and answers without penalties go on exactly. `tokens_min` is lessened.

pub(crate) mod fields;
pub(crate) mod types;
mod kind;
mod structured_output;
mod llama_cpp;
mod openai;
mod sglang;
mod vllm;

use types::Call;
use types::Reader;
use types::Setting;
use std::sync::Arc;

use serde_json::json;
use starling_kv::hash::HashSeed;

pub use kind::Dialect;
use crate::tokenizer::Words;
use starling_engine::SequenceRequest;
use starling_protocol::sampling::Drawing;






/// Takes out what the model's makers ask for and this server has no field for: no client asked for it, and the server reads the
/// same `generation_config.json`.
pub(crate) fn leave_to_server(dialect: Dialect, request: &mut SequenceRequest, makers: Drawing) {
    if dialect != Dialect::OpenAi {
        return;
    }
    let sampling = &mut request.sampling;
    if makers.top_k == Some(sampling.top_k) {
        sampling.top_k = 0;
    }
    if makers.min_p == Some(sampling.min_p) {
        sampling.min_p = 0.0;
    }
    if makers.repetition_penalty == Some(sampling.repetition_penalty) {
        sampling.repetition_penalty = 1.0;
    }
}

/// The name of what a sequence asks for and this server cannot be given.
pub(crate) fn unsupported(dialect: Dialect, request: &SequenceRequest, seed: HashSeed) -> Option<&'static str> {
    let (sampling, stop) = (&request.sampling, &request.stop);
    let salted = request.hash_seed != seed;
    if request.guide.as_ref().is_some_and(|guide| structured_output::field(dialect, guide).is_none()) {
        return Some("guide");
    }
    let asks: &[(bool, &'static str)] = match dialect {
        Dialect::Vllm | Dialect::Sglang => &[],
        Dialect::LlamaCpp => &[(stop.tokens_min > 0, "min_tokens")],
        Dialect::OpenAi => &[
            (salted, "cache_salt"),
            (stop.tokens_min > 0, "min_tokens"),
            (stop.ignore_eos, "ignore_eos"),
            (!stop.token_ids.is_empty(), "stop_token_ids"),
            (!sampling.logit_bias.is_empty(), "logit_bias"),
            (sampling.top_k > 0, "top_k"),
            (sampling.min_p > 0.0, "min_p"),
            (sampling.repetition_penalty != 1.0, "repetition_penalty"),
            (request.logprobs.is_some(), "logprobs"),
        ],
    };
    asks.iter().find(|(asked, _)| *asked).map(|(_, name)| *name)
}

/// The call of a sequence.
///
/// # Errors
/// The prompt cannot be written as text, where it must be.
pub(crate) fn write(dialect: Dialect, request: &SequenceRequest, setting: &Setting<'_>) -> Result<Call, String> {
    let mut call = match dialect {
        Dialect::Vllm => vllm::write(request, setting),
        Dialect::Sglang => sglang::write(request, setting),
        Dialect::LlamaCpp => llama_cpp::write(request, setting),
        Dialect::OpenAi => openai::write(request, setting)?,
    };
    if let Some((field, value)) = request.guide.as_ref().and_then(|guide| structured_output::field(dialect, guide)) {
        let wishes = if dialect == Dialect::Sglang { &mut call.body["sampling_params"] } else { &mut call.body };
        wishes[field] = value;
    }
    Ok(call)
}

/// What reads the answer to it.
pub(crate) fn reader(dialect: Dialect, request: &SequenceRequest, words: &Arc<Words>) -> Box<dyn Reader> {
    match dialect {
        Dialect::Vllm => Box::new(vllm::Answer::default()),
        Dialect::Sglang => Box::new(sglang::Answer::new(request.logprobs)),
        Dialect::LlamaCpp => Box::new(llama_cpp::Answer::new(words.clone(), request.logprobs)),
        Dialect::OpenAi => Box::new(openai::Answer::new(words.clone())),
    }
}

/// Where a server says how it cuts text into tokens, and with which body; `None` for one that does not.
pub(crate) fn tokenize(dialect: Dialect, model: Option<&str>, text: &str) -> Option<Call> {
    let body = match dialect {
        Dialect::Vllm => json!({"model": model, "prompt": text, "add_special_tokens": false}),
        Dialect::Sglang => json!({"prompt": text, "add_special_tokens": false}),
        Dialect::LlamaCpp => json!({"content": text, "add_special": false}),
        Dialect::OpenAi => return None,
    };
    Some(Call { path: "/tokenize", body })
}












#[cfg(test)]
mod tests;
