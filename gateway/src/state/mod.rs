//! What all handlers share, and what one request brings along in its head and body.

pub(crate) mod tokenizer_registry;
pub(crate) mod version_affinity;
pub(crate) mod tokenizer_pool;

use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::time::Duration;
use std::time::Instant;
use std::time::SystemTime;
use std::time::UNIX_EPOCH;

use axum::body::Body;
use bytes::BytesMut;
use http_body_util::BodyExt;
use hyper::HeaderMap;
use hyper::Request;
use hyper::body::Body as _;
use hyper::header::AUTHORIZATION;
use hyper::header::CONTENT_ENCODING;
use hyper::header::CONTENT_TYPE;
use hyper::header::HeaderValue;
use starling_ids::ModelId;
use starling_ids::RequestId;
use starling_ids::baggage::Baggage;
use starling_protocol::generate::GenerateError;
use starling_protocol::model::ModelCard;
use tokio::sync::Semaphore;

use crate::Backend;
use crate::GatewayConfig;
use crate::admission::Admission;
use crate::admission::Ticket;
use crate::auth::identity::Caller;
use crate::http::connection::OpenRequest;
use crate::error::Fault;
use crate::error::HttpFault;
use crate::http::routing_headers::Manner;
use tokenizer_pool::TokenizerPool;
use crate::state::tokenizer_registry::PromptModels;
use crate::quota::Quota;
use crate::quota::Tenant;
use version_affinity::VersionAffinity;

/// The header that names a request, in and out.
pub(crate) const REQUEST_ID: &str = "x-request-id";
/// Longest request name that is taken from a client.
const REQUEST_ID_BYTES_MAX: usize = 128;

/// One gateway's parts.
pub(crate) struct App {
    pub(crate) config: GatewayConfig,
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) models: PromptModels,
    pub(crate) version_affinity: Mutex<VersionAffinity>,
    pub(crate) pool: Arc<TokenizerPool>,
    pub(crate) metrics_render: crate::MetricsRender,
    /// Views of the cluster that are being made.
    pub(crate) views: Semaphore,
    pub(crate) stream_buffer: Arc<Quota>,
}

/// The names of one request.
#[derive(Debug, Clone)]
pub(crate) struct Names {
    /// Ours.
    pub(crate) request: RequestId,
    /// What the client reads back: its own name, or ours.
    pub(crate) echo: HeaderValue,
    /// The client's trace, if its header is well formed.
    pub(crate) trace_parent: Option<String>,
    /// The client's baggage, as much of it as the cluster carries.
    pub(crate) baggage: Baggage,
}

impl Names {
    /// From a request's head. A client's name that is a request id is taken as ours too.
    pub(crate) fn of(headers: &HeaderMap) -> Self {
        let given = headers.get(REQUEST_ID).filter(|value| {
            let bytes = value.as_bytes();
            (1..=REQUEST_ID_BYTES_MAX).contains(&bytes.len()) && bytes.iter().all(u8::is_ascii_graphic)
        });
        let text = given.and_then(|value| value.to_str().ok());
        let parsed = text.filter(|text| text.len() == 32).and_then(|text| text.parse().ok());
        let request = parsed.unwrap_or_else(|| RequestId(rand::random()));
        let ours = || HeaderValue::from_str(&request.to_string()).unwrap_or(HeaderValue::from_static("-"));
        let trace = headers.get("traceparent").and_then(|value| value.to_str().ok());
        Self {
            request,
            echo: given.cloned().unwrap_or_else(ours),
            trace_parent: trace.filter(|text| is_trace_parent(text)).map(str::to_owned),
            baggage: baggage(headers),
        }
    }
}

/// All `baggage` headers as one list. What is past a limit or cannot be read is left out: it is no reason to refuse a
/// request.
fn baggage(headers: &HeaderMap) -> Baggage {
    let values: Vec<&str> = headers.get_all("baggage").iter().filter_map(|value| value.to_str().ok()).collect();
    if values.is_empty() {
        return Baggage::default();
    }
    let (baggage, left_out) = Baggage::from_header(&values.join(","));
    if left_out > 0 {
        tracing::debug!(left_out, "pairs of a client's baggage are not carried");
    }
    baggage
}

/// `00-<32 hex>-<16 hex>-<2 hex>`, lower case.
fn is_trace_parent(text: &str) -> bool {
    let parts: Vec<&str> = text.split('-').collect();
    let hex = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte));
    parts.iter().map(|part| part.len()).eq([2, 32, 16, 2]) && parts.iter().all(|part| hex(part))
}

