//! The requests that Starling itself sends to test an engine. They are greedy, and have no client data.

use std::sync::Arc;

use bytes::Bytes;
use starling_ids::TokenId;
use twox_hash::XxHash3_64;

use crate::codec::Codec;
use crate::generate::GenerateSpec;
use crate::model::{ModelCard, ModelVersion};
use crate::multipart::FormWriter;
use crate::pass_through::{EngineApi, PassThroughRequest, ProcessingMode};

/// Enough output to exercise both prefill and decode.
const SHORT_OUTPUT_TOKENS: u32 = 4;
/// Enough output to show a worker that stalls or stops early while its peer does not.
const COMPARED_OUTPUT_TOKENS: u32 = 16;
const FIXED_PROMPT_TOKENS: u32 = 8;
/// About the length of each of [`API_PROBES`].
const ESTIMATED_PROMPT_TOKENS: u32 = 16;

/// The APIs that a model without a tokenizer may serve, with the fields of a minimal request.
const API_PROBES: [(EngineApi, &str); 5] = [
    (
        EngineApi::Chat,
        r#""messages":[{"role":"user","content":"Repeat: Starling probe"}]"#,
    ),
    (EngineApi::Completions, r#""prompt":"Starling probe""#),
    (EngineApi::Embeddings, r#""input":"Starling probe""#),
    (
        EngineApi::Rerank,
        r#""query":"Starling probe","documents":["a"]"#,
    ),
    (EngineApi::Classify, r#""input":"Starling probe""#),
];

/// What a probe request is meant to find out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProbeKind {
    /// Whether a worker does as well as a peer that gets the same request.
    Comparison {
        /// Random, which makes the pairs independent.
        seed: [u8; 4],
    },
    /// Whether a stalled server completes a request again.
    Recovery {
        /// Tokenized text, because some servers take no token IDs.
        prompt: Vec<TokenId>,
    },
    /// What logprobs some weights give to a fixed prompt.
    Weights {
        /// Selects the prompt. No two share a token.
        index: u32,
    },
    /// How long the engine takes for a prompt that it has not cached.
    Speed {
        /// The length of the prompt.
        num_tokens: u32,
        /// Random, which makes the prompt new.
        seed: u64,
    },
}

impl ProbeKind {
    /// Returns the request as token IDs, for the base model of `card`.
    pub fn build(&self, card: &ModelCard) -> GenerateSpec {
        let mut spec = GenerateSpec::new(card.id.clone(), self.build_prompt(card.vocab_size));
        spec.version = Some(ModelVersion::from_card(card));
        // A greedy request needs no seed, so the engine is sent none.
        spec.sampling.is_seed_generated = true;
        spec.stop.max_tokens = self.max_tokens();
        spec.stop.ignore_eos = matches!(self, Self::Weights { .. } | Self::Speed { .. });
        spec.logprobs = matches!(self, Self::Weights { .. }).then_some(1);
        spec
    }

    /// Like [`Self::build`], but also for a model whose engine does all the tokenizing. Nothing tells
    /// which APIs such a model serves, so there is a request for each, and some of them will fail.
    pub fn build_for_each_api(&self, card: &ModelCard) -> Vec<GenerateSpec> {
        let spec = self.build(card);
        if card.processing.has_tokenizer() {
            return vec![spec];
        }

        let pass_through = |request| GenerateSpec {
            prompt: Vec::new(),
            codec: Codec::PassThrough(Arc::new(request)),
            ..spec.clone()
        };
        let requests = build_pass_through(card.processing, self.max_tokens());
        requests.map(pass_through).collect()
    }

    fn max_tokens(&self) -> u32 {
        match self {
            Self::Comparison { .. } => COMPARED_OUTPUT_TOKENS,
            _ => SHORT_OUTPUT_TOKENS,
        }
    }

    fn build_prompt(&self, vocab_size: u32) -> Vec<TokenId> {
        // Special tokens are at either end of a vocabulary.
        let first_plain = vocab_size / 4;
        match self {
            // Routers have no tokenizer. A model continues a repeating pattern alike on any hardware.
            Self::Comparison { seed } => {
                let letter = |random: u8| TokenId::from(b'a' + random % 26) % vocab_size.max(1);
                seed.map(letter).repeat(3)
            }
            Self::Recovery { prompt } => prompt.clone(),
            Self::Weights { index } => {
                let start = first_plain + index * FIXED_PROMPT_TOKENS;
                (start..start + FIXED_PROMPT_TOKENS).collect()
            }
            Self::Speed { num_tokens, seed } => {
                let token = |position: u32| {
                    let random = XxHash3_64::oneshot_with_seed(*seed, &position.to_le_bytes());
                    first_plain + random as u32 % (first_plain + 1)
                };
                (0..*num_tokens).map(token).collect()
            }
        }
    }
}

fn build_pass_through(
    mode: ProcessingMode,
    max_tokens: u32,
) -> impl Iterator<Item = PassThroughRequest> {
    let to_json = move |(api, fields): (EngineApi, &str)| {
        let body = if api.is_generation() {
            format!(r#"{{{fields},"temperature":0,"max_tokens":{max_tokens}}}"#)
        } else {
            format!("{{{fields}}}")
        };
        (api, Bytes::from(body))
    };

    API_PROBES
        .into_iter()
        .map(to_json)
        .chain([(EngineApi::Transcription, silent_audio_form(max_tokens))])
        .filter(move |(api, _)| {
            mode != ProcessingMode::Pooling || !(api.is_generation() || api.is_audio())
        })
        .map(|(api, body)| PassThroughRequest {
            api,
            body,
            extensions: Vec::new(),
            estimated_prompt_tokens: ESTIMATED_PROMPT_TOKENS,
            has_media: false,
            shape: Default::default(),
        })
}

/// Returns a form with a WAV file of 0.1 s of silence: mono, 16 bits, 16 kHz.
fn silent_audio_form(max_tokens: u32) -> Bytes {
    const HEADER: &[u8; 44] = b"RIFF\xa4\x0c\0\0WAVEfmt \x10\0\0\0\x01\0\x01\0\
        \x80\x3e\0\0\0\x7d\0\0\x02\0\x10\0data\x80\x0c\0\0";
    let wav = [HEADER.as_slice(), &[0; 3_200]].concat();

    let mut form = FormWriter::new("starling-probe");
    form.add_text("max_completion_tokens", &max_tokens.to_string());
    form.finish_with_file("probe.wav", &wav).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pass_through_probes_are_json_objects_or_audio() {
        for mode in [ProcessingMode::Engine, ProcessingMode::Pooling] {
            for request in build_pass_through(mode, 4).filter(|it| !it.api.is_audio()) {
                let body: serde_json::Value = serde_json::from_slice(&request.body).unwrap();
                assert!(body.is_object());
            }
        }
    }

    #[test]
    fn pooling_model_is_not_asked_to_generate() {
        let apis = build_pass_through(ProcessingMode::Pooling, 4).map(|request| request.api);
        let expected = [
            EngineApi::Embeddings,
            EngineApi::Rerank,
            EngineApi::Classify,
        ];
        assert_eq!(Vec::from_iter(apis), expected);
    }

    #[test]
    fn speed_prompts_differ_by_seed_and_avoid_special_tokens() {
        let prompt = |seed| {
            ProbeKind::Speed {
                num_tokens: 64,
                seed,
            }
            .build_prompt(1_000)
        };

        assert_eq!(prompt(1).len(), 64);
        assert_ne!(prompt(1)[..16], prompt(2)[..16]);
        assert!(prompt(1).iter().all(|token| (250..=500).contains(token)));
    }
}
