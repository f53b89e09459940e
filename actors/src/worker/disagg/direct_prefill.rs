//! Serves a request whose prompt another worker computes directly into the local engine's blocks.
//!
//! The prefill starts once the engine has allocated blocks for the uncached part of the prompt. If it
//! fails, the engine computes the prompt itself.

use std::sync::Arc;

use starling_cluster::transport::stream::RpcError;
use starling_engine::{BlockSink, DisaggPhase};
use starling_kv_transport::HeldBlocks;
use starling_protocol::disagg::KvSource;
use tokio::sync::mpsc;

use super::outcome::record_outcome;
use crate::engine_handle::command::EngineCommand;
use crate::engine_handle::request::{AdmissionReceiver, ChoiceInput, EngineRequest, RequestOutput};
use crate::transfer::{BlockQuery, Purpose, Route, SequenceEvent, TransferOutcome, TransferSpan};
use crate::worker::remote_kv::{RemoteKvRequest, send_command, wait_for_admission};

/// Returns the direct path from `source`, if it is to prefill and there is one.
pub(super) async fn find_route(request: &RemoteKvRequest, source: &KvSource) -> Option<Arc<Route>> {
    // Prompt logprobs need logits, so the engine would not load the blocks.
    if !source.compute || request.spec.sampling.prompt_logprobs.is_some() {
        return None;
    }

    let direct = request.worker.direct.get()?;
    direct.paths.route_from(source.into()).await
}

/// Fails only if the local engine rejects the request.
/// The request is submitted first, because the engine allocates its own blocks.
pub(super) async fn run(
    request: &RemoteKvRequest,
    source: &KvSource,
    route: &Route,
) -> Result<(), RpcError> {
    let (sink, mut allocated) = mpsc::channel(1);
    let sink = BlockSink::new(move |blocks| drop(sink.try_send(blocks)));

    let (mut engine_request, admission) = engine_request(request);
    engine_request.phases = vec![DisaggPhase::DirectDecode(sink)];
    let command = EngineCommand::Submit(Box::new(engine_request));
    send_command(&request.kv.engine, command)?;
    wait_for_admission(admission).await?;

    match allocated.recv().await {
        Some(blocks) => receive(request, source, route, blocks).await,
        // The engine had the prompt cached, or too little room to load it.
        None => record_outcome(source, "not_loaded"),
    }
    Ok(())
}

/// Has `source` compute the prompt into `blocks`, and records the outcome.
async fn receive(
    request: &RemoteKvRequest,
    source: &KvSource,
    route: &Route,
    blocks: Arc<dyn HeldBlocks>,
) {
    let query = BlockQuery {
        purpose: Purpose::Prefill,
        spec: request.spec.clone(),
        choice: Some(0),
        first_block: 0,
        max_blocks: 0,
    };
    // The local engine would report the transferred blocks as cached, and samples the first token.
    let forward_cached_tokens = |event| {
        if let SequenceEvent::Frame(mut frame) = event {
            frame.tokens.clear();
            frame.finish = None;
            request.outbox.try_send(RequestOutput::Frame(frame)).ok();
        }
    };

    let (span, context) = TransferSpan::start(&request.context, &source.worker);
    let received = route
        .receive(query, context, None, blocks, forward_cached_tokens)
        .await;
    span.finish(received);

    let outcome = received.outcome.label();
    record_outcome(source, outcome);
    if received.outcome != TransferOutcome::Complete {
        tracing::info!(request = %request.context.request, source = %source.worker, outcome, "direct KV transfer failed; recomputing the prompt");
    }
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
