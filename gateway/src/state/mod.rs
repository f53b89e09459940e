//! Shared handler state, request context, authentication and body reading.

mod render_limiter;
pub(crate) mod tokenizer_pool;
pub(crate) mod tokenizer_registry;
pub(crate) mod version_affinity;

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use axum::body::Body;
use bytes::BytesMut;
use http_body_util::BodyExt;
use hyper::body::Body as _;
use hyper::header::{AUTHORIZATION, CONTENT_ENCODING, CONTENT_TYPE, HeaderValue};
use hyper::{HeaderMap, Request};
use parking_lot::Mutex;
use starling_ids::baggage::Baggage;
use starling_ids::{ModelId, RequestId};
use starling_protocol::generate::GenerateError;
use starling_protocol::generate_call::UntilRouted;
use starling_protocol::model::ServedModel;
use starling_protocol::routing::is_batch_priority;
use tokenizer_pool::TokenizerPool;
use tokio::sync::Semaphore;
use version_affinity::VersionAffinity;

use crate::admit::admission::{AdmissionController, AdmissionPermit};
use crate::admit::auth::identity::{Caller, Scope, is_visible_ascii};
use crate::admit::auth::visibility::VisibleTenants;
use crate::chat::media::cache::MediaCache;
use crate::chat::validate::invalid_value;
use crate::error::{ADAPTER_HEADER, HttpError, RequestError};
use crate::http::connection::OpenRequest;
use crate::http::keep_alive::WaitingEvents;
use crate::http::media_client::MediaClient;
use crate::http::request_record::{RecordHandle, Sender};
use crate::http::routing_headers::{DECISION_RECORD_HEADER, RoutingHeaders};
use crate::limits::tenant_capacity::{Quota, Tenant};
use crate::state::tokenizer_registry::TokenizerRegistry;
use crate::{Backend, GatewayConfig};

pub(crate) const REQUEST_ID_HEADER: &str = "x-request-id";
const MAX_REQUEST_ID_BYTES: usize = 128;

/// State shared by all handlers.
pub(crate) struct AppState {
    pub(crate) config: GatewayConfig,
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) admission: Arc<AdmissionController>,
    pub(crate) tokenizers: TokenizerRegistry,
    pub(crate) media: MediaCache,
    pub(crate) renderings: render_limiter::RenderLimiter,
    pub(crate) version_affinity: Mutex<VersionAffinity>,
    /// By tenant, created on first use.
    pub(crate) media_clients: Mutex<HashMap<Option<Arc<str>>, Arc<MediaClient>>>,
    pub(crate) pool: Arc<TokenizerPool>,
    pub(crate) render_metrics: crate::MetricsRenderer,
    /// Limits concurrent cluster inspection queries.
    pub(crate) inspection_permits: Semaphore,
    pub(crate) stream_buffer: Arc<Quota>,
}

/// The ID and trace context of one request.
#[derive(derive_more::Debug, Clone)]
pub(crate) struct RequestContext {
    pub(crate) request_id: RequestId,
    /// The response's `x-request-id`: the client's value if valid, otherwise `request_id`.
    pub(crate) response_header: HeaderValue,
    /// The W3C `traceparent` of the request's span or, if tracing is off, the client's valid one.
    pub(crate) trace_parent: Option<String>,
    /// The client's W3C `baggage` headers, without malformed or excess entries.
    pub(crate) baggage: Baggage,
    pub(crate) record: RecordHandle,
    /// Holds nothing unless the request is a line of a batch.
    pub(crate) until_routed: UntilRouted,
    /// Set once the response is known to be a stream.
    #[debug(skip)]
    pub(crate) waiting_events: Arc<OnceLock<Box<dyn WaitingEvents>>>,
}

