//! Serves pass-through requests, and counts the kinds of sequence that reach an engine.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use starling_engine::backend::{BlockId, KvMemory};
use starling_engine::core::CoreEngine;
use starling_engine::{
    CacheInventory, DisaggPhase, Engine, EngineError, IncomingBlocks, KvCache, MigratedSequence,
    SequenceDelta, SequenceId, SequenceRequest, StepOutput, SubmitError, UnavailableError, Waker,
};
use starling_ids::{BlockHash, TokenId};
use starling_kv::events::KvEvent;
use starling_kv::groups::CacheGroups;
use starling_kv::hash::HashSeed;
use starling_kv::offload::{DiskError, OffloadOptions, OffloadStats, TierReader};
use starling_kv_transport::EngineCache;
use starling_protocol::codec::Codec;
use starling_protocol::load::EngineLoad;
use starling_protocol::model::Capabilities;
use starling_protocol::pass_through::{EngineApi, ParsedOutput};

use super::backend::{EncoderCache, MultimodalBackend};
use super::processor::Processor;
use crate::history;

thread_local! {
    /// The tag of every pass-through sequence that an engine has accepted.
    static STARTED_TAGS: RefCell<Vec<u64>> = RefCell::default();
}

/// A sequence with this seed ends after [`SHORT_CHOICE_TOKENS`]. The simulated model does not sample,
/// so the choices of a request would otherwise all end in the same step.
pub(crate) const SHORT_CHOICE_SEED: u64 = 2;
pub(crate) const SHORT_CHOICE_TOKENS: u32 = 4;

/// Makes a chat with an image pass through, by a processor option whose value tags the chat.
pub(crate) fn force_pass_through(body: &mut Value) {
    body["mm_processor_kwargs"] = json!({"max_pixels": rand::random::<u32>()});
}

pub(crate) fn pass_through_tag(body: &Value) -> Option<u64> {
    body["mm_processor_kwargs"]["max_pixels"].as_u64()
}

/// Returns how many sequences all engines have started for a pass-through chat.
pub(crate) fn num_starts(tag: u64) -> usize {
    STARTED_TAGS.with_borrow(|tags| tags.iter().filter(|started| **started == tag).count())
}

enum PassThroughReply {
    Chat { prompt_tokens: u32 },
    Tokenization(Vec<TokenId>),
}

pub(super) struct MultimodalEngine {
    core: CoreEngine<MultimodalBackend>,
    capabilities: Capabilities,
    processor: Arc<Processor>,
    encoder_cache: EncoderCache,
    replies: HashMap<SequenceId, PassThroughReply>,
}

impl MultimodalEngine {
    pub(super) fn new(
        core: CoreEngine<MultimodalBackend>,
        capabilities: Capabilities,
        processor: Arc<Processor>,
        encoder_cache: EncoderCache,
    ) -> Self {
        Self {
            core,
            capabilities,
            processor,
            encoder_cache,
            replies: HashMap::new(),
        }
    }

    /// Encodes the images of a sequence on the token path, and counts `event` for each of its kinds.
    fn prepare(&self, request: &mut SequenceRequest, event: &str) {
        self.encoder_cache.add_images(request);
        if request.sampling.seed == SHORT_CHOICE_SEED {
            let remaining = SHORT_CHOICE_TOKENS.saturating_sub(request.resumed_tokens);
            request.stop.max_tokens = request.stop.max_tokens.min(remaining.max(1));
        }

        let has_ended_sibling = request.sampling.seed == SHORT_CHOICE_SEED - 1
            && request.resumed_tokens > SHORT_CHOICE_TOKENS;
        let kinds = [
            ("adapter", request.adapter.is_some()),
            ("early end", request.sampling.seed == SHORT_CHOICE_SEED),
            ("grammar", request.structured_output.is_some()),
            ("ended sibling", has_ended_sibling),
            ("image", !request.media.is_empty()),
            ("penalty", request.sampling.presence_penalty > 0.0),
        ];
        for (kind, is_present) in kinds {
            if is_present {
                history::count(&format!("sequence with {kind} {event}"), 1);
            }
        }
    }

    fn submit_tokenization(
        &mut self,
        mut request: SequenceRequest,
        body: &Value,
    ) -> Result<PassThroughReply, SubmitError> {
        // A sequence of one step exposes the request to the engine's faults.
        request.prompt = vec![0].into();
        request.stop.max_tokens = 1;
        self.core.submit(request)?;

        let chat = self.processor.render(&body["messages"]);
        Ok(PassThroughReply::Tokenization(chat.tokens))
    }

    fn submit_chat(
        &mut self,
        mut request: SequenceRequest,
        body: &Value,
    ) -> Result<PassThroughReply, SubmitError> {
        // A right answer would hide that a chat has left the token path.
        let tag = pass_through_tag(body).ok_or(SubmitError::Unsupported {
            param: "unintended pass-through",
            engine: "simulated",
        })?;

        let input = self.processor.render(&body["messages"]).into_model_input();
        let prompt_tokens = input.len() as u32;
        request.prompt = input.into();
        self.core.submit(request)?;

        STARTED_TAGS.with_borrow_mut(|tags| tags.push(tag));
        Ok(PassThroughReply::Chat { prompt_tokens })
    }

