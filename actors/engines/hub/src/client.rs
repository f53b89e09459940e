//! HTTP client for the Hub's `/ORG/NAME/resolve/REVISION/FILE` endpoint.
//!
//! The official Rust client is not used because it would add 122 crates and a second download
//! protocol. Redirects are followed manually so that the access token is sent only to the
//! endpoint's origin.

use std::time::Duration;

use reqwest::header::{
    AUTHORIZATION, CONTENT_LENGTH, ETAG, HeaderMap, HeaderValue, LOCATION, RANGE,
};
use reqwest::redirect::Policy;
use reqwest::{Method, Response, StatusCode, Url};
use thiserror::Error;

use super::cache::{HubModel, is_commit};
use super::{HubError, HubOptions, SnapshotStatus, retry};

const MAX_REDIRECTS: usize = 10;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RemoteFile {
    /// SHA-256 for LFS files, otherwise the Git blob ID.
    pub(super) digest: String,
    /// File size in bytes.
    pub(super) size: u64,
}

/// A client for one repository.
pub(super) struct HubClient<'a> {
    pub(super) options: &'a HubOptions,
    pub(super) model: &'a HubModel,
    /// What the cache offers if the requests fail.
    pub(super) cached: SnapshotStatus,
    http: reqwest::Client,
    token: Option<HeaderValue>,
}

impl<'a> HubClient<'a> {
    pub(super) fn new(
        options: &'a HubOptions,
        model: &'a HubModel,
        cached: SnapshotStatus,
    ) -> Result<Self, HubError> {
        if options.offline {
            return Err(unreachable_error(options, model, NetworkError::Offline));
        }
        let http = reqwest::Client::builder()
            .connect_timeout(CONNECT_TIMEOUT)
            .redirect(Policy::none())
            .user_agent(concat!("starling/", env!("CARGO_PKG_VERSION")))
            .build()
            .map_err(|error| unreachable_error(options, model, error.into()))?;
        let token = options.token.as_ref().and_then(|token| {
            let mut value = HeaderValue::from_str(&format!("Bearer {}", token.0)).ok()?;
            value.set_sensitive(true);
            Some(value)
        });
        Ok(Self {
            options,
            model,
            cached,
            http,
            token,
        })
    }

    pub(super) async fn resolve_commit(&self) -> Result<String, HubError> {
        let revision = self.model.revision();
        if is_commit(revision) {
            return Ok(revision.to_owned());
        }

        let response = self.head(revision, "config.json").await?;
        // The header is present even if the file does not exist.
        match header(response.headers(), "x-repo-commit") {
            Some(commit) if is_commit(&commit) => Ok(commit),
            _ if response.status() == StatusCode::NOT_FOUND => Err(self.model_not_found()),
            _ => Err(self.unexpected_response("missing x-repo-commit header")),
        }
    }

    /// Returns a file's digest and size, or `None` if it does not exist at `commit`.
    pub(super) async fn file_metadata(
        &self,
        commit: &str,
        file: &str,
    ) -> Result<Option<RemoteFile>, HubError> {
        let response = self.head(commit, file).await?;
        if response.status() == StatusCode::NOT_FOUND {
            return Ok(None);
        }

        let headers = response.headers();
        let header_or =
            |name, fallback: &str| header(headers, name).or_else(|| header(headers, fallback));
        let digest = header_or("x-linked-etag", ETAG.as_str());
        let digest = digest.map(|tag| tag.trim_start_matches("W/").trim_matches('"').to_owned());
        // The digest becomes a file name in the cache, so reject anything that could be a path.
        let digest = digest.filter(|digest| {
            !digest.is_empty() && digest.bytes().all(|b| b.is_ascii_alphanumeric())
        });

        let size =
            header_or("x-linked-size", CONTENT_LENGTH.as_str()).and_then(|size| size.parse().ok());
        let (Some(digest), Some(size)) = (digest, size) else {
            return Err(self.unexpected_response(&format!("missing digest or size for {file}")));
        };

        Ok(Some(RemoteFile { digest, size }))
    }

    /// Requests a file from `offset` on. A server without range support returns the whole file with
    /// status 200.
    pub(super) async fn read(
        &self,
        commit: &str,
        file: &str,
        offset: u64,
    ) -> Result<Response, HubError> {
        self.send(Method::GET, commit, file, offset).await
    }

    /// Waits before the next attempt after `failures` consecutive ones, or returns `error`.
    pub(super) async fn back_off(&self, error: HubError, failures: u32) -> Result<(), HubError> {
        let HubError::Unreachable { reason, .. } = &error else {
            return Err(error);
        };
        let initial = self.options.initial_backoff;
        let Some(delay) = retry::next_delay(reason, failures, self.cached, initial) else {
            return Err(error);
        };

        tracing::warn!(model = %self.model, %reason, ?delay, "hub request failed; retrying");
        tokio::time::sleep(delay).await;
        Ok(())
    }

    async fn head(&self, revision: &str, file: &str) -> Result<Response, HubError> {
        let mut failures = 0;
        loop {
            let error = match self.send(Method::HEAD, revision, file, 0).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            failures += 1;
            self.back_off(error, failures).await?;
        }
    }

