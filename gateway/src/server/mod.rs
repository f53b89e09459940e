//! HTTP server setup, routing and graceful shutdown.
//!
//! On shutdown the gateway fails its health checks, and keeps serving while it retires its
//! connections. Requests that outlast the drain timeout end with a retryable error.

mod batch_lines;
pub(crate) mod in_process;
pub(crate) mod metric_labels;
pub(crate) mod startup;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::State;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Router, middleware};
use futures::future::OptionFuture;
use hyper::header::{CONTENT_TYPE, ORIGIN};
use hyper::{HeaderMap, Method, Request, StatusCode, Uri};
use starling_platform::net::TcpListener;
use starling_protocol::pass_through::EngineApi;
use thiserror::Error;
use tokio::sync::Semaphore;
use tower::{Layer as _, ServiceExt as _};

use crate::admit::admission::AdmissionController;
use crate::admit::auth::api_keys;
use crate::api::openai::{audio, chat_batch, completions};
use crate::api::responses::ResponseStorage;
use crate::api::responses::background::takeover;
use crate::api::{admin, anthropic, batches, json_endpoint, models, openapi, pipeline, responses};
use crate::chat::render::chat_template::TemplateLimits;
use crate::error::{HttpError, JSON_CONTENT_TYPE};
use crate::generate::waiting_stream;
use crate::http::connection::Connections;
use crate::http::tls::{ServerTls, TlsError};
use crate::http::{json_response, origin_policy};
use crate::limits::tenant_capacity::{Quota, Resource};
use crate::metrics::{MetricsRenderer, Route};
use crate::state::tokenizer_pool::TokenizerPool;
use crate::state::tokenizer_registry::TokenizerRegistry;
use crate::state::{AppState, REQUEST_ID_HEADER, RequestContext};
use crate::{Backend, ConfigError, GatewayConfig, Readiness, ui};
use in_process::InProcessClient;
use startup::StartingBackend;

/// Time for the requests that meet the drain timeout to send their errors.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a drain logs what it is waiting for.
const DRAIN_PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// How often to check for new models and load their tokenizers.
const PRELOAD_INTERVAL: Duration = Duration::from_millis(500);

/// A gateway startup error.
#[derive(Debug, Error)]
pub enum GatewayError {
    /// An API key is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The certificate or its key is unusable.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// Binding the listener failed.
    #[error("cannot listen on {address}: {source}")]
    Bind {
        /// The listen address.
        address: SocketAddr,
        /// The OS error.
        source: io::Error,
    },
}

/// The result of a graceful shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DrainReport {
    /// Requests aborted at the drain timeout.
    pub aborted: usize,
}

/// A bound gateway, ready to serve.
pub struct Gateway {
    listener: TcpListener,
    tls: Option<ServerTls>,
    address: SocketAddr,
    app: Arc<AppState>,
    storage: ResponseStorage,
    routes: fn(Arc<AppState>, ResponseStorage) -> Router,
}

impl Gateway {
    /// Validates the API keys and binds the listener. The metrics recorder must already be installed.
    pub async fn bind(
        config: GatewayConfig,
        backend: Arc<dyn Backend>,
        render_metrics: MetricsRenderer,
    ) -> Result<Self, GatewayError> {
        api_keys::validate(&config.api_keys.load())?;
        let tls = match &config.tls {
            Some(files) => Some(Box::pin(ServerTls::load(files)).await?),
            None => None,
        };
        let address = config.http;
        let bind_error = |source| GatewayError::Bind { address, source };
        let listener = TcpListener::bind(address).map_err(bind_error)?;
        let address = listener.local_addr().map_err(bind_error)?;
        Ok(Self {
            listener,
            tls,
            address,
            app: build_state(config, backend, render_metrics),
            storage: ResponseStorage::default(),
            routes: router,
        })
    }

    /// Like [`Self::bind`], but serves only the probes, `/metrics` and `/ui`.
    pub async fn bind_admin(
        config: GatewayConfig,
        backend: Arc<dyn Backend>,
        render_metrics: MetricsRenderer,
    ) -> Result<Self, GatewayError> {
        let mut gateway = Self::bind(config, backend, render_metrics).await?;
        gateway.routes = |app, _| admin_router(app);
        Ok(gateway)
    }