impl RequestContext {
    /// Adopts the client's `x-request-id` if it parses as a [`RequestId`], and generates one
    /// otherwise.
    pub(crate) fn new(request: &Request<Body>, config: &GatewayConfig) -> Self {
        let headers = request.headers();
        let provided = headers.get(REQUEST_ID_HEADER).filter(|value| {
            let text = value.to_str();
            text.is_ok_and(|text| is_visible_ascii(text, 1..=MAX_REQUEST_ID_BYTES))
        });
        let text = provided.and_then(|value| value.to_str().ok());
        let parsed = text
            .filter(|text| text.len() == 32)
            .and_then(|text| text.parse().ok());
        let request_id = parsed.unwrap_or_else(|| RequestId(rand::random()));
        let generated = || {
            HeaderValue::from_str(&request_id.to_string()).unwrap_or(HeaderValue::from_static("-"))
        };

        let trace = headers
            .get("traceparent")
            .and_then(|value| value.to_str().ok());
        let mut trace_parent = trace
            .filter(|text| is_trace_parent(text))
            .map(str::to_owned);
        let record = RecordHandle::start(request, request_id, &mut trace_parent, config);
        if let Some(text) = text.filter(|_| parsed.is_none()) {
            record.update(|summary| summary.client_request_id = Some(text.to_owned()));
        }

        Self {
            request_id,
            response_header: provided.cloned().unwrap_or_else(generated),
            trace_parent,
            baggage: parse_baggage(headers),
            record,
            until_routed: request.extensions().get().cloned().unwrap_or_default(),
            waiting_events: Arc::default(),
        }
    }

    /// Declares that the response is a stream, so that it gets keep-alives while it waits.
    pub(crate) fn declare_stream(&self, events: Box<dyn WaitingEvents>) {
        self.waiting_events.get_or_init(|| events);
    }
}

/// Merges all `baggage` headers. Malformed or excess entries are dropped without failing the
/// request.
fn parse_baggage(headers: &HeaderMap) -> Baggage {
    let values = headers.get_all("baggage").iter();
    let values: Vec<&str> = values.filter_map(|value| value.to_str().ok()).collect();
    if values.is_empty() {
        return Baggage::default();
    }
    let (baggage, dropped) = Baggage::from_header(&values.join(","));
    if dropped > 0 {
        tracing::debug!(dropped, "dropped malformed or excess baggage entries");
    }
    baggage
}

/// `00-<32 hex>-<16 hex>-<2 hex>`, lower case.
fn is_trace_parent(text: &str) -> bool {
    let is_allowed = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f' | b'-');
    text.split('-').map(str::len).eq([2, 32, 16, 2]) && text.bytes().all(is_allowed)
}

pub(crate) fn unix_time_secs() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_secs())
}

impl AppState {
    /// Resolves the API key to a caller. In a cluster without keys, every request is anonymous.
    pub(crate) fn authenticate(&self, headers: &HeaderMap) -> Result<Caller, HttpError> {
        let keys = &self.config.api_keys;
        if !keys.is_enabled() {
            return self.require_key_file().map(|()| Caller::anonymous());
        }
        let provided = headers
            .get(AUTHORIZATION)
            .map(HeaderValue::as_bytes)
            .and_then(bearer_token)
            .or_else(|| headers.get("x-api-key").map(HeaderValue::as_bytes))
            .unwrap_or(b"");
        keys.find_caller(provided).ok_or(HttpError::Unauthorized)
    }

    /// Fails if this node needs API keys and has none.
    pub(crate) fn require_key_file(&self) -> Result<(), HttpError> {
        if !self.config.api_keys.is_enabled() && self.backend.requires_api_keys() {
            return Err(HttpError::MissingKeyFile);
        }
        Ok(())
    }

    /// Checks that `caller` may read cluster state. Everyone may if no node uses API keys.
    pub(crate) fn require_view_scope(&self, caller: &Caller) -> Result<(), HttpError> {
        if caller.scopes.contains(&Scope::View) || !self.config.api_keys.is_enabled() {
            return Ok(());
        }
        Err(HttpError::MissingViewScope)
    }

    /// Returns the tenants that a request may see. Without API keys, that is all of them.
    pub(crate) fn visible_tenants(&self, headers: &HeaderMap) -> VisibleTenants {
        if !self.config.api_keys.is_enabled() {
            return VisibleTenants::All;
        }
        let caller = self.authenticate(headers);
        caller.map_or(VisibleTenants::None, |caller| VisibleTenants::of(&caller))
    }

    /// Parses the routing headers. With several tenants, also adds the cap on this tenant's share
    /// of concurrent sequences, which the router enforces.
    pub(crate) fn parse_routing_headers(
        &self,
        headers: &HeaderMap,
        caller: &Caller,
    ) -> Result<RoutingHeaders, HttpError> {
        let mut routing = RoutingHeaders::parse(headers, &self.config.session_header, caller)?;
        if routing.constraints.explain && self.require_view_scope(caller).is_err() {
            caller.require_scope(Scope::View, DECISION_RECORD_HEADER)?;
        }
        let has_other_tenants = self.has_other_tenants(caller);
        routing.constraints.has_other_tenants = has_other_tenants;
        routing.constraints.tenant_slots_percent =
            has_other_tenants.then_some(self.config.limits.tenant_slots_percent);
        Ok(routing)
    }

