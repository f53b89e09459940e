//! Serves a request whose prompt another worker computes directly into the local engine's blocks.
//!
//! The request goes to the engine first. Once that has allocated blocks for the uncached part of
//! the prompt, the prefill starts. If it fails, the engine computes the prompt itself.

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
use crate::engine_handle::command::EngineCommand;
use crate::engine_handle::request::{ChoiceInput, EngineRequest, RequestOutput};
use crate::transfer::TransferPeer;
use crate::transfer::direct::DirectRoute;
use crate::worker::remote_kv::{RemoteKvRequest, send_command, wait_for_admission};

/// Returns the direct path from `source`, if it is to prefill and there is one.
pub(super) async fn find_route(
    request: &RemoteKvRequest,
    source: &KvSource,
) -> Option<Arc<DirectRoute>> {
    let direct = request.worker.direct.get().filter(|_| source.compute)?;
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
    let Some(blocks) = submit(request).await? else {
        // The engine had the prompt cached, or too little room to load it.
        record_outcome(source, "not_loaded");
        return Ok(());
    };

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
    match route
        .prefill(&request.spec, context, blocks, forward_cached_tokens)
        .await
    {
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
    Ok(())
}

/// Submits the request. Returns the blocks that the engine wants filled, if any.
async fn submit(request: &RemoteKvRequest) -> Result<Option<Arc<dyn HeldBlocks>>, RpcError> {
    let choice = ChoiceInput {
        choice: 0,
        tokens: request.spec.prompt.as_slice().into(),
        num_output_tokens: 0,
    };
    let (mut engine_request, admission) = EngineRequest::new(
        request.key,
        request.seed,
        vec![choice],
        request.spec.clone(),
        &request.context,
        request.outbox.clone(),
    );

    let (sink, mut blocks) = mpsc::channel(1);
    let sink = BlockSink::new(move |blocks| drop(sink.try_send(blocks)));
    engine_request.phases = vec![DisaggPhase::DirectDecode(sink)];
    send_command(
        &request.kv.engine,
        EngineCommand::Submit(Box::new(engine_request)),
    )?;
    wait_for_admission(admission).await?;

    Ok(blocks.recv().await)
}
