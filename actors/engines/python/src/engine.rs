//! An [`Engine`] that runs one Python generator per sequence.
//!
//! A step polls each generator's stream once and never blocks. The engine enforces the token limit
//! and the stop tokens, whatever the generator yields.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{self, Poll, Wake};

use bytes::Bytes;
use futures::StreamExt;
use serde::{Deserialize, Serialize};
use starling_backend_remote::TextCodec;
use starling_cluster::transport::stream::{RpcError, RpcErrorKind};
use starling_engine::simulated::byte_to_token;
use starling_engine::{
    CacheInventory, DisaggPhase, Engine, EngineError, KvCache, SequenceDelta, SequenceError,
    SequenceId, SequenceRequest, StepOutput, SubmitError, UnavailableError, Waker,
};
use starling_ids::TokenId;
use starling_kv::events::KvEvent;
use starling_protocol::generate::STRUCTURED_OUTPUT_PARAM;
use starling_protocol::load::EngineLoad;
use starling_protocol::model::Capabilities;
use starling_protocol::routed_experts::ROUTED_EXPERTS_PARAM;
use starling_protocol::sampling::{FinishReason, SampledToken, SamplingParams, StopParams};

use super::handler::{PythonHandler, Responses};
use super::wire::{decode, encode};

pub(super) const ENGINE_NAME: &str = "python";

/// How yielded text becomes tokens.
pub(super) enum TextEncoding {
    /// One token per byte, even for text that spells a special token.
    Bytes,
    Tokenizer,
    /// The tokenizer would alter text that is encoded in chunks.
    Unsupported,
}

/// The immutable state of a model's engines.
pub(super) struct EngineContext {
    pub(super) capabilities: Capabilities,
    pub(super) codec: TextCodec,
    pub(super) text_encoding: TextEncoding,
    pub(super) handler: PythonHandler,
}

/// The argument of the generator: `starling.GenerateRequest`.
#[derive(Serialize)]
struct GenerateRequest<'a> {
    prompt: String,
    token_ids: &'a [TokenId],
    max_tokens: u32,
    min_tokens: u32,
    ignore_eos: bool,
    sampling: &'a SamplingParams,
    cache_salt: String,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Chunk {
    Text(String),
    Tokens(Vec<TokenId>),
}

impl EngineContext {
    fn validate(&self, request: &SequenceRequest) -> Result<(), SubmitError> {
        let prompt = request.prompt.len();
        let context = self.capabilities.card.context_length as usize;
        if prompt >= context {
            return Err(SubmitError::TooLong { prompt, context });
        }

        let unsupported = [
            ("logprobs", request.logprobs.is_some()),
            (
                "prompt_logprobs",
                request.sampling.prompt_logprobs.is_some(),
            ),
            (
                ROUTED_EXPERTS_PARAM,
                request.sampling.requires_routed_experts(),
            ),
            (STRUCTURED_OUTPUT_PARAM, request.structured_output.is_some()),
            // A generator would start over and repeat the output that the client already has.
            ("partial_outputs", request.resumed_tokens > 0),
        ];
        let param = unsupported
            .into_iter()
            .find_map(|(param, is_set)| is_set.then_some(param));
        match param.or_else(|| request.sampling.extra.find_unsupported(&[])) {
            Some(param) => Err(SubmitError::Unsupported {
                param,
                engine: ENGINE_NAME,
            }),
            None => self.check_vocabulary(&request.prompt),
        }
    }

    fn check_vocabulary(&self, tokens: &[TokenId]) -> Result<(), SubmitError> {
        let vocab = self.capabilities.card.vocab_size;
        let unknown = tokens.iter().find(|id| **id >= vocab);
        unknown.map_or(Ok(()), |&id| Err(SubmitError::UnknownToken { id, vocab }))
    }

    fn create_sequence(&self, request: SequenceRequest) -> Result<Sequence, RpcError> {
        let card = &self.capabilities.card;
        let mut stop = request.stop;
        let remaining_context = card.context_length - request.prompt.len() as u32;
        stop.max_tokens = stop.max_tokens.min(remaining_context);
        if !stop.ignore_eos {
            stop.token_ids.extend(&card.eos_ids);
        }
        let prompt = self.codec.decode(&request.prompt);
        let body = encode(&GenerateRequest {
            prompt: prompt.map_err(|error| RpcError::internal(error.to_string()))?,
            token_ids: &request.prompt,
            max_tokens: stop.max_tokens,
            min_tokens: stop.min_tokens,
            ignore_eos: stop.ignore_eos,
            sampling: &request.sampling,
            cache_salt: format!("{:x}", request.hash_seed.0),
        })?;
        Ok(Sequence {
            responses: self.handler.call(None, body),
            stop,
            num_output_tokens: 0,
        })
    }

    fn tokenize(&self, chunk: &[u8]) -> Result<Vec<TokenId>, SequenceError> {
        let failed = |reason: &dyn ToString| SequenceError::Failed(reason.to_string());
        let chunk =
            decode(chunk).map_err(|_| failed(&"a model must yield str or a list of token IDs"))?;
        let tokens = match (chunk, &self.text_encoding) {
            (Chunk::Tokens(tokens), _) => tokens,
            (Chunk::Text(text), TextEncoding::Bytes) => text.bytes().map(byte_to_token).collect(),
            (Chunk::Text(text), TextEncoding::Tokenizer) => {
                self.codec.encode(&text).map_err(|error| failed(&error))?
            }
            (Chunk::Text(_), TextEncoding::Unsupported) => {
                let reason = "this tokenizer cannot encode text in chunks; yield token IDs";
                return Err(failed(&reason));
            }
        };

        let checked = self.check_vocabulary(&tokens);
        checked.map(|()| tokens).map_err(|error| failed(&error))
    }
}