    fn has_other_tenants(&self, caller: &Caller) -> bool {
        let keys = self.config.api_keys.load();
        keys.iter().any(|key| key.caller.tenant != caller.tenant)
    }

    /// Returns the base model if `name` is a LoRA adapter of `tenant`. A model's name or alias takes
    /// precedence over an adapter's, so that loading an adapter cannot redirect a model's traffic.
    pub(crate) fn adapter_parent(
        &self,
        name: &str,
        tenant: &str,
    ) -> Result<Option<ModelId>, RequestError> {
        let mut parents = self.backend.adapter_parents(name, tenant);
        let is_taken =
            |id| self.backend.is_known_model(&id) || self.backend.resolve_alias(&id).is_some();
        if parents.is_empty() || ModelId::new(name).is_ok_and(is_taken) {
            return Ok(None);
        }
        if parents.len() > 1 {
            let rule = format!(
                "names an adapter of several models; set it to the base model and name the adapter in {ADAPTER_HEADER}"
            );
            return Err(invalid_value("model", rule).into());
        }
        Ok(parents.pop())
    }

    /// Returns the version of model `name` with the longest context.
    pub(crate) fn served_model(&self, name: &str) -> Result<ServedModel, RequestError> {
        let models = self.backend.models().into_iter();
        models
            .filter(|served| served.card.id.as_str() == name)
            .max_by_key(|served| served.card.context_length)
            .ok_or_else(|| self.unserved_model_error(name))
    }

    /// Returns the error for a model without routable workers: retryable if the model is known or
    /// no model is known yet, "not found" otherwise.
    pub(crate) fn unserved_model_error(&self, name: &str) -> RequestError {
        let printable = name.trim().chars().filter(|c| !c.is_control());
        let printable: String = printable.take(80).collect();
        match ModelId::new(name).or_else(|_| ModelId::new(printable.trim())) {
            Ok(id) if id.as_str() == name && self.backend.is_known_model(&id) => {
                GenerateError::Unavailable(format!("model `{id}` has no available worker")).into()
            }
            Ok(_) if self.backend.awaits_first_model() => {
                GenerateError::Unavailable("the cluster has no worker yet".to_owned()).into()
            }
            Ok(id) => GenerateError::UnknownModel(id).into(),
            Err(_) => invalid_value("model", "is not a valid model name").into(),
        }
    }

    /// Runs `work`, a step before generation such as tokenization, with the stream idle timeout or
    /// the rest of the request's total timeout, whichever is shorter. A drain that times out ends it too.
    pub(crate) fn with_timeout<T>(
        &self,
        arrival: Instant,
        work: impl Future<Output = Result<T, RequestError>>,
    ) -> impl Future<Output = Result<T, RequestError>> {
        self.with_deadline(arrival, None, work)
    }

