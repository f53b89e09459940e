//! The path shared by the generation endpoints: admit, parse, select a model version, preprocess, respond.
//!
//! Tokenization depends on the model version. The request body is therefore kept until the response starts, so that
//! a request which one version cannot serve can be preprocessed again for another.

use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use bytes::Bytes;
use hyper::Request;
use hyper::header::HeaderValue;
use starling_ids::ModelId;
use starling_protocol::constraints::Wishes;
use starling_protocol::generate::GenerateError;
use starling_protocol::model::ModelCard;
use starling_protocol::model::ModelVersion;
use starling_protocol::model::ServedModel;

use crate::admission::Ticket;
use crate::auth::identity::Who;
use crate::auth::identity::header_priority;
use crate::state::App;
use crate::state::Names;
use crate::error::Fault;
use crate::http::routing_headers::Manner;
use crate::metrics::Route;
use crate::openai::request::ParsedRequest;
use crate::http::rate_limit_headers;
use crate::http::json_response;
use crate::generation::response::PreprocessedRequest;
use crate::generation::response::RequestMeta;
use crate::generation::response::respond;
use crate::generation::output_stream::RunFault;
use crate::state::version_affinity::ConversationKey;

/// The response header that names the model version.
const MODEL_VERSION: &str = "x-starling-model-version";
const MAX_VERSIONS_TRIED: usize = 8;

/// The request type of one generation endpoint.
pub(crate) trait ApiRequest: ParsedRequest + Send + 'static {
    const ROUTE: Route;

    fn conversation_key(&self, tenant: &str) -> ConversationKey;

    /// Renders, tokenizes and validates the request for one model version.
    fn preprocess(
        self,
        app: &App,
        ticket: &mut Ticket,
        card: ModelCard,
    ) -> impl Future<Output = Result<PreprocessedRequest, Fault>> + Send;
}

/// An admitted request, independent of any model version.
struct Dispatch<R> {
    body: Bytes,
    /// Consumed by the first attempt. Later attempts parse `body` again.
    parsed: Option<R>,
    who: Who,
    /// The client's `cache_salt` combined with its tenant's cache namespace.
    cache_salt: Option<String>,
    manner: Manner,
    model: ModelId,
    conversation: ConversationKey,
}

/// Serves one generation request.
pub(crate) async fn serve<R: ApiRequest>(
    State(app): State<Arc<App>>,
    Extension(names): Extension<Names>,
    request: Request<Body>,
) -> Response {
    let mut ticket = app.admission.arrive(R::ROUTE);
    let mut dispatch = match app.with_timeout(ticket.since(), Dispatch::<R>::admit(&app, &mut ticket, request)).await {
        Ok(dispatch) => dispatch,
        Err(fault) => return json_response::refuse(&fault, ticket),
    };
    let mut response = dispatch.try_versions(&app, &names, ticket).await;
    if let Some(standing) = app.backend.budget(&dispatch.who) {
        rate_limit_headers::tell(response.headers_mut(), standing);
    }
    response
}

impl<R: ApiRequest> Dispatch<R> {
    async fn admit(app: &App, ticket: &mut Ticket, request: Request<Body>) -> Result<Self, Fault> {
        let caller = app.authorize(request.headers())?;
        let priority = header_priority(request.headers())?;
        let manner = app.manner(request.headers(), &caller)?;
        app.admit(ticket, &caller, &request)?;
        let body = Bytes::from(app.body(ticket, request).await?);
        ticket.retain_body(body.len());
        let mut parsed: R = parse(app, ticket, body.clone()).await?;
        let params = parsed.params_mut();
        let who = caller.asks(priority, params.priority)?;
        let cache_salt = caller.cache_salt(params.cache_salt.as_deref());
        let model = ModelId::new(&params.model).map_err(|_| app.unserved_model(&params.model))?;
        app.backend.reach(&model).await;
        let conversation = match &manner.session {
            Some(session) => ConversationKey::from_session((&who.tenant, &model), session),
            None => parsed.conversation_key(&who.tenant),
        };
        Ok(Self { body, parsed: Some(parsed), who, cache_salt, manner, model, conversation })
    }

