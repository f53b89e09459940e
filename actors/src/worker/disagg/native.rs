//! The decode side of native disaggregation: obtains a ticket from the prefill worker for each
//! choice, then submits the request. The engines transfer the KV blocks themselves.
//!
//! A lease's age is counted from before the prefill was requested. That needs no clock agreement
//! and holds however long either node was paused.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::{OpenedStream, RpcError, RpcErrorKind, StreamError};
use starling_engine::DisaggPhase;
use starling_engine::interface::native_disagg::{NativeDisaggSupport, NativePhase, PrefillTicket};
use starling_ids::RequestId;
use starling_metrics::Metric;
use starling_protocol::attempt_log::without_details;
use starling_protocol::disagg::KvSource;
use starling_protocol::endpoints;
use starling_protocol::generate::WorkerRequest;
use starling_protocol::routing::{INTERRUPTED_PARAM, PREFILL_WORKER_PARAM};
use tokio::time::timeout;

use crate::transfer::encoding::encode;
use crate::worker::engine_handle::handle::EngineHandle;
use crate::worker::engine_handle::request::EngineRequest;

/// The opening message of a native prefill stream.
#[derive(Serialize, Deserialize)]
pub(crate) struct PrefillRequest {
    pub(crate) request: WorkerRequest,
    pub(crate) choice: u32,
    pub(crate) group: String,
}

/// The only frame of a native prefill stream, which ends when the prefill does.
#[derive(Serialize, Deserialize)]
pub(crate) struct TicketFrame {
    pub(crate) params: String,
    pub(crate) lease: Duration,
}

/// A request whose prompt is computed by the engine of `source`.
pub(crate) struct NativeDecode {
    pub(crate) mesh: Mesh,
    pub(crate) engine: Arc<EngineHandle>,
    pub(crate) support: NativeDisaggSupport,
    pub(crate) source: KvSource,
    pub(crate) is_continuation: bool,
}

impl NativeDecode {
    pub(crate) async fn run(self, request: EngineRequest) -> Result<(), RpcError> {
        let id = request.context.request;
        let prefills = request
            .choices
            .iter()
            .map(|input| self.request_ticket(&request, input.choice));
        let result = timeout(self.support.lease, try_join_all(prefills)).await;
        let result = result.unwrap_or_else(|_| {
            Err(RpcError::unavailable(
                "no response within --native-lease-secs",
            ))
        });

        let outcome = if result.is_ok() { "complete" } else { "failed" };
        metrics::counter!(Metric::WorkerRemoteKvRequests.name(), "kind" => "native_prefill", "outcome" => outcome)
            .increment(1);

        let prefills =
            result.or_else(|error| self.handle_failure(id, error).map(|()| Vec::new()))?;
        let (phases, mut streams): (Vec<_>, Vec<_>) = prefills.into_iter().unzip();
        self.engine.submit(request, phases)?;

        // SGLang issues the ticket before it prefills, so the streams must stay open.
        let prefills = streams.iter_mut().map(wait_for_end);
        match try_join_all(prefills).await {
            Ok(_) => Ok(()),
            Err(error) => self.handle_failure(id, error),
        }
    }

    /// Fails unless the local engine can compute the prompt.
    fn handle_failure(&self, request: RequestId, error: RpcError) -> Result<(), RpcError> {
        let source = &self.source.worker;
        tracing::warn!(%request, %source, error = without_details(&error.message), "native prefill failed");
        if self.support.requires_remote_prefill {
            return Err(relay_error(error));
        }
        Ok(())
    }

