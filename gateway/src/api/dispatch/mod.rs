//! The path shared by the generation endpoints: admit, parse, select a model version, preprocess,
//! respond.
//!
//! Workers may serve several versions of one model name, for example during a rolling update, and
//! tokenization depends on the version. The request body is therefore kept until the response
//! starts, so that a request which one version cannot serve can be preprocessed again for another.

mod cold_start;
pub(crate) mod media;
pub(crate) mod media_urls;
pub(crate) mod translated;

use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use bytes::Bytes;
use hyper::Request;
use hyper::header::HeaderValue;
use starling_ids::ModelId;
use starling_metrics::Metric;
use starling_protocol::codec::CodecReport;
use starling_protocol::constraints::RoutingConstraints;
use starling_protocol::generate::GenerateError;
use starling_protocol::model::{ModelVersion, ServedModel};
use starling_protocol::origin::ResponseOrigin;
use starling_protocol::pass_through::ProcessingMode;
use starling_telemetry::request_span;

use crate::admit::admission::AdmissionPermit;
use crate::admit::auth::identity::{Caller, RequestIdentity, header_priority};
use crate::api::pass_through;
use crate::api::pass_through::fields::ForwardedRequest;
use crate::chat::codec::selection::CodecPath;
use crate::chat::encode::completion_writer::CompletionKind;
use crate::chat::preprocessed::PreprocessedRequest;
use crate::chat::render::PromptError;
use crate::chat::request::extensions::drop_reasoning_budgets;
use crate::chat::request::{ParsedRequest, ResponseMode};
use crate::chat::validate::{ValidationError, invalid_value};
use crate::error::{ADAPTER_HEADER, RequestError};
use crate::generate::encoder::{ApiAdapter, BodyRevision};
use crate::generate::output_stream::{FailedRequest, RequestMeta};
use crate::generate::respond::respond;
use crate::http::keep_alive::WaitingChunks;
use crate::http::routing_headers::{RoutingHeaders, WEIGHTS_VERSION_HEADER};
use crate::http::{json_response, rate_limit_headers};
use crate::metrics::Route;
use crate::state::version_affinity::ConversationKey;
use crate::state::{AppState, RequestContext};
use media::PromptResolver;

/// The response header that names the model version.
pub(crate) const MODEL_VERSION_HEADER: &str = "x-starling-model-version";
const MAX_VERSIONS_TRIED: usize = 8;

/// The request type of one generation endpoint.
pub(crate) trait ApiRequest:
    ParsedRequest + TryInto<ForwardedRequest, Error = ValidationError> + Send + Sync + 'static
{
    const ROUTE: Route;
    const KIND: CompletionKind;

    /// Identifies the conversation, so that its later turns prefer the same model version.
    fn conversation_key(&self, tenant: &str) -> ConversationKey;

    /// Returns whether the request has media that must be fetched.
    fn has_media_urls(&self) -> bool {
        false
    }

    /// Returns the paths to try, in order.
    fn select_codecs(&self, _: &CodecReport) -> Vec<CodecPath> {
        vec![CodecPath::Gateway, CodecPath::PassThrough]
    }

    /// Renders, tokenizes and validates the request for one model version, on a path with token IDs.
    fn preprocess(
        self,
        path: CodecPath,
        permit: &mut AdmissionPermit,
        resolver: &mut PromptResolver<'_>,
    ) -> impl Future<Output = Result<PreprocessedRequest, RequestError>> + Send;
}

/// An authenticated request whose body has been read but not parsed.
pub(crate) struct ReceivedRequest {
    pub(crate) caller: Caller,
    pub(crate) routing: RoutingHeaders,
    pub(crate) body: Bytes,
    pub(super) api_adapter: Option<Box<dyn ApiAdapter>>,
    pub(crate) priority: Option<i32>,
    /// The weights that answer a pooling request.
    pub(super) origin: ResponseOrigin,
}

