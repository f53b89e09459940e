//! Serves a request whose prefix KV comes from another worker.
//!
//! The source either runs prefill and samples the first token, or provides a cached prefix. Missing
//! blocks are recomputed locally, so a source failure never fails the request or duplicates a
//! token.

use std::sync::Arc;
use std::sync::mpsc::TrySendError;
use std::time::Instant;

use starling_cluster::transport::stream::Context;
use starling_engine::SubmitError;
use starling_ids::TokenId;
use starling_kv::hash::{HashSeed, block_hashes};
use starling_metrics::Metric;
use starling_protocol::disagg::KvSource;
use starling_protocol::generate::{GenerateFrame, GenerateSpec};
use starling_protocol::sampling::FinishReason;
use tokio::sync::{mpsc, oneshot};

use super::pull_policy::PullCostModel;
use crate::engine_handle::blocks::BlockGuard;
use crate::engine_handle::command::{BlockImport, BlockReservation, EngineCommand};
use crate::engine_handle::handle::EngineHandle;
use crate::engine_handle::migration::{InboundMigration, MigratedBlocks};
use crate::engine_handle::request::{ChoiceInput, RequestKey, RequestOutput, Submission};
use crate::transfer::{KvConnector, LeaseOutcome, PullEvent, PullRequest, pull_blocks};
use crate::worker::context::WorkerContext;
use crate::worker::errors::{admission_error, unavailable};

pub(crate) struct RemoteKvRequest {
    pub(crate) shared: Arc<WorkerContext>,
    pub(crate) engine: Arc<EngineHandle>,
    pub(crate) kv: Arc<KvConnector>,
    pub(crate) source: KvSource,
    pub(crate) spec: GenerateSpec,
    pub(crate) context: Context,
    pub(crate) seed: HashSeed,
    pub(crate) key: RequestKey,
    pub(crate) outbox: mpsc::Sender<RequestOutput>,
}

#[derive(Default)]
struct PulledPrefix {
    cached: Option<BlockGuard>,
    first_block: usize,
    received: Option<BlockGuard>,
    /// The token sampled by the source, and whether it finished the request.
    first_token: Option<(TokenId, bool)>,
    /// The sequence's tokens and its number of computed tokens, if the source migrated it after
    /// prefill.
    cutover: Option<(Vec<TokenId>, usize)>,
}

/// Returns whether a request can use remote KV. Other requests are prefilled locally.
pub(crate) fn is_eligible(shared: &WorkerContext, spec: &GenerateSpec, kv_blocks: u32) -> bool {
    let card = shared.model.card();
    let tokens = spec.prompt.len();
    let block_size = card.block_size as usize;
    let valid_tokens = spec.prompt.iter().all(|id| *id < card.vocab_size);
    let fits_in_pool = tokens < card.context_length as usize
        && tokens / block_size.max(1) + 2 < kv_blocks as usize;
    spec.choices == 1
        && spec.partial_outputs.is_empty()
        && valid_tokens
        && fits_in_pool
        && tokens >= block_size
}

/// Pulls the prefix, then submits the request to the local engine.
pub(crate) async fn run(request: RemoteKvRequest) {
    let outbox = request.outbox.clone();
    let prompt: Arc<[TokenId]> = request.spec.prompt.as_slice().into();
    let pulled = tokio::select! {
        biased;
        // The client disconnected; the guards release all blocks.
        () = outbox.closed() => return,
        pulled = pull_prefix(&request, &prompt) => pulled,
    };
    submit_to_engine(request, prompt, pulled).await;
}

async fn pull_prefix(request: &RemoteKvRequest, prompt: &Arc<[TokenId]>) -> PulledPrefix {
    let RemoteKvRequest {
        shared,
        engine,
        kv,
        source,
        spec,
        context,
        ..
    } = request;
    let mut hashes = block_hashes(
        request.seed,
        prompt,
        shared.model.card().block_size as usize,
    );
    if !source.compute {
        hashes.truncate(source.blocks as usize);
    }
    // A remote prefill also transfers the partial last block.
    let extra = usize::from(source.compute);
    let max_blocks = hashes.len() + extra;
    let Ok(Some(BlockReservation { cached, reserved })) =
        engine.reserve_blocks(hashes, prompt.clone(), extra).await
    else {
        record_outcome(source, "no_capacity");
        return PulledPrefix::default();
    };
    let first_block = cached.slots().len();
    if reserved.slots().is_empty() && !source.compute {
        // The whole prefix is already cached locally.
        return PulledPrefix {
            cached: Some(cached),
            first_block,
            ..PulledPrefix::default()
        };
    }
    let mut deadline = None;
    if !source.compute {
        let Some(timeout) = pull_cost_model(request)
            .pull_timeout(u32::try_from(reserved.slots().len()).unwrap_or(u32::MAX))
        else {
            record_outcome(source, "recompute_faster");
            return PulledPrefix {
                cached: Some(cached),
                first_block,
                ..PulledPrefix::default()
            };
        };
        deadline = Some(Instant::now() + timeout);
    }
    let job = PullRequest {
        mesh: &shared.mesh,
        kv,
        source,
        spec,
        context,
        first_block,
        max_blocks,
        migrating_attempt: None,
        choice: 0,
        deadline,
    };
    let mut first_token = None;
    let mut cutover = None;
    let (received, outcome) = pull_blocks(&job, reserved, |event| match event {
        PullEvent::Frame(frame) if first_token.is_none() => {
            first_token = forward_first_token(request, frame)
        }
        PullEvent::Frame(_) | PullEvent::CutoverRequested | PullEvent::Finished => {}
        PullEvent::Cutover {
            tokens,
            num_computed_tokens,
            ..
        } => cutover = Some((tokens, num_computed_tokens)),
    })
    .await;
    record_outcome(source, outcome.label());
    if outcome != LeaseOutcome::Complete {
        tracing::info!(request = %context.request, source = %source.worker, outcome = outcome.label(), "KV pull incomplete; recomputing missing blocks");
    }
    PulledPrefix {
        cached: Some(cached),
        first_block,
        received,
        first_token,
        cutover,
    }
}