    /// Replaces the tokens of a pass-through sequence with its reply.
    fn convert_delta(&mut self, delta: &mut SequenceDelta) {
        let Some(reply) = self.replies.get(&delta.id) else {
            return;
        };

        let tokens: Vec<_> = delta.tokens.drain(..).map(|token| token.id).collect();
        let output = match reply {
            PassThroughReply::Chat { prompt_tokens } => ParsedOutput {
                text: self.processor.decode(&tokens),
                new_tokens: i32::try_from(tokens.len()).unwrap(),
                prompt_tokens: Some(*prompt_tokens),
                ..ParsedOutput::default()
            },
            PassThroughReply::Tokenization(prompt) => ParsedOutput {
                document: json!({"tokens": prompt}).to_string().into(),
                ..ParsedOutput::default()
            },
        };
        delta.parsed = Some(Box::new(output));

        if delta.finish.is_some() {
            self.replies.remove(&delta.id);
        }
    }
}

impl Engine for MultimodalEngine {
    fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    fn submit(&mut self, mut request: SequenceRequest) -> Result<(), SubmitError> {
        let Codec::PassThrough(call) = std::mem::take(&mut request.codec) else {
            let event = match request.resumed_tokens {
                0 => "started",
                _ => "resumed from tokens",
            };
            self.prepare(&mut request, event);
            return self.core.submit(request);
        };

        let id = request.id;
        let body: Value = serde_json::from_slice(&call.body).unwrap();
        let reply = if call.api == EngineApi::Tokenize {
            self.submit_tokenization(request, &body)?
        } else {
            self.submit_chat(request, &body)?
        };
        self.replies.insert(id, reply);
        Ok(())
    }

    fn submit_phase(
        &mut self,
        mut request: SequenceRequest,
        phase: DisaggPhase,
    ) -> Result<(), SubmitError> {
        self.prepare(&mut request, "prefilled remotely");
        self.core.submit_phase(request, phase)
    }

    fn cancel(&mut self, id: SequenceId) -> bool {
        self.replies.remove(&id);
        self.core.cancel(id)
    }

    fn step(&mut self) -> Result<StepOutput, EngineError> {
        let mut output = self.core.step()?;
        for delta in &mut output.deltas {
            self.convert_delta(delta);
        }
        Ok(output)
    }

    fn load(&self) -> EngineLoad {
        self.core.load()
    }

    fn check_available(&self) -> Result<(), UnavailableError> {
        self.core.check_available()
    }

    fn set_waker(&mut self, waker: Waker) {
        self.core.set_waker(waker);
    }

    fn list_bucket(&self, bucket: usize) -> CacheInventory {
        self.core.list_bucket(bucket)
    }

    fn take_events(&mut self) -> Vec<KvEvent> {
        self.core.take_events()
    }

    fn kv(&mut self) -> Option<&mut dyn KvCache> {
        Some(self)
    }

    fn set_simulated_weights(&mut self, weights: u32, adapters: &BTreeMap<String, u32>) {
        self.core.set_simulated_weights(weights, adapters);
    }
}

impl KvCache for MultimodalEngine {
    fn migrate_in(
        &mut self,
        mut request: SequenceRequest,
        incoming: IncomingBlocks,
    ) -> Result<(), SubmitError> {
        self.prepare(&mut request, "resumed from blocks");
        self.core.migrate_in(request, incoming)
    }

    fn memory(&self) -> Option<KvMemory> {
        self.core.memory()
    }

    fn engine_cache(&self) -> Option<&Arc<EngineCache>> {
        self.core.engine_cache()
    }

    fn groups(&self) -> CacheGroups {
        self.core.groups()
    }

    fn pin_prefix(&mut self, hashes: &[BlockHash], tokens: &[TokenId]) -> Vec<BlockId> {
        self.core.pin_prefix(hashes, tokens)
    }

    fn flush_prefix(&mut self, _: &[BlockHash]) -> Option<SequenceId> {
        None
    }

    fn flush_sequence(&mut self, _: SequenceId) {}

    fn is_flushing(&self, _: SequenceId, _: Instant) -> bool {
        false
    }

    fn demote_prefix(&mut self, _: &[BlockHash]) {}

    fn release_blocks(&mut self, block_ids: &[BlockId]) {
        self.core.release_blocks(block_ids);
    }

    fn reserve(&mut self, blocks: usize) -> Option<Vec<BlockId>> {
        self.core.reserve(blocks)
    }

    fn commit_blocks(&mut self, seed: HashSeed, tokens: &[TokenId], first: usize, ids: &[BlockId]) {
        self.core.commit_blocks(seed, tokens, first, ids);
    }

    fn pin_sequence_blocks(&mut self, id: SequenceId, from: usize) -> Option<Vec<BlockId>> {
        self.core.pin_sequence_blocks(id, from)
    }

    fn poll_cutover(&mut self, id: SequenceId, now: Instant) -> bool {
        self.core.poll_cutover(id, now)
    }

    fn migrate_out(&mut self, id: SequenceId, from: usize) -> Option<MigratedSequence> {
        self.core.migrate_out(id, from)
    }

    fn open_tiers(&mut self, options: &OffloadOptions) -> Result<(), DiskError> {
        self.core.open_tiers(options)
    }

    fn tier_stats(&self) -> Option<OffloadStats> {
        self.core.tier_stats()
    }

    fn tier_reader(&self) -> Option<TierReader> {
        self.core.tier_reader()
    }

    fn close_tiers(&mut self, timeout: Duration) {
        self.core.close_tiers(timeout);
    }
}
