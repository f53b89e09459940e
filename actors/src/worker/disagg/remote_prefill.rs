//! Serves a request whose prefix KV comes from another worker.
//!
//! That worker, the source, either runs prefill and samples the first token, or provides a cached
//! prefix. Missing blocks are recomputed locally, so a source failure never fails the request or
//! duplicates a token.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_cluster::transport::stream::RpcError;
use starling_engine::LoadedModel;
use starling_ids::TokenId;
use starling_kv::hash::block_hashes;
use starling_kv::index::Precision;
use starling_protocol::disagg::KvSource;
use starling_protocol::generate::{GenerateFrame, GenerateSpec};
use starling_protocol::media::toggle_marks;
use starling_protocol::sampling::FinishReason;

use super::direct_prefill;
use super::outcome::record_outcome;
use crate::router::disagg::MIN_TRANSFER_TOKENS;
use crate::router::workers::pull_cost_model::PullCostModel;
use crate::transfer::{Purpose, SequenceEvent, TransferOutcome};
use crate::worker::context::WorkerContext;
use crate::worker::engine_handle::block_guards::BlockGuard;
use crate::worker::engine_handle::command::{BlockImport, BlockReservation, EngineCommand};
use crate::worker::engine_handle::handle::EngineHandle;
use crate::worker::engine_handle::migration::{InboundMigration, MigratedBlocks};
use crate::worker::engine_handle::request::{ChoiceInput, EngineRequest, RequestOutput};
use crate::worker::kv_pool::{KvPoolHandle, PullRequest, pull_blocks};

/// What a request has obtained from the local cache and from its source so far.
#[derive(Default)]
struct PulledPrefix {
    cached: Option<BlockGuard>,
    received: Option<BlockGuard>,
    /// The token sampled by the source, and whether it finished the request.
    first_token: Option<(TokenId, bool)>,
    /// The sequence's tokens and its number of computed tokens, if the source migrated it after
    /// prefill.
    cutover: Option<(Vec<TokenId>, usize)>,
}

impl PulledPrefix {
    /// Records the source's progress, and forwards its first token to the client.
    fn record_event(
        &mut self,
        model: &dyn LoadedModel,
        request: &EngineRequest,
        event: SequenceEvent,
    ) {
        match event {
            SequenceEvent::Frame(frame) if self.first_token.is_none() => {
                self.first_token = forward_first_token(model, request, frame)
            }
            SequenceEvent::Frame(_) | SequenceEvent::CaughtUp | SequenceEvent::Finished => {}
            SequenceEvent::Cutover {
                tokens,
                num_computed_tokens,
                ..
            } => self.cutover = Some((tokens, num_computed_tokens as usize)),
        }
    }
}

/// The blocks to pull from the source.
struct PullPlan {
    /// From the number of cached blocks, which can include parts of the checkpoint, to the length
    /// of the prefix.
    blocks: Range<usize>,
    /// Destination blocks.
    reserved: BlockGuard,
    /// How long to wait before recomputing instead. `None` for a remote prefill.
    timeout: Option<Duration>,
}

/// Returns whether a request can use remote KV. Other requests are prefilled locally.
pub(crate) fn is_eligible(model: &dyn LoadedModel, spec: &GenerateSpec, kv_blocks: u32) -> bool {
    let card = model.card();
    let tokens = spec.prompt.len();
    let block_size = card.block_size as usize;
    let unmarked = toggle_marks(&spec.prompt, &spec.media);
    let valid_tokens = unmarked.iter().all(|id| card.may_have_token(*id));
    let fits_in_pool = tokens < card.context_length as usize
        && tokens / block_size.max(1) + 2 < kv_blocks as usize;
    spec.choices == 1
        && model.transfer_support(spec).blocks
        && spec.partial_outputs.is_empty()
        && valid_tokens
        && fits_in_pool
        // A hybrid model's block can be longer than a prompt that is worth disaggregating.
        && tokens >= block_size.min(MIN_TRANSFER_TOKENS as usize)
}