fn pull_cost_model(request: &RemoteKvRequest) -> PullCostModel {
    let RemoteKvRequest {
        shared, engine, kv, ..
    } = request;
    PullCostModel {
        link: kv.link_estimate(),
        rates: engine.load.borrow().rates,
        block_size: shared.model.card().block_size,
        max_num_batched_tokens: engine
            .limits
            .get()
            .map_or(1, |limits| limits.max_num_batched_tokens),
        onboard_ms: request.source.read_ms,
    }
}

/// Sends the first token to the client. Returns the token and whether it finished the request.
fn forward_first_token(
    request: &RemoteKvRequest,
    mut frame: GenerateFrame,
) -> Option<(TokenId, bool)> {
    let token = frame.tokens.first()?.id;
    let card = request.shared.model.card();
    let at_length_limit = request.spec.stop.max_tokens <= 1
        || request.spec.prompt.len() + 1 >= card.context_length as usize;
    // Older sources cap the prefill at one token, so keep `Length` only if the request's own limit
    // is reached.
    if frame.finish == Some(FinishReason::Length) && !at_length_limit {
        frame.finish = None;
    }
    let finished = frame.finish.is_some();
    request.outbox.try_send(RequestOutput::Frame(frame)).ok();
    Some((token, finished))
}

/// Imports the received blocks and submits the request unless it has already finished.
async fn submit_to_engine(request: RemoteKvRequest, prompt: Arc<[TokenId]>, pulled: PulledPrefix) {
    let RemoteKvRequest {
        engine,
        spec,
        context,
        seed,
        key,
        outbox,
        ..
    } = request;
    let PulledPrefix {
        cached,
        first_block,
        received,
        first_token,
        cutover,
    } = pulled;
    let finished = first_token.is_some_and(|(_, finished)| finished);
    let tokens: Arc<[TokenId]> = match first_token {
        Some((token, _)) => prompt.iter().copied().chain([token]).collect(),
        None => prompt.clone(),
    };
    let (admission, admission_rx) = oneshot::channel();
    let submission = Submission {
        key,
        hash_seed: seed,
        choices: vec![ChoiceInput {
            choice: 0,
            tokens,
            num_output_tokens: u32::from(first_token.is_some()),
        }],
        sampling: spec.sampling,
        stop: spec.stop,
        logprobs: spec.logprobs,
        structured_output: spec.structured_output,
        priority: context.priority,
        outbox: outbox.clone(),
        admission,
    };
    let cutover = cutover.filter(|(tokens, _)| {
        !finished && first_token.is_some() && **tokens == *submission.choices[0].tokens
    });
    let command = match (cutover, cached) {
        // Resume after the last token that the source computed.
        (Some((_, num_computed_tokens)), Some(cached)) => {
            EngineCommand::MigrateIn(Box::new(InboundMigration {
                submission,
                migrated_blocks: vec![MigratedBlocks {
                    cached,
                    received,
                    num_computed_tokens,
                }],
                paused_at: None,
                pending: Vec::new(),
            }))
        }
        (_, cached) => {
            let remainder = (!finished).then(|| Box::new(submission));
            EngineCommand::ImportBlocks(Box::new(BlockImport {
                cached,
                first_block,
                received,
                seed,
                tokens: prompt,
                submission: remainder,
            }))
        }
    };
    let sent = engine.commands.try_send(command);
    let output = match sent {
        Err(TrySendError::Full(_)) => {
            RequestOutput::Fail(unavailable("engine command queue is full".to_owned()))
        }
        Err(TrySendError::Disconnected(_)) => {
            RequestOutput::Fail(unavailable("the worker is starting".to_owned()))
        }
        Ok(()) if finished => RequestOutput::End,
        Ok(()) => match admission_rx.await {
            Ok(Ok(_)) => return,
            // The stream is already accepted, so report `Unavailable` to trigger failover.
            Ok(Err(error @ SubmitError::QueueFull { .. })) => {
                RequestOutput::Fail(unavailable(error.to_string()))
            }
            Ok(Err(error)) => RequestOutput::Fail(admission_error(&error)),
            Err(_) => RequestOutput::Fail(unavailable("the worker is starting".to_owned())),
        },
    };
    outbox.try_send(output).ok();
}

fn record_outcome(source: &KvSource, outcome: &'static str) {
    let kind = if source.compute {
        "remote_prefill"
    } else {
        "pull"
    };
    metrics::counter!(Metric::WorkerRemoteKvRequests.name(), "kind" => kind, "outcome" => outcome)
        .increment(1);
}