/// An admitted request, independent of any model version.
struct AdmittedRequest<R> {
    /// The JSON that `R` is parsed from. For a request of another API, this is its translation to
    /// Chat Completions.
    body: Bytes,
    api_adapter: Option<Box<dyn ApiAdapter>>,
    /// Consumed by the first attempt. Later attempts parse `body` again.
    parsed: Option<R>,
    /// Whether `body` has media that is not fetched yet.
    has_media_urls: bool,
    identity: RequestIdentity,
    /// The client's `cache_salt` combined with its tenant's cache namespace.
    cache_salt: Option<String>,
    routing: RoutingHeaders,
    model: ModelId,
    conversation: ConversationKey,
}

/// Serves one generation request.
pub(crate) async fn serve<R: ApiRequest>(
    State(app): State<Arc<AppState>>,
    Extension(context): Extension<RequestContext>,
    request: Request<Body>,
) -> Response {
    let mut permit = app.admission.begin_request(R::ROUTE);
    let arrived_at = permit.arrived_at();
    let receiving = ReceivedRequest::receive(&app, &mut permit, request);
    match app.with_timeout(arrived_at, receiving).await {
        Ok(received) => received.generate::<R>(&app, &context, permit).await,
        Err(error) => json_response::reject(&error, permit),
    }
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
            api_adapter: None,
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
        let priority = header_priority(request.headers())?;
        let routing = app.parse_routing_headers(request.headers(), &caller)?;
        app.admit(permit, &caller, &request)?;
        app.check_rate_limit(permit, &caller).await?;
        let body = Bytes::from(app.read_body(permit, request).await?);
        permit.retain_body(body.len());
        Ok(Self::new(caller, routing, priority, body))
    }

    /// Parses the body as an `R` and responds to it.
    pub(super) async fn generate<R: ApiRequest>(
        self,
        app: &AppState,
        context: &RequestContext,
        mut permit: AdmissionPermit,
    ) -> Response {
        let mut admitted = match AdmittedRequest::<R>::admit(app, context, &mut permit, self).await
        {
            Ok(admitted) => admitted,
            Err(error) => return json_response::reject(&error, permit),
        };
        let mut response = admitted.try_versions(app, context, permit).await;
        if let Some(status) = app.backend.rate_limit_status(&admitted.identity) {
            rate_limit_headers::insert(response.headers_mut(), status);
        }
        response
    }
}

impl<R: ApiRequest> AdmittedRequest<R> {
    async fn admit(
        app: &AppState,
        context: &RequestContext,
        permit: &mut AdmissionPermit,
        received: ReceivedRequest,
    ) -> Result<Self, RequestError> {
        let ReceivedRequest {
            caller,
            mut routing,
            body,
            api_adapter,
            priority,
            ..
        } = received;

        let arrived_at = permit.arrived_at();
        let parsing = parse(app, permit, body.clone());
        let mut parsed: R = app
            .with_deadline(arrived_at, routing.timeouts.deadline, parsing)
            .await?;

        let params = parsed.params_mut();
        let body_priority = match (params.priority, params.priority_hint) {
            (None, Some(hint)) => Some(caller.check_priority_hint(hint)?),
            (priority, _) => priority,
        };
        let identity = caller.request_identity(priority, body_priority)?;
        let cache_salt = caller.cache_salt(params.cache_salt.as_deref());
        routing.session = routing.session.or(params.session.take());

        if params.response_mode != ResponseMode::Unary {
            match api_adapter.as_deref().map(ApiAdapter::waiting_events) {
                None => context.declare_stream(Box::new(WaitingChunks)),
                Some(Some(events)) => context.declare_stream(events),
                Some(None) => {}
            }
        }

        let model = resolve_model(app, permit, &params.model, &mut routing).await?;

        let conversation = match &routing.session {
            Some(session) => ConversationKey::from_session((&identity.tenant, &model), session),
            None => parsed.conversation_key(&identity.tenant),
        };

        Ok(Self {
            body,
            api_adapter,
            has_media_urls: parsed.has_media_urls(),
            parsed: Some(parsed),
            identity,
            cache_salt,
            routing,
            model,
            conversation,
        })
    }