    /// Like [`Self::bind_admin`], for a node that has no backend yet. `/live` succeeds, while
    /// `/ready`, `/health` and the API return 503.
    ///
    /// The probes report `reason`, if it returns one.
    pub async fn bind_starting(
        config: GatewayConfig,
        render_metrics: MetricsRenderer,
        reason: impl Fn() -> Option<String> + Send + Sync + 'static,
    ) -> Result<Self, GatewayError> {
        let backend = Arc::new(StartingBackend { reason });
        let mut gateway = Self::bind(config, backend, render_metrics).await?;
        gateway.routes = |app, _| admin_router(app).fallback(startup::reject);
        Ok(gateway)
    }

    /// Lets the Responses API store and retrieve responses.
    #[must_use]
    pub fn with_response_storage(self, storage: ResponseStorage) -> Self {
        Self { storage, ..self }
    }

    /// Returns a client for the requests of cluster members.
    pub fn in_process_client(&self) -> InProcessClient {
        InProcessClient {
            app: self.app.clone(),
            router: (self.routes)(self.app.clone(), self.storage.clone()),
        }
    }

    /// Returns the routes, to be called without a socket.
    #[cfg(feature = "fuzzing")]
    pub fn into_router(self) -> Router {
        (self.routes)(self.app, self.storage)
    }

    /// Returns the bound address.
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Serves until `shutdown` resolves, then drains. Returns when the last connection is closed.
    ///
    /// `shutdown` yields the drain delay: how long load balancers may still send new connections.
    pub async fn serve(self, shutdown: impl Future<Output = Duration>) -> DrainReport {
        let batches = self.app.config.batches.as_ref();
        let _lines =
            batches.map(|batches| batches.execute_with(Arc::new(self.in_process_client())));
        let Self { listener, app, .. } = self;
        let _jobs = self.storage.abort_jobs_on_drop();
        let acceptor = self.tls.as_ref().map(ServerTls::acceptor);
        let routes = (self.routes)(app.clone(), self.storage.clone());
        let mut connections = Connections::new(routes, app.config.limits, acceptor);

        tokio::select! {
            () = serve_and_drain(&app, &mut connections, listener, shutdown) => {}
            Some(()) = OptionFuture::from(self.tls.as_ref().map(ServerTls::reload_on_change)) => {}
            () = preload_tokenizers(&app) => {}
            () = metric_labels::maintain(&app) => {}
            () = takeover::maintain(&app, &self.storage) => {}
        }

        // Background responses stop first. They would otherwise store the error as their result.
        self.storage.abort_jobs().await;
        let aborted = app.admission.in_flight();
        app.admission.close();
        connections.close(CLOSE_TIMEOUT).await;
        DrainReport { aborted }
    }
}

/// Returns after `shutdown`, when no connection or request is left or the drain has timed out.
async fn serve_and_drain(
    app: &AppState,
    connections: &mut Connections,
    listener: TcpListener,
    shutdown: impl Future<Output = Duration>,
) {
    let delay = tokio::select! {
        delay = shutdown => delay,
        never = connections.accept(&listener) => match never {},
    };

    app.admission.drain();
    let drained = async {
        connections.drain(listener, delay).await;
        // Background responses and the calls of cluster members have no connection.
        app.admission.wait_idle().await;
    };
    tokio::select! {
        _ = tokio::time::timeout(app.config.drain_timeout, drained) => {}
        () = log_drain_progress(app) => {}
    }
}

async fn log_drain_progress(app: &AppState) {
    loop {
        tokio::time::sleep(DRAIN_PROGRESS_INTERVAL).await;
        tracing::info!(requests = app.admission.in_flight(), "gateway is draining");
    }
}

/// Loads the tokenizers of new models and evicts those of removed models.
async fn preload_tokenizers(app: &AppState) {
    let mut ticks = tokio::time::interval(PRELOAD_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let mut models = app.backend.models();
        let digests = models.iter().map(|model| model.card.bundle_digest.clone());
        app.tokenizers.retain(&digests.collect());
        models.retain(|served| served.card.processing.has_tokenizer());
        for served in models {
            let load = app.tokenizers.get(&*app.backend, &served.card);
            if let Err(error) = app.with_timeout(Instant::now(), load).await {
                tracing::debug!(model = %served.card.id, error = %error, "failed to preload tokenizer");
            }
        }
    }
}

