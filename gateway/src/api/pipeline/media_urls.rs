//! Replaces the HTTP URLs of media with `data:` URLs.
//!
//! The content at a URL can change. Fetching it once in the gateway gives caches an identity for
//! the media, and gives every attempt of a request the same prompt.

use std::error::Error;
use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use base64::engine::general_purpose::STANDARD;
use base64::write::EncoderStringWriter;
use futures::future::try_join_all;
use parking_lot::Mutex;
use reqwest::Response;
use serde_json::Value;
use starling_protocol::generate::GenerateError;
use tokio::sync::Semaphore;

use crate::admit::admission::AdmissionPermit;
use crate::chat::validate::invalid_value;
use crate::error::RequestError;
use crate::http::media_client::MediaClient;
use crate::state::AppState;

/// Time for all downloads of a request.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_URLS: usize = 1_024;
const MAX_REQUEST_DOWNLOADS: usize = 8;

/// Returns whether any content part in `messages` has an HTTP URL.
pub(crate) fn has_urls(messages: &[Value]) -> bool {
    let contents = messages.iter().map(|message| &message["content"]);
    let mut parts = contents.filter_map(Value::as_array).flatten();
    parts.any(|part| http_url(part).is_some())
}

/// Returns the type and the URL of a content part that must be fetched.
fn http_url(part: &Value) -> Option<(&'static str, &str)> {
    let mut kinds = ["image_url", "audio_url", "video_url"].into_iter();
    let kind = kinds.find(|kind| part["type"] == *kind)?;
    let url = part[kind]["url"].as_str().or(part[kind].as_str())?;
    (url.starts_with("https://") || url.starts_with("http://")).then_some((kind, url))
}

/// Fetches the media in the `messages` of a request of `size` bytes, and returns its new size.
pub(crate) async fn inline_messages(
    app: &AppState,
    permit: &mut AdmissionPermit,
    messages: &mut [Value],
    size: usize,
) -> Result<usize, RequestError> {
    let client = tenant_client(app, permit).await?;
    let fetcher = Fetcher {
        client,
        downloads: Semaphore::new(MAX_REQUEST_DOWNLOADS),
        budget: Mutex::new(DownloadBudget {
            size,
            max_size: app.config.limits.max_body_size,
            permit,
        }),
    };

    let mut downloads = Vec::new();
    for (index, message) in messages.iter_mut().enumerate() {
        let parts = message.get_mut("content").and_then(Value::as_array_mut);
        for (position, part) in parts.into_iter().flatten().enumerate() {
            let Some((kind, _)) = http_url(part) else {
                continue;
            };
            let param = format!("messages[{index}].content[{position}].{kind}.url");
            if downloads.len() == MAX_URLS {
                let rule = format!("exceeds the limit of {MAX_URLS} media URLs per request");
                return Err(invalid_value(param, rule).into());
            }
            let url = match &mut part[kind] {
                Value::Object(payload) => &mut payload["url"],
                url => url,
            };
            downloads.push(fetcher.replace(param, kind, url));
        }
    }

    try_join_all(downloads).await?;
    Ok(fetcher.budget.into_inner().size)
}

async fn tenant_client(
    app: &AppState,
    permit: &AdmissionPermit,
) -> Result<Arc<MediaClient>, RequestError> {
    let tenant = permit.tenant().map(|tenant| tenant.name.clone());
    if let Some(client) = app.media_clients.lock().get(&tenant) {
        return Ok(client.clone());
    }

    let allowed = app.config.allowed_media_hosts.clone();
    let job = move || MediaClient::new(allowed);
    let client = app.pool.run(permit.tenant(), usize::MAX, job).await?;
    let client = Arc::new(client.map_err(internal_error)?);
    let mut clients = app.media_clients.lock();
    Ok(clients.entry(tenant).or_insert(client).clone())
}

/// The state that the downloads of one request share.
struct Fetcher<'a> {
    client: Arc<MediaClient>,
    downloads: Semaphore,
    budget: Mutex<DownloadBudget<'a>>,
}

/// Counts downloaded bytes against the body size limit and the request's memory.
struct DownloadBudget<'a> {
    /// The size of the request with the media received so far.
    size: usize,
    max_size: usize,
    permit: &'a mut AdmissionPermit,
}

impl Fetcher<'_> {
    async fn replace(
        &self,
        param: String,
        kind: &str,
        url: &mut Value,
    ) -> Result<(), RequestError> {
        let download = self.download(&param, kind, url.as_str().unwrap_or(""));
        let data_url = tokio::time::timeout(FETCH_TIMEOUT, download).await;
        *url = Value::String(data_url.map_err(|error| fetch_error(&param, &error))??);
        Ok(())
    }

    async fn download(&self, param: &str, kind: &str, url: &str) -> Result<String, RequestError> {
        // The semaphores are never closed.
        let _request_slot = self.downloads.acquire().await;
        let _tenant_slot = self.client.downloads.acquire().await;
        let response = self.client.get(url).await;
        let mut response = response.map_err(|error| fetch_error(param, &*error))?;

        let prefix = data_url_prefix(kind, &response);
        let mut encoder = EncoderStringWriter::from_consumer(prefix, &STANDARD);
        let to_error = |error: reqwest::Error| fetch_error(param, &error);
        while let Some(chunk) = response.chunk().await.map_err(to_error)? {
            let encoded_bytes = (4 * chunk.len()).div_ceil(3);
            self.budget.lock().charge(param, encoded_bytes)?;
            encoder.write_all(&chunk).map_err(internal_error)?;
        }

        // The request is charged for the capacity of its strings.
        let mut data_url = encoder.into_inner();
        data_url.shrink_to_fit();
        Ok(data_url)
    }
}

impl DownloadBudget<'_> {
    fn charge(&mut self, param: &str, bytes: usize) -> Result<(), RequestError> {
        let max = self.max_size;
        self.size += bytes;
        if self.size > max {
            let rule = format!("expands the request beyond {max} bytes (--max-body-size)");
            return Err(invalid_value(param, rule).into());
        }
        Ok(self.permit.add_memory(bytes)?)
    }
}

/// The top-level type comes from the part, because llama.cpp insists on it and object stores often
/// send `application/octet-stream`.
fn data_url_prefix(kind: &str, response: &Response) -> String {
    let header = response.headers().get("content-type");
    let subtype = header
        .and_then(|value| value.to_str().ok()?.split(['/', ';', ',', ' ']).nth(1))
        .unwrap_or("octet-stream");
    format!(
        "data:{}/{subtype:.64};base64,",
        kind.trim_end_matches("_url")
    )
}

fn fetch_error(param: &str, mut error: &dyn Error) -> RequestError {
    while let Some(source) = error.source() {
        error = source;
    }
    invalid_value(param, format!("could not be fetched: {error}")).into()
}

fn internal_error(error: impl Error) -> RequestError {
    GenerateError::Internal(error.to_string()).into()
}
