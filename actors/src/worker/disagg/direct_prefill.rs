//! Serves a request whose prompt another worker computes directly into the local engine's blocks.
//!
//! The prefill starts once the engine has allocated blocks for the uncached part of the prompt. If it
//! fails, the engine computes the prompt itself.

use std::sync::Arc;

use starling_cluster::transport::stream::RpcError;
use starling_engine::{BlockSink, DisaggPhase};
use starling_kv_transport::HeldBlocks;
use starling_protocol::disagg::KvSource;
use starling_protocol::generate::GenerateFrame;
use starling_telemetry::request_span;
use tokio::sync::mpsc;
use tracing::field::Empty;

use super::outcome::record_outcome;
use crate::engine_handle::command::{BlockReservation, EngineCommand};
use crate::engine_handle::migration::{InboundMigration, MigratedBlocks};
use crate::engine_handle::request::{AdmissionReceiver, ChoiceInput, EngineRequest, RequestOutput};
use crate::transfer::direct::DirectRoute;
use crate::transfer::direct::pool::PromptBlocks;
use crate::transfer::{LeaseOutcome, TransferPeer};
use crate::worker::remote_kv::{RemoteKvRequest, send_command, wait_for_admission};

/// Returns the direct path from `source`, if it is to prefill and there is one.
pub(super) async fn find_route(
    request: &RemoteKvRequest,
    source: &KvSource,
) -> Option<Arc<DirectRoute>> {
    // Only a lease carries the output of the source, which has the prompt's logits.
    if !source.compute || request.spec.sampling.prompt_logprobs.is_some() {
        return None;
    }

    let direct = request.worker.direct.get()?;
    let peer = TransferPeer {
        worker: source.worker.clone(),
        incarnation: source.incarnation,
    };
    direct.paths.route_from(peer).await
}

/// Fails only if the local engine rejects the request.
pub(super) async fn run(
    request: &RemoteKvRequest,
    source: &KvSource,
    route: &DirectRoute,
) -> Result<(), RpcError> {
    if request.kv.pool.is_host_cache {
        run_external(request, source, route).await
    } else {
        run_in_process(request, source, route).await
    }
}

/// Submits the request first, because the engine allocates its own blocks.
async fn run_external(
    request: &RemoteKvRequest,
    source: &KvSource,
    route: &DirectRoute,
) -> Result<(), RpcError> {
    let (sink, mut allocated) = mpsc::channel(1);
    let sink = BlockSink::new(move |blocks| drop(sink.try_send(blocks)));

    let (mut engine_request, admission) = engine_request(request);
    engine_request.phases = vec![DisaggPhase::DirectDecode(sink)];
    let command = EngineCommand::Submit(Box::new(engine_request));
    send_command(&request.kv.engine, command)?;
    wait_for_admission(admission).await?;

    match allocated.recv().await {
        Some(blocks) => _ = receive(request, source, route, blocks).await,
        // The engine had the prompt cached, or too little room to load it.
        None => record_outcome(source, "not_loaded"),
    }
    Ok(())
}

/// Submits the request last, together with the blocks that have been filled for it.
async fn run_in_process(
    request: &RemoteKvRequest,
    source: &KvSource,
    route: &DirectRoute,
) -> Result<(), RpcError> {
    let blocks = fill_pool_blocks(request, source, route).await;

    let (engine_request, admission) = engine_request(request);
    let command = match blocks {
        Some(blocks) => EngineCommand::MigrateIn(Box::new(InboundMigration {
            engine_request,
            migrated_blocks: vec![blocks],
            paused_at: None,
            pending: Vec::new(),
        })),
        None => EngineCommand::Submit(Box::new(engine_request)),
    };
    send_command(&request.kv.engine, command)?;
    wait_for_admission(admission).await
}

async fn fill_pool_blocks(
    request: &RemoteKvRequest,
    source: &KvSource,
    route: &DirectRoute,
) -> Option<MigratedBlocks> {
    let RemoteKvRequest { kv, spec, .. } = request;
    let block_size = request.worker.model.card().block_size;
    let prompt = PromptBlocks::new(route.cache().clone(), block_size, spec);

    let hashes = request.block_hashes(&spec.prompt[..prompt.num_tokens]);
    let num_partial = prompt.len() - hashes.len();
    let tokens = spec.prompt.as_slice().into();
    let reservation = kv.engine.reserve_blocks(hashes, tokens, num_partial).await;
    let Ok(Some(BlockReservation { cached, reserved })) = reservation else {
        record_outcome(source, "no_capacity");
        return None;
    };

    // Less than a block is not worth a round trip.
    if reserved.block_ids().len() == num_partial {
        record_outcome(source, "not_loaded");
        return None;
    }

    let blocks = prompt.destination(&kv.pool.memory, cached.block_ids().len(), reserved);
    let Some(blocks) = blocks.map(Arc::new) else {
        record_outcome(source, LeaseOutcome::Failed.label());
        return None;
    };
    if !receive(request, source, route, blocks.clone()).await {
        return None;
    }

    Some(MigratedBlocks {
        cached,
        received: Some(Arc::into_inner(blocks)?.into_guard()),
        num_computed_tokens: prompt.num_tokens,
    })
}

/// Has `source` compute the prompt into `blocks`, and records the outcome. Returns whether all arrived.
async fn receive(
    request: &RemoteKvRequest,
    source: &KvSource,
    route: &DirectRoute,
    blocks: Arc<dyn HeldBlocks>,
) -> bool {
    let mut context = request.context.clone();
    let span = request_span!(
        context.trace_parent.as_deref(),
        "kv_transfer",
        otel.kind = "client",
        starling.kv.source = %source.worker,
        starling.kv.blocks = i64::try_from(blocks.blocks().len()).ok(),
        starling.kv.bytes = Empty,
    );
    starling_telemetry::inject_trace_parent(&span, &mut context.trace_parent);

    // The local engine would report the transferred blocks as cached, and samples the first token.
    let forward_cached_tokens = |mut frame: GenerateFrame| {
        frame.tokens.clear();
        frame.finish = None;
        request.outbox.try_send(RequestOutput::Frame(frame)).ok();
    };
    let result = route
        .prefill(&request.spec, context, blocks, forward_cached_tokens)
        .await;
    match result {
        Ok(num_bytes) => {
            span.record("starling.kv.bytes", i64::try_from(num_bytes).ok());
            record_outcome(source, "complete");
        }
        Err(outcome) => {
            let outcome = outcome.label();
            tracing::info!(request = %request.context.request, source = %source.worker, outcome, "direct KV transfer failed; recomputing the prompt");
            starling_telemetry::record_error(&span, outcome);
            record_outcome(source, outcome);
        }
    }
    result.is_ok()
}

fn engine_request(request: &RemoteKvRequest) -> (EngineRequest, AdmissionReceiver) {
    let choice = ChoiceInput {
        choice: 0,
        tokens: request.spec.prompt.as_slice().into(),
        num_output_tokens: 0,
    };
    EngineRequest::new(
        request.key,
        request.seed,
        vec![choice],
        request.spec.clone(),
        &request.context,
        request.outbox.clone(),
    )
}
