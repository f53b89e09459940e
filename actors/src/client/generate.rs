//! One request from its call to its stream: what is asked of the router and of the worker.
//!
//! Called by [`super::ClusterClient::generate`]. The way from there is [`super::dispatcher`].

use std::collections::BTreeSet;
use std::sync::Arc;

use starling_cluster::transport::stream::Context;
use starling_ids::RequestId;
use tokio::time::Instant;
use tokio::time::timeout_at;
use twox_hash::XxHash3_64;

use super::request::Call;
use super::response_stream::GenerateStream;
use super::state::Inner;
use crate::catalog::cache::REACH_WAIT;
use crate::rate_limit::limiter::ChargeRequest;
use super::dispatcher::Journey;
use super::route_request::Hashing;
use starling_protocol::constraints::Wishes;
use starling_protocol::generate::GenerateError;
use starling_protocol::generate::NO_DEADLINE;
use starling_protocol::model::ServedModel;
use starling_protocol::version_selection;

pub(super) async fn generate(inner: &Arc<Inner>, mut call: Call) -> Result<GenerateStream, GenerateError> {
    let deadline = Instant::now() + call.time_left.min(NO_DEADLINE);
    inner.view.reach(&call.spec.model, deadline.min(Instant::now() + REACH_WAIT)).await;
    let ServedModel { card, version, .. } = select_version(inner, &call)?;
    call.spec.version = Some(version);
    let request = ChargeRequest {
        tenant: &call.tenant,
        per_minute: call.budget,
        spec: &call.spec,
        part: &call.part,
        context_length: card.context_length,
    };
    let paid = timeout_at(deadline, inner.budgets.pay(request)).await;
    let charge = paid.map_err(|_| GenerateError::Deadline)??;
    let hashing = Hashing::of(&call.spec, &card);
    let ask = hashing.question(&call);
    // Workers identify migrations and KV transfers by this id, so each call of a batch needs its own.
    let id = RequestId(call.request.0 ^ (u128::from(call.part.index) << 96));
    let mut context = Context::new(id, call.time_left);
    context.trace_parent = call.trace_parent;
    context.baggage = call.baggage;
    context.tenant = call.tenant;
    context.priority = call.priority;
    let mut journey = Journey::new(inner.clone(), ask, hashing, call.spec, context, deadline);
    journey.slip = call.slip;
    let (opened, routed) = journey.begin().await?;
    Ok(GenerateStream::new(opened, routed, journey).metered(charge))
}

/// Selects the model version for a call: the one it names, or else one whose context fits the prompt.
fn select_version(inner: &Inner, call: &Call) -> Result<ServedModel, GenerateError> {
    let spec = &call.spec;
    let name = &spec.model;
    let catalog = inner.view.catalog();
    let constraints = Wishes { adapter: spec.adapter.clone(), ..call.wishes.clone() };
    let mut candidates = catalog.eligible_versions(name, &constraints);
    candidates.retain(|served| spec.version.is_none_or(|version| version == served.version));
    let Some(context) = candidates.iter().map(|served| served.card.context_length as usize).max() else {
        return Err(if inner.view.is_known_model(name) {
            GenerateError::Unavailable(format!("the workers of `{name}` are starting or leaving"))
        } else {
            GenerateError::UnknownModel(name.clone())
        });
    };
    if let Some(adapter) = &spec.adapter {
        let known: BTreeSet<&str> = catalog.versions(name).flat_map(|(_, model)| model.adapters()).collect();
        if !known.contains(adapter.as_str()) {
            let known = known.into_iter().map(str::to_owned).collect();
            return Err(GenerateError::UnknownAdapter { model: name.clone(), adapter: adapter.clone(), known });
        }
    }
    let key = call.session.as_ref().map_or(call.request.0 as u64, |session| XxHash3_64::oneshot(session.as_bytes()));
    version_selection::rank(&mut candidates, key);
    let prompt = spec.prompt.len();
    let fitting = candidates.into_iter().find(|served| prompt < served.card.context_length as usize);
    fitting.ok_or(GenerateError::ContextLength { prompt, context })
}