    /// Tries the model's versions in order of preference until one responds.
    async fn try_versions(&mut self, app: &App, names: &Names, mut ticket: Ticket) -> Response {
        let mut tried = Vec::new();
        let mut failures = Vec::new();
        while tried.len() < MAX_VERSIONS_TRIED
            && let Some(ServedModel { card, version, capacity, .. }) = self.next_version(app, &tried)
        {
            let context_length = card.context_length;
            let result = match app.with_timeout(ticket.since(), self.preprocess(app, &mut ticket, card)).await {
                Ok(job) => {
                    respond(app, RequestMeta { names, who: &self.who, manner: &self.manner, capacity }, ticket, job)
                        .await
                }
                Err(fault) => Err(RunFault { fault, ticket }),
            };
            match result {
                Ok(mut response) => {
                    app.version_affinity().record(self.conversation, version);
                    if let Ok(value) = HeaderValue::try_from(version.to_string()) {
                        response.headers_mut().insert(MODEL_VERSION, value);
                    }
                    return response;
                }
                Err(failure) if is_version_specific(&failure.fault) => {
                    ticket = failure.ticket;
                    tried.push(version);
                    failures.push((failure.fault, context_length));
                }
                Err(failure) => return json_response::refuse(&failure.fault, failure.ticket),
            }
        }
        // A retryable error takes precedence, then the error of the version with the longest context.
        let best = failures.into_iter().max_by_key(|(fault, context)| (fault.answer().retry_after.is_some(), *context));
        json_response::refuse(&best.map_or_else(|| app.unserved_model(self.model.as_str()), |(fault, _)| fault), ticket)
    }

    /// Reads the catalog on every call, because a new version may have appeared while the request was queued.
    fn next_version(&self, app: &App, tried: &[ModelVersion]) -> Option<ServedModel> {
        let constraints = Wishes { adapter: self.manner.adapter.clone(), ..self.manner.wishes.clone() };
        let mut candidates = app.backend.versions(&self.model, &constraints);
        candidates.retain(|served| !tried.contains(&served.version));
        if candidates.len() > 1 {
            app.version_affinity().rank(&mut candidates, self.conversation, rand::random());
        }
        candidates.into_iter().next()
    }

    async fn preprocess(
        &mut self,
        app: &App,
        ticket: &mut Ticket,
        card: ModelCard,
    ) -> Result<PreprocessedRequest, Fault> {
        let mut request = match self.parsed.take() {
            Some(request) => request,
            None => parse(app, ticket, self.body.clone()).await?,
        };
        request.params_mut().cache_salt.clone_from(&self.cache_salt);
        request.preprocess(app, ticket, card).await
    }
}

async fn parse<R: ApiRequest>(app: &App, ticket: &mut Ticket, body: Bytes) -> Result<R, Fault> {
    let limits = app.config.limits.request;
    let parsed = app.pool.run(ticket.tenant(), body.len(), move || R::parse(&body, &limits)).await??;
    ticket.set_memory(parsed.heap_bytes())?;
    Ok(parsed)
}

/// Returns whether another model version might serve a request that failed with `fault`.
fn is_version_specific(fault: &Fault) -> bool {
    use GenerateError::ContextLength;
    use GenerateError::Invalid;
    use GenerateError::Overloaded;
    use GenerateError::Unavailable;
    use GenerateError::WorkerLost;
    match fault {
        Fault::Validate(_) | Fault::Prompt(_) => true,
        Fault::Generate(error) => {
            matches!(
                error,
                ContextLength { .. } | Invalid { .. } | Overloaded { .. } | Unavailable(_) | WorkerLost { .. }
            )
        }
        _ => false,
    }
}
