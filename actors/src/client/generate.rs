//! Starts a request: selects a model version, charges the rate limit and dispatches it to a worker.

use std::sync::Arc;

use starling_cluster::transport::stream::Context;
use starling_ids::{ModelId, RequestId};
use starling_protocol::adapters::{is_on_demand, versioned_name};
use starling_protocol::codec::Codec;
use starling_protocol::constraints::{RoutingConstraints, continues_across_weights};
use starling_protocol::generate::{GenerateError, NO_DEADLINE};
use starling_protocol::generate_call::GenerateCall;
use starling_protocol::model::{ModelCard, ModelVersion, ServedModel, VersionedModel};
use starling_protocol::version_selection;
use tokio::time::{Instant, timeout_at};

use super::dispatcher::RequestDispatcher;
use super::recovery::search::{Purpose, Search};
use super::request::ResumableRequest;
use super::request::route::{RouteRequestBuilder, refine_kind, require_token_media, selection_key};
use super::response_stream::GenerateStream;
use super::state::ClientState;
use crate::catalog::snapshot::{Catalog, MODEL_WAIT_TIMEOUT};
use crate::rate_limit::limiter::{ChargeRequest, RateLimiter};

pub(super) async fn generate(
    client: &Arc<ClientState>,
    rate_limiter: &Arc<RateLimiter>,
    mut call: GenerateCall,
) -> Result<GenerateStream, GenerateError> {
    let now = Instant::now();
    let time_left = call.time_left.min(NO_DEADLINE);
    let deadline = now + time_left;
    let wait_deadline = deadline.min(now + MODEL_WAIT_TIMEOUT);
    client
        .catalog_cache
        .wait_for_model(&call.spec.model, wait_deadline)
        .await;

    let card = pin_version(client, &mut call)?;
    if allows_weight_changes(&client.catalog_cache.catalog(), &card.id) {
        call.origin.enable_changes(&card);
    }

    let request = ChargeRequest {
        tenant: &call.tenant,
        per_minute: call.tokens_per_minute,
        spec: &call.spec,
        part: &call.part,
        context_length: card.context_length,
    };
    let charge = timeout_at(deadline, rate_limiter.admit(request))
        .await
        .map_err(|_| GenerateError::Deadline)??;

    let mut route_request = RouteRequestBuilder::new(&call.spec, &card).build(&call);
    refine_kind(&mut route_request, &client.catalog_cache.catalog());

    let has_media = !call.spec.media.is_empty();
    if has_media {
        require_token_media(&client.catalog_cache.catalog(), &mut route_request)?;
    }

    let may_load_adapter = call.spec.adapter.as_deref().is_some_and(is_on_demand);
    let is_engine_parsed = call.spec.codec != Codec::Gateway;
    if call.spec.codec.is_pass_through() {
        // The routing key is not made of tokens, so it must never reach an engine.
        call.spec.prompt = Vec::new();
    }

    // The sub-requests of an API request (several prompts or `n > 1`) share a request ID. Make it
    // unique, because workers identify migrations and KV transfers by it.
    let id = RequestId(call.request.0 ^ (u128::from(call.part.index) << 96));
    let mut context = Context::new(id, time_left);
    context.trace_parent = call.trace_parent;
    context.baggage = call.baggage;
    context.tenant = call.tenant;
    context.priority = call.priority;

    let now = now.into_std();
    let request = ResumableRequest::new(call.spec, route_request, card, context, call.origin, now);
    // Until its headers name the weights, a stream can still follow an update.
    let awaits_weights =
        !call.part.is_buffered && request.is_update_running(&client.catalog_cache.catalog());

    let mut dispatcher = RequestDispatcher::new(client.clone(), request, call.trace, call.attempts);
    let mut search = Search::new(Purpose::Start, None, dispatcher.started_at.into_std());
    let attempt = dispatcher.find_worker(&mut search).await?;
    call.until_routed.release();
    // The other choices would prefill the prompt again while its blocks are on their way.
    let awaits_blocks = call.part.precedes_choices && attempt.state.source.is_some();
    let stream = GenerateStream::new(attempt, dispatcher, call.ending, charge);
    // Only the engine can validate these requests, and its rejection must precede HTTP 200.
    let awaits_validation = is_engine_parsed || has_media || may_load_adapter;
    if awaits_blocks || awaits_validation || awaits_weights {
        return stream.wait_for_output().await;
    }
    Ok(stream)
}