struct Sequence {
    responses: Responses,
    /// The stop tokens include EOS, unless the request ignores it.
    stop: StopParams,
    num_output_tokens: u32,
}

impl Sequence {
    /// Appends the tokens of one stream item to `output`. Returns the finish reason, if any.
    fn advance(
        &mut self,
        item: Option<Result<Bytes, RpcError>>,
        context: &EngineContext,
        output: &mut Vec<SampledToken>,
    ) -> Result<Option<FinishReason>, SequenceError> {
        let Some(chunk) = item.transpose().map_err(classify)? else {
            // `FinishReason::Stop` must follow a stop token, which the gateway then omits.
            let eos = context.capabilities.card.eos_ids.first().copied();
            output.extend(eos.map(SampledToken::without_logprobs));
            return Ok(Some(FinishReason::Stop));
        };
        for id in context.tokenize(&chunk)? {
            output.push(SampledToken::without_logprobs(id));
            self.num_output_tokens += 1;
            if self.num_output_tokens > self.stop.min_tokens && self.stop.token_ids.contains(&id) {
                return Ok(Some(FinishReason::Stop));
            }
            if self.num_output_tokens >= self.stop.max_tokens {
                return Ok(Some(FinishReason::Length));
            }
        }
        Ok(None)
    }
}

fn classify(error: RpcError) -> SequenceError {
    match error.kind {
        RpcErrorKind::Invalid => SequenceError::Rejected(error.message),
        RpcErrorKind::Unavailable => SequenceError::Unavailable(error.message),
        _ => SequenceError::Failed(error.message),
    }
}

/// Requests a step when a polled stream can go on.
#[derive(Default)]
struct StepWaker(Option<Waker>);

impl Wake for StepWaker {
    fn wake(self: Arc<Self>) {
        self.0.iter().for_each(|wake| wake());
    }
}

pub(super) struct PythonEngine {
    context: Arc<EngineContext>,
    /// In arrival order. Only the first `max_num_seqs` are polled, so the rest have not started.
    sequences: BTreeMap<SequenceId, Sequence>,
    tokens_generated: u64,
    waker: Arc<StepWaker>,
}

impl PythonEngine {
    pub(super) fn new(context: Arc<EngineContext>) -> Self {
        Self {
            context,
            sequences: BTreeMap::new(),
            tokens_generated: 0,
            waker: Arc::default(),
        }
    }
}

impl Engine for PythonEngine {
    fn capabilities(&self) -> &Capabilities {
        &self.context.capabilities
    }

    fn submit(&mut self, request: SequenceRequest) -> Result<(), SubmitError> {
        self.context.validate(&request)?;
        let waiting = self.load().waiting as usize;
        let limit = self.capabilities().limits.max_waiting as usize;
        if waiting >= limit {
            return Err(SubmitError::QueueFull { waiting, limit });
        }
        let id = request.id;
        let sequence = self.context.create_sequence(request);
        let sequence = sequence.map_err(|error| SubmitError::Unavailable(error.message))?;
        self.sequences.insert(id, sequence);
        Ok(())
    }

    fn submit_phase(&mut self, _: SequenceRequest, _: DisaggPhase) -> Result<(), SubmitError> {
        Err(SubmitError::UnsupportedTransfer("disaggregation"))
    }

    fn cancel(&mut self, id: SequenceId) -> bool {
        self.sequences.remove(&id).is_some()
    }

    fn step(&mut self) -> Result<StepOutput, EngineError> {
        let waker = self.waker.clone().into();
        let mut cx = task::Context::from_waker(&waker);

        let mut output = StepOutput {
            idle: true,
            measurements: Some(Vec::new()),
            ..StepOutput::default()
        };

        let num_running = self.load().running as usize;
        for (&id, sequence) in self.sequences.iter_mut().take(num_running) {
            let Poll::Ready(item) = sequence.responses.poll_next_unpin(&mut cx) else {
                continue;
            };
            output.idle = false;

            let mut tokens = Vec::new();
            let advanced = sequence.advance(item, &self.context, &mut tokens);
            let finish = advanced.unwrap_or_else(|error| {
                output.errors.insert(id, error);
                Some(FinishReason::Error)
            });
            self.tokens_generated += tokens.len() as u64;

            if !tokens.is_empty() || finish.is_some() {
                output.deltas.push(SequenceDelta {
                    id,
                    tokens,
                    finish,
                    ..SequenceDelta::default()
                });
            }
        }

        for delta in output.deltas.iter().filter(|delta| delta.finish.is_some()) {
            self.sequences.remove(&delta.id);
        }
        Ok(output)
    }

    fn load(&self) -> EngineLoad {
        let limits = &self.capabilities().limits;
        let total = self.sequences.len() as u32;
        let running = total.min(limits.max_num_seqs);
        EngineLoad {
            running,
            waiting: total - running,
            blocks_total: limits.kv_blocks,
            tokens_generated: self.tokens_generated,
            ..EngineLoad::default()
        }
    }

    fn set_waker(&mut self, waker: Waker) {
        self.waker = Arc::new(StepWaker(Some(waker)));
    }

    fn check_available(&self) -> Result<(), UnavailableError> {
        Ok(())
    }

    fn list_bucket(&self, _: usize) -> CacheInventory {
        CacheInventory::default()
    }

    fn take_events(&mut self) -> Vec<KvEvent> {
        Vec::new()
    }

    fn kv(&mut self) -> Option<&mut dyn KvCache> {
        None
    }
}