pub(crate) fn build_state(
    config: GatewayConfig,
    backend: Arc<dyn Backend>,
    render_metrics: MetricsRenderer,
) -> Arc<AppState> {
    let pool = Arc::new(TokenizerPool::new(config.limits.tokenizer_threads));
    Arc::new(AppState {
        admission: AdmissionController::new(&config.limits),
        tokenizers: TokenizerRegistry::new(
            pool.clone(),
            TemplateLimits::from(&config.limits),
            config.tokenization_cache_bytes,
        ),
        renderings: Default::default(),
        media_clients: Default::default(),
        pool,
        stream_buffer: Quota::new(Resource {
            capacity: config.max_stream_buffer_bytes,
            unit: "bytes",
            flag: "stream-buffer-size",
        }),
        config,
        backend,
        render_metrics,
        media: Default::default(),
        version_affinity: Default::default(),
        inspection_permits: Semaphore::new(ui::MAX_CONCURRENT_QUERIES),
    })
}

pub(crate) fn router(app: Arc<AppState>, storage: ResponseStorage) -> Router {
    let rerank = json_endpoint::post(Route::Rerank, EngineApi::Rerank);
    let score = json_endpoint::post(Route::Score, EngineApi::Score);
    let classify = json_endpoint::post(Route::Classify, EngineApi::Classify);

    let api = responses::routes::routes(storage)
        .merge(admin::routes())
        .merge(batches::routes())
        .merge(crate::api::tokens::routes())
        .merge(anthropic::routes::routes())
        .route(
            "/v1/chat/completions",
            pipeline::post(Route::Chat, completions::parse_chat),
        )
        .route("/v1/chat/completions/batch", post(chat_batch::serve))
        .route(
            "/v1/completions",
            pipeline::post(Route::Completions, completions::parse_text),
        )
        .route(
            "/v1/embeddings",
            json_endpoint::post(Route::Embeddings, EngineApi::Embeddings),
        )
        .route(
            "/v2/embed",
            json_endpoint::post(Route::Embeddings, EngineApi::EmbedV2),
        )
        .route("/v1/rerank", rerank.clone())
        .route(
            "/v2/rerank",
            json_endpoint::post(Route::Rerank, EngineApi::RerankV2),
        )
        .route("/rerank", rerank)
        .route("/v1/score", score.clone())
        .route("/score", score)
        .route("/v1/classify", classify.clone())
        .route("/classify", classify)
        .route(
            "/pooling",
            json_endpoint::post(Route::Pooling, EngineApi::Pooling),
        )
        .route(
            "/generative_scoring",
            json_endpoint::post(Route::GenerativeScoring, EngineApi::GenerativeScoring),
        )
        .route(
            "/v1/decisions",
            json_endpoint::post(Route::Decisions, EngineApi::Decisions),
        )
        .route(
            "/v1/systemone",
            json_endpoint::post(Route::Decisions, EngineApi::StructuredDecisions),
        )
        .route(
            "/v1/audio/transcriptions",
            audio::post(Route::Transcriptions, EngineApi::Transcription),
        )
        .route(
            "/v1/audio/translations",
            audio::post(Route::Translations, EngineApi::Translation),
        )
        .route(
            "/tokenize",
            json_endpoint::post(Route::Tokenize, EngineApi::Tokenize),
        )
        .route(
            "/detokenize",
            json_endpoint::post(Route::Detokenize, EngineApi::Detokenize),
        )
        .route(
            "/invocations",
            pipeline::post(Route::Invocations, completions::parse_invocation),
        )
        .route("/ping", get(health).post(health))
        .route("/load", get(load))
        .route("/openapi.json", get(openapi::document))
        .route("/v1/models", get(models::list))
        .route("/v1/models/{*id}", get(models::retrieve));

    let interval = app.config.limits.sse_keep_alive;
    let keep_alive = middleware::from_fn_with_state(interval, waiting_stream::keep_alive);
    with_admin(api.route_layer(keep_alive), app)
}

