//! Builds the backend request of a prompt, for every endpoint.

use starling_protocol::decision_trace::DecisionTrace;
use starling_protocol::generate::{BatchPart, GenerateSpec, NO_DEADLINE};
use starling_protocol::generate_call::GenerateCall;
use starling_protocol::routing::ClientTimeouts;

use crate::RequestIdentity;
use crate::admit::admission::AdmissionPermit;
use crate::http::routing_headers::RoutingHeaders;
use crate::state::{AppState, RequestContext};

pub(crate) fn build_call(
    app: &AppState,
    context: &RequestContext,
    permit: &mut AdmissionPermit,
    identity: &RequestIdentity,
    routing: &RoutingHeaders,
    mut spec: GenerateSpec,
    is_streaming: bool,
) -> GenerateCall {
    spec.adapter.clone_from(&routing.adapter);
    GenerateCall {
        request: context.request_id,
        spec,
        part: BatchPart {
            is_buffered: !is_streaming,
            ..BatchPart::default()
        },
        time_left: NO_DEADLINE,
        timeouts: permit.client_timeouts(ClientTimeouts {
            idle: Some(app.config.stream_idle_timeout),
            ..routing.timeouts.to_client_timeouts(is_streaming)
        }),
        trace_parent: context.trace_parent.clone(),
        baggage: context.baggage.clone(),
        tenant: identity.tenant.clone(),
        priority: identity.priority,
        weight: identity.weight,
        tokens_per_minute: identity.tokens_per_minute,
        session: routing.session.clone(),
        ending: routing.initial_ending(),
        origin: Default::default(),
        constraints: routing.constraints.clone(),
        trace: routing.constraints.explain.then(DecisionTrace::default),
        attempts: context.record.attempts(),
        until_routed: context.until_routed.clone(),
    }
}
