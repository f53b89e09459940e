//! Starts a request: selects a model version, charges the rate limit and dispatches it to a worker.

use std::collections::BTreeSet;
use std::sync::Arc;

use starling_cluster::transport::stream::Context;
use starling_ids::RequestId;
use starling_protocol::constraints::RoutingConstraints;
use starling_protocol::generate::{GenerateError, NO_DEADLINE};
use starling_protocol::model::ServedModel;
use starling_protocol::version_selection;
use tokio::time::{Instant, timeout_at};
use twox_hash::XxHash3_64;

use super::dispatcher::RequestDispatcher;
use super::generate_call::GenerateCall;
use super::response_stream::GenerateStream;
use super::route_request::RouteRequestBuilder;
use super::state::ClientState;
use crate::catalog::cache::MODEL_WAIT_TIMEOUT;
use crate::rate_limit::limiter::ChargeRequest;

pub(super) async fn generate(
    client: &Arc<ClientState>,
    mut call: GenerateCall,
) -> Result<GenerateStream, GenerateError> {
    let deadline = Instant::now() + call.time_left.min(NO_DEADLINE);
    let wait_deadline = deadline.min(Instant::now() + MODEL_WAIT_TIMEOUT);
    client
        .catalog_cache
        .wait_for_model(&call.spec.model, wait_deadline)
        .await;
    let ServedModel { card, version, .. } = select_version(client, &call)?;
    call.spec.version = Some(version);
    let request = ChargeRequest {
        tenant: &call.tenant,
        per_minute: call.tokens_per_minute,
        spec: &call.spec,
        part: &call.part,
        context_length: card.context_length,
    };
    let charged = timeout_at(deadline, client.rate_limiter.admit(request)).await;
    let charge = charged.map_err(|_| GenerateError::Deadline)??;
    let route_builder = RouteRequestBuilder::new(&call.spec, &card);
    let route_request = route_builder.build(&call);
    // The sub-requests of an API request (several prompts or `n > 1`) share a request ID. Make it
    // unique, because workers identify migrations and KV transfers by it.
    let id = RequestId(call.request.0 ^ (u128::from(call.part.index) << 96));
    let mut context = Context::new(id, call.time_left);
    context.trace_parent = call.trace_parent;
    context.baggage = call.baggage;
    context.tenant = call.tenant;
    context.priority = call.priority;
    let mut dispatcher = RequestDispatcher::new(
        client.clone(),
        route_request,
        route_builder,
        call.spec,
        context,
        deadline,
    );
    dispatcher.trace = call.trace;
    let attempt = dispatcher.dispatch().await?;
    Ok(GenerateStream::new(attempt, dispatcher, charge))
}

/// Selects the model version that the request specifies, or else one whose context length fits the
/// prompt.
fn select_version(client: &ClientState, call: &GenerateCall) -> Result<ServedModel, GenerateError> {
    let spec = &call.spec;
    let name = &spec.model;
    let catalog = client.catalog_cache.catalog();
    let constraints = RoutingConstraints {
        adapter: spec.adapter.clone(),
        ..call.constraints.clone()
    };
    let mut candidates = catalog.eligible_versions(name, &constraints);
    candidates.retain(|served| spec.version.is_none_or(|version| version == served.version));
    let context_length = |served: &ServedModel| served.card.context_length as usize;
    let Some(max_context_length) = candidates.iter().map(context_length).max() else {
        return Err(if client.catalog_cache.is_known_model(name) {
            GenerateError::Unavailable(format!(
                "the workers for `{name}` are starting or shutting down"
            ))
        } else {
            GenerateError::UnknownModel(name.clone())
        });
    };
    if let Some(adapter) = &spec.adapter {
        let available: BTreeSet<&str> = catalog
            .versions(name)
            .flat_map(|(_, model)| model.adapters())
            .collect();
        if !available.contains(adapter.as_str()) {
            let available = available.into_iter().map(str::to_owned).collect();
            return Err(GenerateError::UnknownAdapter {
                model: name.clone(),
                adapter: adapter.clone(),
                available,
            });
        }
    }
    let key = match &call.session {
        Some(session) => XxHash3_64::oneshot(session.as_bytes()),
        None => call.request.0 as u64,
    };
    version_selection::rank(&mut candidates, key);
    let prompt_len = spec.prompt.len();
    candidates
        .into_iter()
        .find(|served| prompt_len < context_length(served))
        .ok_or(GenerateError::ContextLength {
            prompt: prompt_len,
            context: max_context_length,
        })
}
