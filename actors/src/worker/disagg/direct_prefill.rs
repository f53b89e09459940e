//! Serves a request whose prompt another worker computes directly into the local engine's blocks.
//!
//! The prefill starts once the engine has allocated blocks for the uncached part of the prompt. If it
//! fails, the engine computes the prompt itself.

use std::sync::Arc;

use starling_cluster::transport::stream::RpcError;
use starling_engine::{BlockSink, DisaggPhase};
use starling_protocol::disagg::KvSource;
use tokio::sync::mpsc;

use super::outcome::record_outcome;
use crate::transfer::{
    BlockQuery, CacheEndpoint, Purpose, Route, SequenceEvent, TransferOutcome, TransferSpan,
};
use crate::worker::engine_handle::handle::EngineHandle;
use crate::worker::engine_handle::request::{EngineRequest, RequestOutput};

/// Returns the direct path from `source`, if it is to prefill and there is one.
pub(super) async fn find_route(
    direct: Option<Arc<CacheEndpoint>>,
    source: &KvSource,
) -> Option<Arc<Route>> {
    let direct = direct.filter(|_| source.compute)?;
    direct.paths.route_from(source.into()).await
}

/// Has `source` compute the prompt, and records the outcome. The request is submitted first,
/// because the engine allocates its own blocks.
pub(super) async fn run(
    engine: &EngineHandle,
    request: EngineRequest,
    source: &KvSource,
    route: &Route,
) -> Result<(), RpcError> {
    let query = BlockQuery {
        purpose: Purpose::Prefill,
        spec: request.spec.clone(),
        choice: Some(0),
        first_block: 0,
        max_blocks: 0,
    };
    let context = request.context.clone();
    let outbox = request.outbox.clone();

    let (sink, mut allocated) = mpsc::channel(1);
    let sink = BlockSink::new(move |blocks| drop(sink.try_send(blocks)));
    engine.submit(request, vec![DisaggPhase::DirectDecode(sink)])?;
    let Some(blocks) = allocated.recv().await else {
        // The engine had the prompt cached or too little room to load it, or rejected the request.
        record_outcome(source, "not_loaded");
        return Ok(());
    };

    // The local engine would report the transferred blocks as cached, and samples the first token.
    let forward_cached_tokens = |event| {
        if let SequenceEvent::Frame(mut frame) = event {
            frame.tokens.clear();
            frame.finish = None;
            outbox.try_send(RequestOutput::Frame(frame)).ok();
        }
    };

    let (span, sender_context) = TransferSpan::start(&context, &source.worker);
    let received = route
        .receive(query, sender_context, None, blocks, forward_cached_tokens)
        .await;
    span.finish(received);

    let outcome = received.outcome.label();
    record_outcome(source, outcome);
    if received.outcome != TransferOutcome::Complete {
        tracing::info!(request = %context.request, source = %source.worker, outcome, "direct KV transfer failed; recomputing the prompt");
    }
    Ok(())
}