/// Obtains the prefix from `source`, and has the local engine generate from it.
pub(crate) async fn run(
    worker: Arc<WorkerContext>,
    kv: Arc<KvPoolHandle>,
    request: EngineRequest,
    source: KvSource,
) -> Result<(), RpcError> {
    if let Some(route) = direct_prefill::find_route(worker.direct.get(), &source).await {
        return direct_prefill::run(&kv.engine, request, &source, &route).await;
    }

    let prompt: Arc<[TokenId]> = request.spec.prompt.as_slice().into();
    // Waiting requests resume after the import has been queued, and then find the blocks cached.
    let mut _inflight = None;
    if !source.compute {
        let hashes = block_hashes(request.hash_seed, &prompt, kv.pool.groups.block_size);
        if let Some(prefix) = hashes.into_iter().take(source.blocks as usize).next_back() {
            _inflight = kv.inflight_pulls.register_or_wait(prefix).await;
        }
    }

    let pulled = pull_prefix(&worker, &kv, &request, &source, &prompt).await;
    submit_to_engine(&*worker.model, &kv.engine, request, prompt, pulled)
}

async fn pull_prefix(
    worker: &WorkerContext,
    kv: &Arc<KvPoolHandle>,
    request: &EngineRequest,
    source: &KvSource,
    prompt: &Arc<[TokenId]>,
) -> PulledPrefix {
    let (mut pulled, plan) = prepare_pull(worker, kv, request, source, prompt).await;
    let Some(plan) = plan else {
        return pulled;
    };

    let purpose = if source.compute {
        Purpose::Prefill
    } else if source.is_move {
        Purpose::Move
    } else {
        Purpose::Pull
    };
    let mut pull = PullRequest::new(kv, request, source.into(), purpose, plan.blocks);
    pull.deadline = plan.timeout.map(|timeout| Instant::now() + timeout);
    let on_event = |event| pulled.record_event(&*worker.model, request, event);
    let (received, mut outcome) = pull_blocks(&pull, plan.reserved, on_event).await;

    // A transfer completes when all announced blocks have arrived, however few they are.
    let is_empty = received
        .as_ref()
        .is_none_or(|blocks| blocks.block_ids().is_empty());
    let cutover = pulled.cutover.as_ref();
    let is_short = cutover.is_some_and(|(_, num_computed)| num_computed + 1 < prompt.len());
    if outcome == TransferOutcome::Complete && (is_empty || is_short) {
        outcome = TransferOutcome::Incomplete;
    }

    record_outcome(source, outcome.label());
    if outcome != TransferOutcome::Complete {
        tracing::info!(request = %request.context.request, source = %source.worker, outcome = outcome.label(), "KV pull incomplete; recomputing missing blocks");
    }
    PulledPrefix { received, ..pulled }
}

/// Pins the locally cached prefix and reserves blocks for the rest. Returns no plan if there is
/// nothing to pull, no room for it, or recomputing is faster.
async fn prepare_pull(
    worker: &WorkerContext,
    kv: &Arc<KvPoolHandle>,
    request: &EngineRequest,
    source: &KvSource,
    prompt: &Arc<[TokenId]>,
) -> (PulledPrefix, Option<PullPlan>) {
    let engine = &kv.engine;
    let groups = &kv.pool.groups;
    let model = &worker.model;

    let mut hashes = block_hashes(request.hash_seed, prompt, groups.block_size);
    if !model.transfer_support(&request.spec).first_token {
        // The local engine computes the last token.
        hashes.truncate(prompt.len().saturating_sub(1) / groups.block_size);
    }

    let (max_blocks, extra) = if source.compute {
        // A remote prefill also transfers the partial last block and its checkpoint.
        (
            hashes.len() + 1,
            1 + groups.max_checkpoint_parts(prompt.len()),
        )
    } else {
        // The router has rounded the prefix down, unless it ends at a checkpoint.
        let max_blocks = if groups.is_hybrid() {
            source.blocks
        } else {
            Precision::FULL.round_up(source.blocks)
        };
        hashes.truncate(max_blocks as usize);
        let max_blocks = hashes.len();
        groups.append_checkpoint(&mut hashes);
        (max_blocks, 0)
    };
    let Ok(Some(BlockReservation { cached, reserved })) =
        engine.reserve_blocks(hashes, prompt.clone(), extra).await
    else {
        record_outcome(source, "no_capacity");
        return (PulledPrefix::default(), None);
    };

    let blocks = cached.block_ids().len()..max_blocks;
    let pulled = PulledPrefix {
        cached: Some(cached),
        ..PulledPrefix::default()
    };

    let mut timeout = None;
    if !source.compute {
        let has_known_prefix = !groups.is_hybrid() && blocks.start >= source.blocks as usize;
        if has_known_prefix || reserved.block_ids().is_empty() {
            // All that the source is known to have is already cached locally.
            return (pulled, None);
        }
        let state = worker.state();
        let limits = state.capabilities().map(|current| &current.limits);
        let cost_model = PullCostModel {
            link: Some(kv.link_estimate()),
            rates: engine.load.borrow().rates,
            block_size: model.card().block_size,
            max_num_batched_tokens: limits.map_or(1, |limits| limits.max_num_batched_tokens),
            onboard_ms: source.read_ms,
        };
        let num_blocks = u32::try_from(reserved.block_ids().len()).unwrap_or(u32::MAX);
        timeout = cost_model.pull_timeout(num_blocks);
        if timeout.is_none() {
            record_outcome(source, "recompute_faster");
            return (pulled, None);
        }
    }

    let plan = PullPlan {
        blocks,
        reserved,
        timeout,
    };
    (pulled, Some(plan))
}

