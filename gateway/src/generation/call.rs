//! Builds the backend request of a prompt, for every endpoint.

use starling_protocol::decision_trace::DecisionTrace;
use starling_protocol::generate::{BatchPart, GenerateSpec, NO_DEADLINE};
use starling_protocol::routing::ClientTimeouts;

use crate::admission::AdmissionPermit;
use crate::http::routing_headers::RoutingHeaders;
use crate::state::{AppState, RequestContext};
use crate::{BackendRequest, RequestIdentity};

pub(crate) fn build_call(
    app: &AppState,
    context: &RequestContext,
    permit: &mut AdmissionPermit,
    identity: &RequestIdentity,
    routing: &RoutingHeaders,
    mut spec: GenerateSpec,
    is_streaming: bool,
) -> BackendRequest {
    spec.adapter.clone_from(&routing.adapter);
    BackendRequest {
        request: context.request_id,
        spec,
        part: BatchPart {
            is_buffered: !is_streaming,
            ..BatchPart::default()
        },
        deadline: NO_DEADLINE,
        timeouts: permit.client_timeouts(ClientTimeouts {
            idle: Some(app.config.stream_idle_timeout),
            ..routing.timeouts.to_client_timeouts(is_streaming)
        }),
        trace_parent: context.trace_parent.clone(),
        baggage: context.baggage.clone(),
        identity: identity.clone(),
        session: routing.session.clone(),
        ending: routing.initial_ending(),
        origin: Default::default(),
        constraints: routing.constraints.clone(),
        decision_trace: routing.constraints.explain.then(DecisionTrace::default),
    }
}
