//! Prompts, with the answers of an engine that runs outside the cluster with an empty cache.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;

use rand::distr::{Alphanumeric, SampleString};
use rand::random_range;
use serde_json::{Value, json};
use starling_engine::simulated::SimulatedModel;
use starling_engine::{LoadedModel, ModelOptions, SequenceId, SequenceRequest};
use starling_protocol::sampling::{FinishReason, SamplingParams, StopParams};

use crate::history::{self, Invariant};
use crate::multimodal::MultimodalModel;
use crate::scenario::pick;

const NUM_PROMPTS: usize = 6;
const IMAGES: [&str; 2] = ["data:image/png;base64,AAAA", "data:image/png;base64,BBBB"];

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct ModelWeights {
    base: u32,
    adapter: Option<u32>,
}

/// One choice of a response.
#[derive(Debug, Clone)]
pub(crate) struct Answer {
    /// The base weights that give it.
    pub(crate) weights: u32,
    text: String,
    pub(crate) prompt_tokens: usize,
    pub(crate) completion_tokens: usize,
    pub(crate) finish_reason: &'static str,
}

impl Answer {
    /// Ends the answer before `stop`. Each byte is a token.
    fn stopped_at(mut self, stop: Option<&str>) -> Self {
        if let Some(stop) = stop
            && let Some(index) = self.text.find(stop)
        {
            self.text.truncate(index);
            self.completion_tokens = index + stop.len();
            self.finish_reason = "stop";
        }
        self
    }
}

#[derive(Clone)]
pub(crate) struct Prompt {
    pub(crate) text: String,
    pub(crate) messages: Value,
    pub(crate) max_tokens: u32,
    model: Rc<MultimodalModel>,
    /// The answers that have been computed so far.
    answers: Rc<RefCell<HashMap<ModelWeights, Answer>>>,
}

impl Prompt {
    /// Draws prompts that share prefixes.
    pub(crate) fn draw_all() -> Vec<Self> {
        let model = load_model();
        let random_text = |len| Alphanumeric.sample_string(&mut rand::rng(), len);
        let prefixes = [0, 300, pick(&[400, 900])].map(random_text);

        let draw = |_| {
            let text = pick(&prefixes) + random_text(random_range(1..60)).as_str();
            Self::new(&model, &text, &json!(text), random_range(16..40))
        };
        (0..NUM_PROMPTS).map(draw).collect()
    }

    /// Inserts each image at one random place in each of `prompts`, so that only the image differs.
    pub(crate) fn draw_with_images(prompts: &[Self]) -> Vec<Self> {
        let model = load_model();
        let draw = |prompt: &Self| {
            let (before, after) = prompt.text.split_at(random_range(0..prompt.text.len()));
            IMAGES.map(|url| {
                let content = json!([
                    {"type": "text", "text": before},
                    {"type": "image_url", "image_url": {"url": url}},
                    {"type": "text", "text": after},
                ]);
                Self::new(&model, &prompt.text, &content, prompt.max_tokens)
            })
        };
        prompts.iter().flat_map(draw).collect()
    }

    fn new(model: &Rc<MultimodalModel>, text: &str, content: &Value, max_tokens: u32) -> Self {
        Self {
            text: text.to_owned(),
            messages: json!([{"role": "user", "content": content}]),
            max_tokens,
            model: model.clone(),
            answers: Rc::default(),
        }
    }

    pub(crate) fn with_max_tokens(&self, max_tokens: u32) -> Self {
        Self {
            max_tokens,
            answers: Rc::default(),
            ..self.clone()
        }
    }

    /// Checks that one of `weights` with one of `adapters` gives all `choices`, and returns such answers.
    /// Only a `stop` string can make them more than one.
    pub(crate) fn check_answer(
        &self,
        choices: &[String],
        weights: &[u32],
        adapters: &[Option<u32>],
        stop: Option<&str>,
    ) -> Vec<Answer> {
        let mut answers = self.answers.borrow_mut();
        let mut matching = Vec::new();
        let mut expected = Vec::new();
        for (&base, &adapter) in itertools::iproduct!(weights, adapters) {
            let weights = ModelWeights { base, adapter };
            let answer: &Answer = answers
                .entry(weights)
                .or_insert_with(|| generate(&self.model, weights, &self.messages, self.max_tokens));
            let answer = answer.clone().stopped_at(stop);
            if !choices.iter().all(|choice| *choice == answer.text) {
                expected.push((weights, answer.text));
            } else if stop.is_some() {
                matching.push(answer);
            } else {
                return vec![answer];
            }
        }

        if matching.is_empty() {
            let detail = format!("expected one of {expected:?}, got {choices:?}");
            history::violate(Invariant::AnswersMatch, detail);
        }
        matching
    }
}

fn load_model() -> Rc<MultimodalModel> {
    let options = ModelOptions {
        path: None,
        overrides: Default::default(),
        served_name: None,
        kv_bytes: 8 << 20,
        max_num_seqs: 1,
        max_waiting: 1,
        max_num_batched_tokens: 2_048,
        identity: Default::default(),
    };
    Rc::new(MultimodalModel::new(
        SimulatedModel::load(&options).unwrap(),
    ))
}

fn generate(
    model: &MultimodalModel,
    weights: ModelWeights,
    messages: &Value,
    max_tokens: u32,
) -> Answer {
    let name = "adapter";
    let request = SequenceRequest {
        id: SequenceId(1),
        prompt: model.processor.render(messages).into_model_input().into(),
        resumed_tokens: 0,
        adapter: weights.adapter.map(|_| name.to_owned()),
        hash_seed: model.card().hash_seed,
        sampling: SamplingParams::greedy(),
        stop: StopParams {
            max_tokens,
            min_tokens: 0,
            token_ids: Vec::new(),
            ignore_eos: false,
        },
        logprobs: None,
        priority: 0,
        structured_output: None,
        codec: Default::default(),
        media: Vec::new(),
        trace_parent: None,
    };
    let prompt_tokens = request.prompt.len();
    let mut engine = model.create_engine();
    let adapter = weights.adapter.map(|number| (name.to_owned(), number));
    engine.set_simulated_weights(weights.base, &adapter.into_iter().collect());
    engine.submit(request).unwrap();

    let steps = std::iter::repeat_with(|| engine.step().unwrap());
    let steps = steps.take_while(|step| !step.idle);
    let deltas: Vec<_> = steps.flat_map(|step| step.deltas).collect();
    let tokens = deltas.iter().flat_map(|delta| &delta.tokens);
    let tokens: Vec<_> = tokens.map(|token| token.id).collect();

    Answer {
        weights: weights.base,
        text: model.processor.decode(&tokens),
        prompt_tokens,
        completion_tokens: tokens.len(),
        finish_reason: match deltas.last().unwrap().finish {
            Some(FinishReason::Length) => "length",
            _ => "stop",
        },
    }
}