    /// Tries the model's versions in order of preference until one responds.
    async fn try_versions(
        &mut self,
        app: &AppState,
        context: &RequestContext,
        mut permit: AdmissionPermit,
    ) -> Response {
        let mut tried = Vec::new();
        let mut failures = Vec::new();

        while tried.len() < MAX_VERSIONS_TRIED
            && let Some(served_model) = self.next_version(app, &tried)
        {
            let version = served_model.version;
            let context_length = served_model.card.context_length;
            let origin = ResponseOrigin::default();
            let result = self
                .try_version(app, context, permit, served_model, &origin)
                .await;
            match result {
                Ok(mut response) => {
                    // The request may have followed a change of weights.
                    let version = origin.weights().map_or(version, |weights| weights.version);
                    app.version_affinity
                        .lock()
                        .record(self.conversation, version);
                    if let Ok(value) = HeaderValue::try_from(version.to_string()) {
                        response.headers_mut().insert(MODEL_VERSION_HEADER, value);
                    }
                    return announce_weights(response, &origin);
                }
                Err(failure) if is_version_specific(&failure.error) => {
                    permit = failure.permit;
                    tried.push(version);
                    failures.push((failure.error, context_length));
                }
                Err(failure) => return json_response::reject(&failure.error, failure.permit),
            }
        }

        // No version served the request. Report a retryable error if there is one, otherwise the
        // error of the version with the longest context.
        let best = failures
            .into_iter()
            .max_by_key(|(error, length)| (error.to_api_error().retry_after.is_some(), *length));
        match best {
            Some((error, _)) => json_response::reject(&error, permit),
            None => json_response::reject(&app.unserved_model_error(self.model.as_str()), permit),
        }
    }

    /// Serves the request with one version, trying its codecs in turn.
    #[expect(clippy::result_large_err, reason = "the error returns the permit")]
    async fn try_version(
        &mut self,
        app: &AppState,
        context: &RequestContext,
        mut permit: AdmissionPermit,
        mut served_model: ServedModel,
        origin: &ResponseOrigin,
    ) -> Result<Response, FailedRequest> {
        let arrived_at = permit.arrived_at();
        let mode = served_model.card.processing;
        self.routing.constraints.conversation =
            (mode == ProcessingMode::Auto).then_some(self.conversation.id());

        context
            .record
            .update(|summary| summary.model = Some(served_model.card.id.clone()));
        permit.set_model(&served_model.card.id);

        let mut paths = match self.select_codecs(app, &mut permit, &served_model).await {
            Ok(paths) => paths.into_iter(),
            Err(error) => return Err(FailedRequest { error, permit }),
        };
        let mut path = paths.next().unwrap_or(CodecPath::PassThrough);
        let mut omits_limit = false;

        loop {
            let is_engine_parsed = matches!(path, CodecPath::Engine | CodecPath::EngineParser);
            self.routing.constraints.parsers =
                is_engine_parsed.then_some(served_model.codec.parsers);

            let parsed = self.parsed.take();
            let meta = RequestMeta {
                context,
                identity: &self.identity,
                routing: &self.routing,
                capacity: served_model.capacity,
                context_length: served_model.card.context_length,
                origin,
                api_adapter: self.api_adapter.as_deref(),
            };
            let mut resolver = PromptResolver {
                app,
                meta,
                model: &served_model,
                resolved: None,
            };

            let span = request_span!(context.trace_parent.as_deref(), "preprocess");
            let deadline = self.routing.timeouts.deadline;
            let preprocessing =
                self.preprocess(&mut permit, parsed, &mut resolver, path, omits_limit);
            let job = app.with_deadline(arrived_at, deadline, preprocessing).await;
            drop(span);

            if let (Ok(job), Some(adapter)) = (&job, meta.api_adapter)
                && lacks_output_room(job, meta.context_length)
                && let Some(body) = revise(app, &permit, &self.body, adapter.truncate()).await
            {
                self.body = body;
                continue;
            }
            let has_limit = job
                .as_ref()
                .is_ok_and(|job| job.params.max_tokens.is_some());

            let result = match job {
                Ok(job) => respond(app, meta, permit, job).await,
                Err(error) => Err(FailedRequest { error, permit }),
            };
            let Err(failure) = result else {
                let codec: &'static str = path.into();
                metrics::counter!(Metric::GatewayCodecRequests.name(), "codec" => codec)
                    .increment(1);
                return result;
            };

            let error = &failure.error;
            let revision = match meta.api_adapter {
                Some(adapter) => adapter.revise(error),
                None => revise_chat(error),
            };
            if path == CodecPath::PassThrough
                && has_limit
                && !omits_limit
                && error.is_engine_context_overflow()
            {
                // Only the engine knows the prompt's length, and can lower the limit to fit.
                omits_limit = true;
            } else if !served_model.codec.refuses_template_kwargs
                && error.is_rejected_param("chat_template")
            {
                // Only an engine with token routes can be asked beforehand whether it takes the
                // variables that stand for `thinking` and `reasoning_effort`.
                served_model.codec.refuses_template_kwargs = true;
                permit = failure.permit;
                continue;
            } else if let Some(body) = revise(app, &failure.permit, &self.body, revision).await {
                self.body = body;
                permit = failure.permit;
                continue;
            } else if (resolver.record_failure(error) || is_codec_specific(path, mode, error))
                && let Some(next) = paths.next()
            {
                path = next;
            } else {
                return Err(failure);
            }
            permit = failure.permit;
        }
    }