/// Selects the model version that the request specifies, or else one whose context length fits the
/// prompt. Pins the request to that version and to one digest of its adapter.
fn pin_version(client: &ClientState, call: &mut GenerateCall) -> Result<ModelCard, GenerateError> {
    let catalog = client.catalog_cache.catalog();

    let is_registered = pin_registered_adapter(&catalog, call);

    // All sub-requests of an API request use the same weights.
    if let Some(weights) = call.origin.weights() {
        call.spec.version = Some(weights.version);
        call.spec.adapter_digest.clone_from(&weights.adapter_digest);

        let model = VersionedModel {
            name: call.spec.model.clone(),
            version: weights.version,
        };
        let tables = [&catalog.models, &catalog.paused, &catalog.draining];
        if let Some(model) = tables.into_iter().find_map(|models| models.get(&model)) {
            return Ok(model.card.clone());
        }
        // The dispatcher finds the successor of weights that are gone.
        if let Some(card) = call.origin.first_card() {
            call.spec.version = Some(ModelVersion::from_card(&card));
            return Ok(card);
        }
    }

    let spec = &call.spec;
    let name = &spec.model;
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

    if let Some(adapter) = &spec.adapter
        && !is_registered
    {
        check_adapter(&catalog, name, adapter, &call.tenant)?;
    }

    let key = selection_key(call.request, &call.tenant, call.session.as_deref());
    version_selection::rank(&mut candidates, key);
    let prompt_len = spec.prompt.len();
    let ServedModel { card, version, .. } = candidates
        .into_iter()
        .find(|served| prompt_len < context_length(served))
        .ok_or(GenerateError::ContextLength {
            prompt: prompt_len,
            context: max_context_length,
        })?;

    call.spec.adapter_digest = catalog
        .live_versions(name)
        .filter(|(other, _)| *other == version)
        .find_map(|(_, model)| model.select_adapter_digest(&constraints, key))
        .map(str::to_owned);
    call.spec.version = Some(version);
    Ok(card)
}

/// Returns whether all workers of `model` have opted in to responses that span several weights.
fn allows_weight_changes(catalog: &Catalog, model: &ModelId) -> bool {
    let mut workers = catalog.live_workers(model).peekable();
    workers.peek().is_some()
        && workers.all(|worker| continues_across_weights(&worker.attributes.labels))
}

/// Renames a registered adapter to `NAME@DIGEST`, and returns whether the request has one.
fn pin_registered_adapter(catalog: &Catalog, call: &mut GenerateCall) -> bool {
    let Some(name) = &mut call.spec.adapter else {
        return false;
    };
    let current = catalog.registered_adapter(&call.spec.model, name);
    let current = current.filter(|adapter| adapter.is_visible_to(&call.tenant));
    let digest = current.map(|adapter| &adapter.digest);
    let Some(digest) = call.origin.pin_registered_adapter(digest) else {
        return false;
    };

    call.constraints.adapter_base = current.and_then(|adapter| adapter.base.clone());
    *name = versioned_name(name, &digest);
    true
}

/// Checks that a routable or paused worker of `model` has `adapter`.
fn check_adapter(
    catalog: &Catalog,
    model: &ModelId,
    adapter: &str,
    tenant: &str,
) -> Result<(), GenerateError> {
    let mut workers = catalog.live_workers(model);
    if !is_on_demand(adapter)
        && workers.any(|worker| worker.status().adapters.contains_key(adapter))
    {
        return Ok(());
    }
    let parents = catalog.adapter_parents.get(adapter);
    if parents.is_some_and(|parents| parents.contains(model)) {
        let reason = format!("adapter `{adapter}` has no available worker");
        return Err(GenerateError::Unavailable(reason));
    }
    let available = catalog.adapters(model, tenant);
    Err(GenerateError::UnknownAdapter {
        model: model.clone(),
        adapter: adapter.to_owned(),
        available: available.into_iter().map(str::to_owned).collect(),
    })
}
