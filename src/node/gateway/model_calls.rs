//! Serves the SDK's model clients with this node's gateway.

use std::time::Duration;

use futures::future::{Either, select};
use futures::stream::BoxStream;
use futures::{StreamExt, TryFutureExt, TryStreamExt};
use serde_json::Value;
use starling_gateway::{ApiError, InProcessClient, InProcessRequest};
use starling_sdk::{Endpoint, Mesh, ModelApi, ModelCall, RpcError, RpcErrorKind, current_call};
use tokio::time::sleep;

/// A request that the gateway rejects within this time may be tried on another one. After it, the
/// stream is accepted, because a request can be queued for longer than a stream may wait for that.
const REJECTION_WINDOW: Duration = Duration::from_secs(1);

/// Replaces the handler of an earlier gateway on this node.
pub(crate) fn serve(mesh: &Mesh, gateway: InProcessClient) {
    // The gateway has its own concurrency limit.
    let endpoint = Endpoint::new(mesh, ModelCall::endpoint()).max_in_flight(usize::MAX);
    endpoint.serve_stream_unlisted(move |call| handle(gateway.clone(), call));
}

async fn handle(
    gateway: InProcessClient,
    call: ModelCall,
) -> Result<BoxStream<'static, Result<Value, RpcError>>, RpcError> {
    let request = to_request(call)?;
    let responding = Box::pin(async move { gateway.call(request).await });

    let documents = match select(responding, Box::pin(sleep(REJECTION_WINDOW))).await {
        Either::Left((response, _)) => response.map_err(to_rpc_error)?,
        Either::Right(((), responding)) => responding.try_flatten_stream().boxed(),
    };
    Ok(documents.map_err(to_rpc_error).boxed())
}

fn to_request(call: ModelCall) -> Result<InProcessRequest, RpcError> {
    let body: Value = starling_codec::decode(&call.body)
        .map_err(|error| RpcError::invalid(format!("the request has no JSON form: {error}")))?;
    let inbound = current_call().ok_or_else(|| RpcError::internal("the call has no context"))?;
    let context = inbound.child();

    Ok(InProcessRequest {
        path: match call.api {
            ModelApi::Chat => "/v1/chat/completions",
            ModelApi::Completions => "/v1/completions",
        },
        body: body.to_string().into(),
        tenant: context.tenant,
        priority: context.priority,
        session: call.session,
        time_left: context.time_left,
        trace_parent: context.trace_parent,
        baggage: context.baggage,
    })
}

fn to_rpc_error(error: ApiError) -> RpcError {
    let kind = match error.status.as_u16() {
        404 => RpcErrorKind::NotFound,
        408 | 504 => RpcErrorKind::DeadlineExceeded,
        429 => RpcErrorKind::Overloaded,
        400..500 => RpcErrorKind::Invalid,
        503 => RpcErrorKind::Unavailable,
        _ => RpcErrorKind::Internal,
    };
    let to_ms = |delay: Duration| u64::try_from(delay.as_millis()).ok();
    RpcError {
        kind,
        message: error.message,
        param: error.param,
        retry_after_ms: error.retry_after.and_then(to_ms),
    }
}