    /// Completes the request with its media, and returns the paths to try.
    async fn select_codecs(
        &mut self,
        app: &AppState,
        permit: &mut AdmissionPermit,
        model: &ServedModel,
    ) -> Result<Vec<CodecPath>, RequestError> {
        let mode = model.card.processing;
        if mode != ProcessingMode::Gateway {
            self.fetch_media(app, permit).await?;
        } else if model.codec == CodecReport::default() {
            return Ok(vec![CodecPath::Gateway]);
        }

        let arrived_at = permit.arrived_at();
        let request = match self.parsed.take() {
            Some(request) => request,
            None => {
                app.with_timeout(arrived_at, parse(app, permit, self.body.clone()))
                    .await?
            }
        };
        let mut paths = self.parsed.insert(request).select_codecs(&model.codec);
        paths.retain(|path| mode.has_tokenizer() || *path != CodecPath::Gateway);
        // SGLang's disaggregation implies this mode, but its codec is still compared.
        if mode == ProcessingMode::Gateway {
            paths.retain(|path| *path != CodecPath::PassThrough);
            if paths.is_empty() {
                let reason = "only the engine's chat API can serve them, which cannot be disaggregated; see `starling status`";
                return Err(PromptError::Rejected(reason.to_owned()).into());
            }
        }
        Ok(paths)
    }

    /// Replaces the media URLs in the body with their content.
    async fn fetch_media(
        &mut self,
        app: &AppState,
        permit: &mut AdmissionPermit,
    ) -> Result<(), RequestError> {
        if self.has_media_urls {
            self.parsed = None;
            let arrived_at = permit.arrived_at();
            let deadline = self.routing.timeouts.deadline;
            let fetching = Box::pin(media_urls::inline_body(app, permit, self.body.clone()));
            self.body = app.with_deadline(arrived_at, deadline, fetching).await?;
            self.has_media_urls = false;
        }
        Ok(())
    }

    /// Returns the preferred version that has not been tried. Queries the backend on every call,
    /// because a new version may have appeared while the request was queued.
    fn next_version(&self, app: &AppState, tried: &[ModelVersion]) -> Option<ServedModel> {
        let constraints = RoutingConstraints {
            adapter: self.routing.adapter.clone(),
            conversation: Some(self.conversation.id()),
            parsers: None,
            ..self.routing.constraints.clone()
        };
        let mut candidates = app.backend.versions(&self.model, &constraints);
        candidates.retain(|served| !tried.contains(&served.version));
        if candidates.len() > 1 {
            app.version_affinity
                .lock()
                .rank(&mut candidates, self.conversation, rand::random());
        }
        candidates.into_iter().next()
    }

    async fn preprocess(
        &self,
        permit: &mut AdmissionPermit,
        parsed: Option<R>,
        resolver: &mut PromptResolver<'_>,
        path: CodecPath,
        omits_limit: bool,
    ) -> Result<PreprocessedRequest, RequestError> {
        let PromptResolver { app, model, .. } = *resolver;
        let mut request = match parsed {
            Some(request) => request,
            None => parse(app, permit, self.body.clone()).await?,
        };

        let params = request.params_mut();
        params.cache_salt.clone_from(&self.cache_salt);
        let mut defaults = model.codec.defaults;
        if let Some(adapter) = &self.api_adapter {
            adapter.configure(params, &model.codec);
            defaults = adapter.engine_defaults(&model.codec);
        }
        if omits_limit {
            params.max_tokens = Some(model.card.context_length);
        }
        if path == CodecPath::PassThrough {
            return pass_through::preprocess(app, permit, model, R::KIND, request).await;
        }

        if let Some(defaults) = defaults {
            params.apply_engine_defaults(defaults);
        }
        request.preprocess(path, permit, resolver).await
    }
}

