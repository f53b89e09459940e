//! The native prefill endpoint: computes one choice's prompt for a decode worker and sends it the
//! engine's ticket. Closing the stream cancels the prefill.

use std::sync::Arc;

use bytes::Bytes;
use starling_cluster::transport::stream::{Context, IncomingStream, RpcError, StreamTx};
use starling_engine::DisaggPhase;
use starling_engine::interface::native_disagg::NativePhase;
use starling_telemetry::request_span;
use tokio::sync::oneshot;

use super::generate::validate_request;
use crate::transfer::encoding::encode;
use crate::worker::context::{InFlightGuard, WorkerContext};
use crate::worker::disagg::native::{PrefillRequest, TicketFrame};
use crate::worker::engine_handle::request::RequestOutput;
use crate::worker::errors::{adapter_error, restarting};

pub(super) async fn open(worker: Arc<WorkerContext>, incoming: IncomingStream) {
    match worker.engine_handle.get() {
        // If the worker has stopped, dropping the task fails the stream.
        Some(engine) => _ = engine.tasks.spawn(serve(worker, incoming)),
        None => incoming.acceptor.reject(restarting()),
    }
}

async fn serve(worker: Arc<WorkerContext>, incoming: IncomingStream) {
    let Some((tx, _rx)) = incoming.acceptor.accept(Bytes::new()) else {
        return;
    };
    let mut context = incoming.context;
    let span = request_span!(
        context.trace_parent.as_deref(),
        "prefill",
        otel.kind = "server",
        starling.worker = %worker.id,
    );
    starling_telemetry::inject_trace_parent(&span, &mut context.trace_parent);
    let result = tokio::select! {
        _ = tx.cancelled() => return,
        result = prefill(&worker, &context, &incoming.body, &tx) => result,
    };
    match result {
        Ok(()) => tx.end(),
        Err(error) => {
            starling_telemetry::record_error(&span, error.kind.label());
            tx.fail(error);
        }
    }
}

async fn prefill(
    worker: &Arc<WorkerContext>,
    context: &Context,
    body: &[u8],
    tx: &StreamTx,
) -> Result<(), RpcError> {
    let PrefillRequest {
        request,
        choice,
        group,
    } = starling_codec::decode(body).map_err(|error| {
        RpcError::internal(format!("failed to decode prefill request: {error}"))
    })?;
    let support = worker
        .model
        .native_disagg()
        .filter(|support| support.group == group);
    let support = support.ok_or_else(|| {
        RpcError::unavailable("the workers' --native-disaggregation groups differ")
    })?;

    // Counted before validation, so that a concurrent drain either waits or rejects the request.
    let in_flight = InFlightGuard::new(worker);
    let (engine, capabilities) = validate_request(worker, &request)?;

    if let Some(loading) = in_flight.lease_adapter(&request.spec, context.priority) {
        loading.await.map_err(adapter_error)?;
    }

    let seed = request.spec.hash_seed(capabilities.card.hash_seed);
    let (mut request, mut outputs) = engine.new_request(request.spec, seed, context.clone());
    request.choices.retain(|input| input.choice == choice);
    if request.choices.is_empty() {
        return Err(RpcError::invalid(format!(
            "the request has no unfinished choice {choice}"
        )));
    }

    let (ticket_tx, ticket_rx) = oneshot::channel();
    let on_ticket = Box::new(move |params| {
        ticket_tx.send(params).ok();
    });
    let phase = DisaggPhase::Native(NativePhase::Prefill(on_ticket));
    engine.submit(request, vec![phase])?;

    if let Ok(params) = ticket_rx.await {
        let lease = support.lease;
        let sent = tx.send(encode(&TicketFrame { params, lease })).await;
        sent.map_err(|error| RpcError::unavailable(error.to_string()))?;
    }

    loop {
        match outputs.recv().await.ok_or_else(restarting)? {
            RequestOutput::End => return Ok(()),
            RequestOutput::Fail(error) => return Err(error),
            // The decode engine emits the whole output, including the first token.
            _ => {}
        }
    }
}