    async fn request_ticket(
        &self,
        request: &EngineRequest,
        choice: u32,
    ) -> Result<(DisaggPhase, OpenedStream), RpcError> {
        let requested_at = Instant::now();
        let KvSource {
            worker,
            incarnation,
            ..
        } = &self.source;

        let prefill = PrefillRequest {
            request: WorkerRequest {
                spec: request.spec.clone(),
                worker: worker.clone(),
                incarnation: *incarnation,
                source: None,
                migrate_from: None,
                supports_migration: false,
                is_continuation: self.is_continuation,
            },
            choice,
            group: self.support.group.clone(),
        };
        let body = encode(&prefill);

        let endpoint = endpoints::worker_native_prefill(worker.index);
        let context = request.context.clone();
        let opening = self
            .mesh
            .open(&worker.node, *incarnation, &endpoint, context, body);
        let mut stream = opening.await.map_err(to_rpc_error)?;

        // The lease bounds the wait for the ticket, and the request's lifetime bounds the rest.
        stream.rx.set_inactivity_timeout(None);
        let frame = stream.rx.recv().await;
        let frame = frame.ok_or_else(|| RpcError::unavailable("the engine holds no blocks"))?;
        let frame = frame.map_err(to_rpc_error)?;
        let frame: TicketFrame = starling_codec::decode(&frame)
            .map_err(|error| RpcError::internal(error.to_string()))?;

        let expires_at = requested_at + frame.lease.min(self.support.lease);
        let ticket = PrefillTicket::new(frame.params, expires_at);
        Ok((DisaggPhase::Native(NativePhase::Decode(ticket)), stream))
    }
}

async fn wait_for_end(stream: &mut OpenedStream) -> Result<(), RpcError> {
    let end = stream.rx.recv().await.transpose();
    end.map(drop).map_err(to_rpc_error)
}

fn to_rpc_error(error: StreamError) -> RpcError {
    match error {
        StreamError::Rejected(error) | StreamError::Failed(error) => error,
        other => RpcError::unavailable(other.to_string()),
    }
}

/// Converts a prefill worker's error so that the client does not attribute it to this worker.
fn relay_error(error: RpcError) -> RpcError {
    let kind = match error.kind {
        RpcErrorKind::Invalid => return error,
        _ if error.param.as_deref() == Some(INTERRUPTED_PARAM) => return error,
        RpcErrorKind::Overloaded | RpcErrorKind::Draining => error.kind,
        _ => RpcErrorKind::Unavailable,
    };
    RpcError {
        kind,
        message: format!("remote prefill failed: {}", error.message),
        param: Some(PREFILL_WORKER_PARAM.to_owned()),
        ..error
    }
}

#[cfg(test)]
mod tests {
    use starling_golden::{Fixtures, json};

    use super::*;

    #[test]
    fn golden_native_prefill_messages() {
        let sampling = json!({
            "temperature": 0.5, "top_p": 0.75, "top_k": 11, "min_p": 0.25, "seed": 12,
            "repetition_penalty": 1.5, "presence_penalty": 0.125, "frequency_penalty": 0.375,
            "logit_bias": [], "prompt_logprobs": null, "extra": {}, "is_seed_generated": false,
            "omitted": 0,
        });
        let spec = json!({
            "model": "m", "prompt": [1, 0, 0, 0], "choices": 2, "sampling": sampling,
            "stop": {"max_tokens": 3, "min_tokens": 4, "token_ids": [5], "ignore_eos": true},
            "logprobs": 6, "cache_salt": "salt", "adapter": "lora", "adapter_digest": "digest",
            "partial_outputs": [], "structured_output": null, "version": 7, "codec": "Gateway",
            "media": [],
        });
        let request = json!({
            "spec": spec, "worker": {"node": "a", "index": 8}, "incarnation": 9, "source": null,
            "migrate_from": null, "supports_migration": false, "is_continuation": false,
        });
        Fixtures::check("native_prefill", |fixtures| {
            let request = json!({"request": request, "choice": 10, "group": "b"});
            fixtures.positional::<PrefillRequest>("request", request);
            let ticket = json!({"params": "a", "lease": {"secs": 1, "nanos": 2}});
            fixtures.positional::<TicketFrame>("ticket", ticket);
        });
    }

    #[test]
    fn prefill_rejections_keep_their_kind() {
        for (kind, param) in [
            (RpcErrorKind::Invalid, None),
            (RpcErrorKind::Overloaded, Some(PREFILL_WORKER_PARAM)),
            (RpcErrorKind::Draining, Some(PREFILL_WORKER_PARAM)),
        ] {
            let error = relay_error(to_rpc_error(StreamError::Failed(RpcError::new(kind, "no"))));
            assert_eq!((error.kind, error.param.as_deref()), (kind, param));
        }
    }
}