    /// Like [`Self::with_timeout`], and also ends at the client's `deadline` after `arrival`.
    pub(crate) async fn with_deadline<T>(
        &self,
        arrival: Instant,
        deadline: Option<Duration>,
        work: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<T, RequestError> {
        let idle = self.config.stream_idle_timeout;
        let total = deadline
            .into_iter()
            .chain(self.config.request_timeout)
            .min();
        let limit = total.map_or(idle, |total| {
            total.saturating_sub(arrival.elapsed()).min(idle)
        });

        // Lazy, because most steps complete at their first poll.
        let closed = async { self.admission.closed().await };
        tokio::select! {
            biased;
            result = tokio::time::timeout(limit, work) => {
                result.unwrap_or(Err(GenerateError::Deadline.into()))
            }
            () = closed => Err(HttpError::ShuttingDown.into()),
        }
    }

    /// Counts the request against its tenant's concurrency and connection quotas, and keeps its
    /// connection from being closed to make space for new ones.
    pub(crate) fn admit(
        &self,
        permit: &mut AdmissionPermit,
        caller: &Caller,
        request: &Request<Body>,
    ) -> Result<(), HttpError> {
        record_caller(request, caller);

        let share_percent = if self.has_other_tenants(caller) {
            self.config.limits.tenant_share_percent
        } else {
            100
        };
        let tenant = Tenant {
            name: caller.tenant.as_str().into(),
            share_percent,
        };
        permit.admit(&tenant)?;
        permit.is_batch_line = is_batch_priority(caller.min_priority);

        if let Some(open) = request.extensions().get::<Arc<OpenRequest>>() {
            open.admit(&tenant)?;
        }
        Ok(())
    }

    /// Refuses a tenant that has no tokens left, before its request causes any work.
    pub(crate) async fn check_rate_limit(
        &self,
        permit: &mut AdmissionPermit,
        caller: &Caller,
    ) -> Result<(), RequestError> {
        if let Some(per_minute) = caller.tokens_per_minute
            && let Err(error) = self
                .backend
                .check_rate_limit(&caller.tenant, per_minute)
                .await
        {
            let identity = caller.request_identity(None, None)?;
            permit.exceeded_rate_limit = self.backend.rate_limit_status(&identity);
            return Err(error.into());
        }
        Ok(())
    }

    /// Reads a JSON body within the size limit, the body timeout and the memory budget.
    ///
    /// Memory is reserved as data arrives, so a `Content-Length` alone reserves nothing.
    pub(crate) async fn read_body(
        &self,
        permit: &mut AdmissionPermit,
        request: Request<Body>,
    ) -> Result<Vec<u8>, HttpError> {
        check_content_headers(request.headers())?;
        let limit = self.config.limits.max_body_size;
        let mut body = request.into_body();
        let expected = body.size_hint().exact().unwrap_or(limit as u64);
        if expected > limit as u64 {
            return Err(HttpError::BodyTooLarge { limit });
        }

        let started_at = tokio::time::Instant::now();
        let mut buffer = Vec::new();
        loop {
            let extension = Duration::from_secs((buffer.len() >> 20) as u64);
            let timeout = self.config.limits.body_timeout + extension;
            let next = tokio::time::timeout_at(started_at + timeout, body.frame()).await;
            let Some(frame) = next.map_err(|_| HttpError::BodyTimeout(timeout))? else {
                return Ok(buffer);
            };

            let Ok(data) = frame.map_err(|_| HttpError::IncompleteBody)?.into_data() else {
                continue;
            };
            let length = buffer.len() + data.len();
            if length > limit {
                return Err(HttpError::BodyTooLarge { limit });
            }

            if length > buffer.capacity() {
                let capacity = length
                    .next_power_of_two()
                    .min(expected as usize)
                    .max(length);
                permit.set_memory(capacity)?;
                buffer.reserve_exact(capacity - buffer.len());
            }
            buffer.extend_from_slice(&data);
        }
    }
}

/// Attributes a request to the `caller` whose key has been accepted.
pub(crate) fn record_caller(request: &Request<Body>, caller: &Caller) {
    let Some(context) = request.extensions().get::<RequestContext>() else {
        return;
    };
    context.record.update(|summary| {
        summary.sender.get_or_insert_with(|| Sender {
            tenant: caller.tenant.clone(),
            key_name: caller.key_name.clone(),
        });
    });
}

fn check_content_headers(headers: &HeaderMap) -> Result<(), HttpError> {
    let truncate =
        |value: &HeaderValue| format!("{:.100}", String::from_utf8_lossy(value.as_bytes()));
    if let Some(value) = headers.get(CONTENT_ENCODING)
        && !value.as_bytes().eq_ignore_ascii_case(b"identity")
    {
        return Err(HttpError::UnsupportedEncoding(truncate(value)));
    }
    let Some(value) = headers.get(CONTENT_TYPE) else {
        return Ok(());
    };
    let text = value.to_str().unwrap_or("");
    let media_type = text.split(';').next().unwrap_or("").trim();
    if media_type.eq_ignore_ascii_case("application/json") {
        Ok(())
    } else {
        Err(HttpError::UnsupportedContentType(truncate(value)))
    }
}

fn bearer_token(value: &[u8]) -> Option<&[u8]> {
    let (scheme, key) = value.split_at_checked(7)?;
    scheme
        .eq_ignore_ascii_case(b"bearer ")
        .then(|| key.trim_ascii())
}

pub(crate) fn response_buffer() -> BytesMut {
    BytesMut::with_capacity(1024)
}