    async fn send(
        &self,
        method: Method,
        revision: &str,
        file: &str,
        offset: u64,
    ) -> Result<Response, HubError> {
        let is_download = method == Method::GET;
        let timeout = if is_download {
            self.options.read_timeout
        } else {
            self.options.metadata_timeout
        };

        let hub = &self.options.endpoint;
        let repo = self.model.repo();
        let revision = revision.replace('/', "%2F");
        let initial_url = Url::parse(&format!("{hub}/{repo}/resolve/{revision}/{file}"));
        let initial_url =
            initial_url.map_err(|error| self.unreachable_error(NetworkError::Url(error.into())))?;
        let mut url = initial_url.clone();

        for _ in 0..MAX_REDIRECTS {
            let mut request = self.http.request(method.clone(), url.clone());
            if let Some(token) = &self.token
                && url.origin() == initial_url.origin()
            {
                request = request.header(AUTHORIZATION, token.clone());
            }
            if offset > 0 {
                request = request.header(RANGE, format!("bytes={}-", offset));
            }

            let result = tokio::time::timeout(timeout, request.send()).await;
            let result =
                result.map_err(|_| self.unreachable_error(NetworkError::NoResponse(timeout)))?;
            let response = result.map_err(|error| self.unreachable_error(error.into()))?;

            let next = response
                .headers()
                .get(LOCATION)
                .filter(|_| response.status().is_redirection());
            let next = next.and_then(|next| url.join(next.to_str().ok()?).ok());
            match next {
                // A HEAD request does not follow the redirect to the storage server, because the
                // digest and size headers are on the Hub's own response.
                Some(next) if is_download || next.origin() == url.origin() => url = next,
                _ => return self.check_status(response),
            }
        }

        Err(self.unexpected_response("too many redirects"))
    }

    /// Maps error statuses to `HubError`. A plain 404 passes through, because files may be
    /// optional.
    fn check_status(&self, response: Response) -> Result<Response, HubError> {
        let model = self.model.clone();
        let hub = redact_url(&self.options.endpoint);
        let code = header(response.headers(), "x-error-code").unwrap_or_default();
        match (response.status(), code.as_str()) {
            (_, "GatedRepo") => Err(HubError::Gated { model, hub }),
            (_, "RevisionNotFound") => Err(HubError::RevisionNotFound { model, hub }),
            // The Hub does not distinguish private repositories from missing ones.
            (_, "RepoNotFound") | (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _) => {
                Err(self.model_not_found())
            }
            (StatusCode::NOT_FOUND, _) => Ok(response),
            (status, _) if status.is_success() || status.is_redirection() => Ok(response),
            (status, _) if retry::is_transient(status) => {
                let wait = retry::requested_wait(status, response.headers());
                Err(self.unreachable_error(NetworkError::Status(status, wait)))
            }
            (status, _) => Err(self.unexpected_response(&status.to_string())),
        }
    }

    fn model_not_found(&self) -> HubError {
        HubError::ModelNotFound {
            model: self.model.clone(),
            hub: redact_url(&self.options.endpoint),
        }
    }

    fn unexpected_response(&self, reason: &str) -> HubError {
        HubError::UnexpectedResponse {
            model: self.model.clone(),
            hub: redact_url(&self.options.endpoint),
            reason: reason.to_owned(),
        }
    }

    /// Builds the error for a retryable failure.
    pub(super) fn unreachable_error(&self, reason: NetworkError) -> HubError {
        unreachable_error(self.options, self.model, reason)
    }
}

fn unreachable_error(options: &HubOptions, model: &HubModel, reason: NetworkError) -> HubError {
    HubError::Unreachable {
        model: model.clone(),
        hub: redact_url(&options.endpoint),
        reason,
        cache: options.cache.clone(),
    }
}

/// Hides the credentials and query of a URL, which need not be valid.
pub fn redact_url(url: &str) -> String {
    let (start, user) = url.rfind('@').map_or((0, ""), |i| (i + 1, "REDACTED@"));
    let (end, query) = url.find('?').map_or((url.len(), ""), |i| (i, "?REDACTED"));

    let scheme_len = url[..start.min(end)].find("://").map_or(0, |i| i + 3);
    let address = url.get(start..end).unwrap_or_default();
    format!("{}{user}{address}{query}", &url[..scheme_len])
}

fn header(headers: &HeaderMap, name: &str) -> Option<String> {
    Some(headers.get(name)?.to_str().ok()?.to_owned())
}

/// Why the Hub cannot be reached.
#[derive(Debug, Error)]
pub enum NetworkError {
    /// Network access is disabled.
    #[error("HF_HUB_OFFLINE is set")]
    Offline,
    /// The endpoint is not a URL.
    #[error(transparent)]
    Url(Box<dyn std::error::Error + Send + Sync>),
    /// Connecting, sending or receiving failed.
    #[error("{}", root_cause(.0))]
    Transport(reqwest::Error),
    /// The response headers did not arrive in time.
    #[error("no response within {} s", .0.as_secs())]
    NoResponse(Duration),
    /// The response body stopped arriving.
    #[error("no data received for {} s", .0.as_secs())]
    Stalled(Duration),
    /// The response body is shorter than the file.
    #[error("the connection ended early")]
    Truncated,
    /// The Hub is failing or overloaded. It may have specified how long to wait.
    #[error("HTTP {0}")]
    Status(StatusCode, Option<Duration>),
    /// The response does not hold the requested part of the named file.
    #[error("HTTP {0} for {1}")]
    FileStatus(StatusCode, Box<str>),
}

impl From<reqwest::Error> for NetworkError {
    fn from(error: reqwest::Error) -> Self {
        // The URL may contain a signature that must not be logged.
        Self::Transport(error.without_url())
    }
}

/// Returns the innermost error message, which is the most specific.
fn root_cause(error: &reqwest::Error) -> String {
    let mut cause: &dyn std::error::Error = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    cause.to_string()
}