/// Seconds since 1970.
pub(crate) fn unix_s() -> u64 {
    // A clock before 1970 shows 1970.
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

impl App {
    /// Lets a request pass when no key is set, or when it brings one of them; says who it is.
    pub(crate) fn authorize(&self, headers: &HeaderMap) -> Result<Caller, HttpFault> {
        let keys = self.config.api_keys.load();
        if keys.is_empty() {
            return Ok(Caller::anybody());
        }
        let given = headers.get(AUTHORIZATION).map(HeaderValue::as_bytes).and_then(bearer).unwrap_or(b"");
        // Every key is compared to the end: time tells nothing about which one was close.
        let known = keys
            .iter()
            .fold(None, |known, entry| if same(entry.key.as_bytes(), given) { Some(&entry.caller) } else { known });
        known.cloned().ok_or(HttpFault::Unauthorized)
    }

    /// How a request is to be routed, as far as its sender may say.
    pub(crate) fn manner(&self, headers: &HeaderMap, caller: &Caller) -> Result<Manner, HttpFault> {
        let mut manner = Manner::of(headers, &self.config.session_header, caller)?;
        manner.wishes.tenant_slots_percent =
            self.has_other_tenants(caller).then_some(self.config.limits.tenant_slots_percent);
        Ok(manner)
    }

    fn has_other_tenants(&self, caller: &Caller) -> bool {
        self.config.api_keys.load().iter().any(|key| key.caller.tenant != caller.tenant)
    }

    /// Returns the card of a model's routable version with the longest context.
    pub(crate) fn card(&self, name: &str) -> Result<ModelCard, Fault> {
        let cards = self.backend.models().into_iter().map(|served| served.card).filter(|card| card.id.as_str() == name);
        cards.max_by_key(|card| card.context_length).ok_or_else(|| self.unserved_model(name))
    }

    /// Returns the error for a model without routable workers: retryable if the model is known, "not found" otherwise.
    pub(crate) fn unserved_model(&self, name: &str) -> Fault {
        let printable: String = name.trim().chars().filter(|c| !c.is_control()).take(80).collect();
        match ModelId::new(name).or_else(|_| ModelId::new(printable.trim())) {
            Ok(id) if id.as_str() == name && self.backend.is_known_model(&id) => {
                GenerateError::Unavailable(format!("model `{id}` has no available worker")).into()
            }
            Ok(id) => GenerateError::UnknownModel(id).into(),
            Err(_) => crate::openai::validate::ValidateError::value("model", "is not a model's name").into(),
        }
    }

    pub(crate) fn version_affinity(&self) -> MutexGuard<'_, VersionAffinity> {
        // Every entry is valid on its own, so poisoning is harmless.
        self.version_affinity.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Bounds a step before generation by the idle timeout and by what is left of the request's total timeout.
    pub(crate) async fn with_timeout<T>(
        &self,
        arrival: Instant,
        work: impl Future<Output = Result<T, Fault>>,
    ) -> Result<T, Fault> {
        let idle = Duration::from_millis(self.config.stream_idle_ms_max);
        let limit = self.config.request_max().map_or(idle, |total| total.saturating_sub(arrival.elapsed()).min(idle));
        let ended = tokio::time::timeout(limit, work).await;
        ended.unwrap_or(Err(Fault::Generate(GenerateError::Deadline)))
    }

    /// Takes a permit for the caller's tenant and protects the request's connection from eviction.
    pub(crate) fn admit(&self, ticket: &mut Ticket, caller: &Caller, request: &Request<Body>) -> Result<(), HttpFault> {
        let share_percent = if self.has_other_tenants(caller) { self.config.limits.tenant_share_percent } else { 100 };
        let tenant = Tenant { name: caller.tenant.as_str().into(), share_percent };
        ticket.admit(&tenant)?;
        if let Some(open) = request.extensions().get::<Arc<OpenRequest>>() {
            open.admit(&tenant)?;
        }
        Ok(())
    }

    /// Reads a JSON body within the size limit, the body timeout and the memory budget.
    ///
    /// Memory is reserved as data arrives, so a `Content-Length` alone reserves nothing.
    pub(crate) async fn body(&self, ticket: &mut Ticket, request: Request<Body>) -> Result<Vec<u8>, HttpFault> {
        check_kind(request.headers())?;
        let limit = self.config.limits.body_size_max;
        let mut body = request.into_body();
        let expected = body.size_hint().exact().unwrap_or(limit as u64);
        if expected > limit as u64 {
            return Err(HttpFault::BodyTooLarge { limit });
        }
        let read = async {
            let mut buffer = Vec::new();
            while let Some(frame) = body.frame().await {
                let Ok(data) = frame.map_err(|_| HttpFault::BodyBroken)?.into_data() else { continue };
                let length = buffer.len() + data.len();
                if length > limit {
                    return Err(HttpFault::BodyTooLarge { limit });
                }
                if length > buffer.capacity() {
                    let capacity = length.next_power_of_two().min(expected as usize).max(length);
                    ticket.set_memory(capacity)?;
                    buffer.reserve_exact(capacity - buffer.len());
                }
                buffer.extend_from_slice(&data);
            }
            Ok(buffer)
        };
        let timeout = self.config.limits.body_timeout;
        tokio::time::timeout(timeout, read).await.unwrap_or(Err(HttpFault::BodyTooSlow(timeout)))
    }
}

fn check_kind(headers: &HeaderMap) -> Result<(), HttpFault> {
    let shown = |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).chars().take(100).collect::<String>();
    if let Some(value) = headers.get(CONTENT_ENCODING)
        && !value.as_bytes().eq_ignore_ascii_case(b"identity")
    {
        return Err(HttpFault::Encoded(shown(value)));
    }
    let Some(value) = headers.get(CONTENT_TYPE) else { return Ok(()) };
    let kind = value.to_str().unwrap_or("").split(';').next().unwrap_or("").trim();
    if kind.eq_ignore_ascii_case("application/json") { Ok(()) } else { Err(HttpFault::NotJson(shown(value))) }
}

fn bearer(value: &[u8]) -> Option<&[u8]> {
    let (scheme, key) = value.split_at_checked(7)?;
    scheme.eq_ignore_ascii_case(b"bearer ").then(|| key.trim_ascii())
}

/// Compares in a time that depends on the lengths alone.
fn same(key: &[u8], given: &[u8]) -> bool {
    let differs = key.iter().enumerate().fold(0, |sum, (at, byte)| sum | (byte ^ given.get(at).copied().unwrap_or(0)));
    (std::hint::black_box(differs) == 0) & (key.len() == given.len())
}

/// An empty buffer for one reply.
pub(crate) fn buffer() -> BytesMut {
    BytesMut::with_capacity(1024)
}