/// Sends the first token to the client. Returns the token and whether it finished the request, or
/// `None` if the local engine samples the first token itself.
fn forward_first_token(
    model: &dyn LoadedModel,
    request: &EngineRequest,
    mut frame: GenerateFrame,
) -> Option<(TokenId, bool)> {
    if !model.transfer_support(&request.spec).first_token {
        // Forward only the cached token count. The local engine would report the transferred
        // blocks as cached, although they were computed for this request.
        frame.tokens.clear();
        frame.finish = None;
        request.outbox.try_send(RequestOutput::Frame(frame)).ok();
        return None;
    }

    let token = frame.tokens.first()?.id;
    let card = model.card();
    let at_length_limit = request.spec.stop.max_tokens <= 1
        || request.spec.prompt.len() + 1 >= card.context_length as usize;
    // If the source stopped at a length limit of its own rather than the request's, clear the
    // finish reason so that decoding continues here.
    if frame.finish == Some(FinishReason::Length) && !at_length_limit {
        frame.finish = None;
    }

    let finished = frame.finish.is_some();
    request.outbox.try_send(RequestOutput::Frame(frame)).ok();
    Some((token, finished))
}

/// Imports the received blocks and submits the request unless it has already finished.
fn submit_to_engine(
    model: &dyn LoadedModel,
    engine: &EngineHandle,
    mut request: EngineRequest,
    prompt: Arc<[TokenId]>,
    pulled: PulledPrefix,
) -> Result<(), RpcError> {
    let first_token = pulled.first_token;
    let finished = first_token.is_some_and(|(_, finished)| finished);
    let tokens: Arc<[TokenId]> = match first_token {
        Some((token, _)) => prompt.iter().copied().chain([token]).collect(),
        None => prompt.clone(),
    };

    let samples_locally = !model.transfer_support(&request.spec).first_token;
    let cutover = pulled.cutover.filter(|(migrated, _)| match first_token {
        Some(_) => !finished && **migrated == *tokens,
        None => samples_locally && migrated.starts_with(&tokens),
    });

    let outbox = request.outbox.clone();
    request.choices = vec![ChoiceInput {
        choice: 0,
        tokens,
        num_output_tokens: u32::from(first_token.is_some()),
    }];

    let command = match (cutover, pulled.cached) {
        // Resume after the last token that the source computed.
        (Some((_, num_computed_tokens)), Some(cached)) => {
            EngineCommand::MigrateIn(Box::new(InboundMigration {
                engine_request: request,
                migrated_blocks: vec![MigratedBlocks {
                    cached,
                    received: pulled.received,
                    num_computed_tokens,
                }],
            }))
        }
        (_, cached) => EngineCommand::ImportBlocks(Box::new(BlockImport {
            cached,
            received: pulled.received,
            seed: request.hash_seed,
            tokens: prompt,
            engine_request: (!finished).then(|| Box::new(request)),
        })),
    };
    engine.mailbox.try_send(command)?;

    if finished {
        outbox.try_send(RequestOutput::End).ok();
    }
    Ok(())
}
