//! Admit: takes an HTTP request, and gives an [`AdmittedRequest`].
//!
//! The caller is authenticated and charged before the body is read, and the body is parsed before
//! the request waits for its model.

use std::pin::pin;

use axum::body::Body;
use bytes::Bytes;
use hyper::Request;
use starling_ids::ModelId;
use starling_protocol::origin::ResponseOrigin;

use super::cold_start;
use super::source::{ApiRequest, BodyParser, RequestSource};
use crate::admit::admission::AdmissionPermit;
use crate::admit::auth::identity::{Caller, RequestIdentity, header_priority};
use crate::chat::request::ResponseMode;
use crate::chat::request::generation::GenerationRequest;
use crate::chat::validate::invalid_value;
use crate::error::{ADAPTER_HEADER, RequestError};
use crate::generate::encoder::ApiAdapter;
use crate::http::keep_alive::WaitingChunks;
use crate::http::routing_headers::RoutingHeaders;
use crate::state::version_affinity::ConversationKey;
use crate::state::{AppState, RequestContext, record_caller};

/// An authenticated request whose body has been read but not parsed.
pub(crate) struct ReceivedRequest {
    pub(crate) caller: Caller,
    pub(crate) routing: RoutingHeaders,
    pub(crate) body: Bytes,
    pub(crate) priority: Option<i32>,
    /// The weights that answer a pooling request.
    pub(crate) origin: ResponseOrigin,
}

/// An admitted request, independent of any model version.
pub(super) struct AdmittedRequest {
    pub(super) source: RequestSource,
    pub(super) adapter: Option<Box<dyn ApiAdapter>>,
    pub(super) identity: RequestIdentity,
    /// The client's `cache_salt` combined with its tenant's cache namespace.
    pub(super) cache_salt: Option<String>,
    pub(super) routing: RoutingHeaders,
    pub(super) model: ModelId,
    pub(super) conversation: ConversationKey,
}

impl ReceivedRequest {
    pub(crate) fn new(
        caller: Caller,
        routing: RoutingHeaders,
        priority: Option<i32>,
        body: Bytes,
    ) -> Self {
        Self {
            caller,
            routing,
            body,
            priority,
            origin: ResponseOrigin::default(),
        }
    }

    pub(crate) async fn receive(
        app: &AppState,
        permit: &mut AdmissionPermit,
        request: Request<Body>,
    ) -> Result<Self, RequestError> {
        // Only an in-process request has this extension.
        let caller = match request.extensions().get::<Caller>() {
            Some(caller) => caller.clone(),
            None => app.authenticate(request.headers())?,
        };
        record_caller(&request, &caller);
        let priority = header_priority(request.headers())?;
        let routing = app.parse_routing_headers(request.headers(), &caller)?;
        app.admit(permit, &caller, &request)?;
        app.check_rate_limit(permit, &caller).await?;
        let body = Bytes::from(app.read_body(permit, request).await?);
        permit.retain_body(body.len());
        Ok(Self::new(caller, routing, priority, body))
    }
}

/// Receives a request and parses its body.
pub(super) async fn read(
    app: &AppState,
    permit: &mut AdmissionPermit,
    request: Request<Body>,
    new_parser: impl FnOnce(&AppState, Bytes) -> BodyParser,
) -> Result<(ReceivedRequest, ApiRequest, BodyParser), RequestError> {
    let arrived_at = permit.arrived_at();
    let mut received = {
        let receiving = pin!(ReceivedRequest::receive(app, permit, request));
        app.with_timeout(arrived_at, receiving).await?
    };

    let parser = new_parser(app, std::mem::take(&mut received.body));
    let deadline = received.routing.timeouts.deadline;
    let parsing = parser.parse(app, permit);
    let request = app.with_deadline(arrived_at, deadline, parsing).await?;
    Ok((received, request, parser))
}

/// Charges a parsed request to `permit`, and resolves its identity and its model.
pub(super) async fn admit(
    app: &AppState,
    context: &RequestContext,
    permit: &mut AdmissionPermit,
    received: ReceivedRequest,
    request: ApiRequest,
    parser: BodyParser,
) -> Result<AdmittedRequest, RequestError> {
    let ReceivedRequest {
        caller,
        mut routing,
        priority,
        ..
    } = received;
    let ApiRequest {
        mut typed, adapter, ..
    } = request;
    permit.retain_body(parser.input_bytes());
    permit.set_memory(typed.heap_bytes())?;

    let params = typed.params_mut();
    let body_priority = match (params.priority, params.priority_hint) {
        (None, Some(hint)) => Some(caller.check_priority_hint(hint)?),
        (priority, _) => priority,
    };
    let identity = caller.request_identity(priority, body_priority)?;
    let cache_salt = caller.cache_salt(params.cache_salt.as_deref());
    routing.session = routing.session.or(params.session.take());

    if params.response_mode != ResponseMode::Unary {
        match adapter.as_deref().map(ApiAdapter::waiting_events) {
            None => context.declare_stream(Box::new(WaitingChunks)),
            Some(Some(events)) => context.declare_stream(events),
            Some(None) => {}
        }
    }

    let model = resolve_model(app, context, permit, &params.model, &mut routing).await?;

    let tenant = identity.tenant.as_str();
    let conversation = match (&routing.session, &typed) {
        (Some(session), _) => ConversationKey::from_session((tenant, &model), session),
        (None, GenerationRequest::Chat(chat)) => {
            ConversationKey::from_messages((tenant, &chat.params.model), &chat.messages)
        }
        (None, GenerationRequest::Completion(text)) => {
            ConversationKey::from_prompt((tenant, &text.params.model), &text.prompts)
        }
    };

    Ok(AdmittedRequest {
        source: RequestSource::new(typed, parser),
        adapter,
        identity,
        cache_salt,
        routing,
        model,
        conversation,
    })
}

/// Resolves a request's `model` field to a base model, through an alias if necessary. If the field
/// names a LoRA adapter, selects the adapter in `routing`. Waits for a cold start, up to the queue timeout.
pub(crate) async fn resolve_model(
    app: &AppState,
    context: &RequestContext,
    permit: &AdmissionPermit,
    name: &str,
    routing: &mut RoutingHeaders,
) -> Result<ModelId, RequestError> {
    let _wait = context.record.wait_for("the model to have a worker");
    let model = find_base_model(app, permit, name, routing).await?;
    // A request that finds no worker still belongs to its model.
    if app.backend.is_known_model(&model) {
        (context.record).update(|summary| summary.model = Some(model.clone()));
    }
    Ok(model)
}

async fn find_base_model(
    app: &AppState,
    permit: &AdmissionPermit,
    name: &str,
    routing: &mut RoutingHeaders,
) -> Result<ModelId, RequestError> {
    let model = ModelId::new(name).map_err(|_| app.unserved_model_error(name))?;
    cold_start::wait_for_model(app, permit, &model, routing).await?;

    // A joining node may learn of API keys only after it has authenticated the request.
    app.backend.wait_until_joined().await?;
    app.require_key_file()?;

    if let Some(target) = app.backend.resolve_alias(&model) {
        cold_start::wait_for_model(app, permit, &target, routing).await?;
        return Ok(target);
    }

    let Some(parent) = app.adapter_parent(name, &routing.tenant)? else {
        return Ok(model);
    };
    if routing.adapter.get_or_insert_with(|| name.to_owned()) != name {
        let rule = format!("names a different adapter than {ADAPTER_HEADER}; omit the header");
        return Err(invalid_value("model", rule).into());
    }
    cold_start::wait_for_model(app, permit, &parent, routing).await?;
    Ok(parent)
}