/// Health, metrics and UI routes only, for a node that does not serve the inference API.
pub(crate) fn admin_router(app: Arc<AppState>) -> Router {
    with_admin(Router::new(), app)
}

fn with_admin(routes: Router<Arc<AppState>>, app: Arc<AppState>) -> Router {
    routes
        .route("/health", get(health))
        .route("/ready", get(ready))
        .route("/live", get(async || "ok\n"))
        .route("/metrics", get(metrics_text))
        .merge(ui::routes())
        .fallback(unknown_route)
        .method_not_allowed_fallback(method_not_allowed)
        .layer(middleware::from_fn_with_state(app.clone(), handle_request))
        .with_state(app)
}

/// Attaches the request ID and trace context, applies the origin policy, and sets `x-request-id` on
/// the response.
async fn handle_request(
    State(app): State<Arc<AppState>>,
    mut request: Request<Body>,
    next: Next,
) -> Response {
    let context = RequestContext::new(&request, &app.config);
    let record = context.record.clone();
    let is_anthropic = anthropic::error::is_anthropic_request(&request);
    let request_id = context.response_header.clone();
    request.extensions_mut().insert(context);

    let mut response = match origin_policy::check(&app.config, &request) {
        Err(error) => {
            json_response::reject(&error.into(), app.admission.begin_request(Route::Unknown))
        }
        Ok(()) if request.headers().contains_key(ORIGIN) => {
            let cors = origin_policy::cors_layer().layer(next);
            // Boxing keeps the future small for clients other than browsers.
            Box::pin(cors.oneshot(request)).await.into_response()
        }
        Ok(()) => next.run(request).await,
    };

    record.record_response(&response);
    if is_anthropic {
        anthropic::error::adapt_response(&mut response, &request_id);
    }
    response.headers_mut().insert(REQUEST_ID_HEADER, request_id);
    response
}

/// The readiness probe. It ignores workers, whose loss would make every gateway unready at once.
async fn ready(State(app): State<Arc<AppState>>) -> Response {
    if app.admission.is_draining() {
        return not_ready("shutting down");
    }
    match app.backend.readiness() {
        Readiness::Ready => "ok\n".into_response(),
        Readiness::NotReady(reason) => not_ready(&reason),
    }
}

/// The probe for a load balancer between clusters: readiness, and at least one worker.
async fn health(app: State<Arc<AppState>>) -> Response {
    let response = ready(app.clone()).await;
    if response.status().is_success() && app.backend.lacks_workers() {
        return not_ready("no worker is available");
    }
    response
}

/// Reports the requests in flight on this gateway. Like `/metrics`, which has the same number, it
/// needs no key.
async fn load(State(app): State<Arc<AppState>>) -> Response {
    let document = serde_json::json!({"server_load": app.admission.in_flight()});
    ([JSON_CONTENT_TYPE], document.to_string()).into_response()
}

fn not_ready(reason: &str) -> Response {
    let body = format!("not ready: {reason}\n");
    (StatusCode::SERVICE_UNAVAILABLE, body).into_response()
}

async fn metrics_text(State(app): State<Arc<AppState>>, headers: HeaderMap) -> Response {
    let visible = app.visible_tenants(&headers);
    let text = visible.redact_metrics((app.render_metrics)());
    let headers = [(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
    (headers, text).into_response()
}

async fn unknown_route(app: State<Arc<AppState>>, method: Method, uri: Uri) -> Response {
    let method = format!("{:.200}", method.as_str());
    let path = format!("{:.200}", uri.path());
    let permit = app.admission.begin_request(Route::Unknown);
    json_response::reject(&HttpError::UnknownRoute { method, path }.into(), permit)
}

async fn method_not_allowed(app: State<Arc<AppState>>, method: Method, uri: Uri) -> Response {
    let method = format!("{:.200}", method.as_str());
    let path = format!("{:.200}", uri.path());
    let permit = app.admission.begin_request(Route::Unknown);
    json_response::reject(&HttpError::MethodNotAllowed { method, path }.into(), permit)
}