/// Names the weights in a header, if a worker has accepted the request.
pub(super) fn announce_weights(mut response: Response, origin: &ResponseOrigin) -> Response {
    if let Some(value) = origin.announce().map(HeaderValue::from) {
        response.headers_mut().insert(WEIGHTS_VERSION_HEADER, value);
    }
    response
}

/// Resolves a request's `model` field to a base model, through an alias if necessary. If the field
/// names a LoRA adapter, selects the adapter in `routing`. Waits for a cold start, up to the queue timeout.
pub(super) async fn resolve_model(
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

pub(super) async fn parse<R: ApiRequest>(
    app: &AppState,
    permit: &mut AdmissionPermit,
    body: Bytes,
) -> Result<R, RequestError> {
    let limits = app.config.limits.request;
    let bytes = body.len();
    let job = move || R::parse(&body, &limits);
    let parsed = app.pool.run(permit.tenant(), bytes, job).await??;
    permit.set_memory(parsed.heap_bytes())?;
    Ok(parsed)
}

/// Returns the revised body, or `None` if there is no revision or it changes nothing.
async fn revise(
    app: &AppState,
    permit: &AdmissionPermit,
    body: &Bytes,
    revision: Option<BodyRevision>,
) -> Option<Bytes> {
    let revision = revision?;
    let body = body.clone();
    let cost = body.len();
    let job = move || {
        let mut fields: serde_json::Value = serde_json::from_slice(&body).ok()?;
        revision(&mut fields).then(|| Bytes::from(fields.to_string()))
    };

    let revising = app.pool.run(permit.tenant(), cost, job);
    app.with_timeout(permit.arrived_at(), revising).await.ok()?
}

/// Like [`ApiAdapter::revise`], for a request that needs no adapter.
fn revise_chat(error: &RequestError) -> Option<BodyRevision> {
    if !error.is_rejected_param("thinking_token_budget") {
        return None;
    }
    Some(Box::new(drop_reasoning_budgets))
}

/// Returns whether a prompt leaves less than its output limit, counted up to half of the context, or
/// than an eighth of the context if there is no limit. A pass-through prompt's length is unknown.
fn lacks_output_room(job: &PreprocessedRequest, context_length: u32) -> bool {
    let limit = job.params.max_tokens.unwrap_or(context_length / 8);
    let max_prompt = (context_length - limit.min(context_length / 2)) as usize;
    let mut tokenized = job
        .specs
        .iter()
        .filter(|spec| !spec.codec.is_pass_through());
    tokenized.any(|spec| spec.prompt.len() > max_prompt)
}

/// Returns whether another codec might serve a request that failed with `error` on `path`.
fn is_codec_specific(path: CodecPath, mode: ProcessingMode, error: &RequestError) -> bool {
    let is_rejected = matches!(
        error,
        RequestError::Generate(GenerateError::Invalid { .. })
            | RequestError::Prompt(PromptError::Rejected(_))
            | RequestError::Validation(ValidationError::Unsupported { .. })
    );
    pass_through::should_fall_back(mode, error)
        || (path != CodecPath::Gateway && is_rejected && !error.is_engine_context_overflow())
}

/// Returns whether another model version might serve a request that failed with `error`.
fn is_version_specific(error: &RequestError) -> bool {
    use GenerateError::{ContextLength, Invalid, Overloaded, Unavailable, WorkerLost};
    match error {
        RequestError::Validation(_) | RequestError::Prompt(_) => true,
        RequestError::Generate(error) => matches!(
            error,
            ContextLength { .. }
                | Invalid { .. }
                | Overloaded { .. }
                | Unavailable(_)
                | WorkerLost { .. }
        ),
        _ => false,
    }
}
