//! Questions to the hub about one model: which commit a revision is, what a file is, its bytes.
//!
//! Called by the rest of [`super`]. Speaks what the hub's own tools speak: `HEAD` and `GET` of `/ORG/NAME/resolve/REVISION/FILE`.
//! Own, since the hub's Rust client brings a second way of transfer and 122 crates with it; the HTTP client and TLS were here.
//! Never: sends the token to another address than the endpoint's, though files lie elsewhere and redirects lead there.

use std::time::Duration;

use reqwest::Method;
use reqwest::Response;
use reqwest::StatusCode;
use reqwest::Url;
use reqwest::header::AUTHORIZATION;
use reqwest::header::CONTENT_LENGTH;
use reqwest::header::ETAG;
use reqwest::header::HeaderMap;
use reqwest::header::HeaderValue;
use reqwest::header::LOCATION;
use reqwest::header::RANGE;
use reqwest::redirect::Policy;
use super::cache::HubModel;

use super::HubError;
use super::HubOptions;

/// Addresses that one question may be sent on to.
const REDIRECTS_MAX: usize = 10;
/// Longest wait for a connection.
const CONNECT_MAX: Duration = Duration::from_secs(10);

/// A file as the hub has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Remote {
    /// Names the content: SHA-256 of a large file, git's name of a small one.
    pub(super) digest: String,
    /// Bytes.
    pub(super) size: u64,
}

/// Asks about one model.
pub(super) struct Client<'a> {
    pub(super) options: &'a HubOptions,
    pub(super) model: &'a HubModel,
    http: reqwest::Client,
    token: Option<HeaderValue>,
}

/// What was asked and where its answer may come from.
struct Question {
    method: Method,
    /// First byte that is wanted.
    from: u64,
    /// Also follow to other addresses.
    anywhere: bool,
    wait: Duration,
}

impl<'a> Client<'a> {
    pub(super) fn new(options: &'a HubOptions, model: &'a HubModel) -> Result<Self, HubError> {
        if options.offline {
            return Err(away(options, model, "HF_HUB_OFFLINE is set".to_owned()));
        }
        let http = reqwest::Client::builder()
            .connect_timeout(CONNECT_MAX)
            .redirect(Policy::none())
            .user_agent(concat!("starling/", env!("CARGO_PKG_VERSION")))
            .build()
            .map_err(|error| away(options, model, plain(&error)))?;
        let token = options.token.as_ref().and_then(|token| HeaderValue::from_str(&format!("Bearer {}", token.0)).ok());
        let token = token.map(|mut value| {
            value.set_sensitive(true);
            value
        });
        Ok(Self { options, model, http, token })
    }

    /// The commit that the revision is now.
    pub(super) async fn commit(&self) -> Result<String, HubError> {
        let response = self.head(self.model.revision(), "config.json").await?;
        // A model without the file still tells its commit.
        match header(response.headers(), "x-repo-commit") {
            Some(commit) if commit.len() == 40 && commit.bytes().all(|byte| byte.is_ascii_hexdigit()) => Ok(commit),
            _ if response.status() == StatusCode::NOT_FOUND => Err(self.no_model()),
            _ => Err(self.refused("without the header x-repo-commit")),
        }
    }

    /// What the hub has under a name; `None` when the commit has no such file.
    pub(super) async fn look(&self, commit: &str, file: &str) -> Result<Option<Remote>, HubError> {
        let response = self.head(commit, file).await?;
        if response.status() == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        let headers = response.headers();
        let linked = |name, plain: &str| header(headers, name).or_else(|| header(headers, plain));
        let digest = linked("x-linked-etag", ETAG.as_str());
        let digest = digest.map(|tag| tag.trim_start_matches("W/").trim_matches('"').to_owned());
        // It becomes the name of a file.
        let digest = digest.filter(|digest| !digest.is_empty() && digest.bytes().all(|b| b.is_ascii_alphanumeric()));
        let size = linked("x-linked-size", CONTENT_LENGTH.as_str()).and_then(|size| size.parse().ok());
        let (Some(digest), Some(size)) = (digest, size) else {
            return Err(self.refused(&format!("without digest or size of {file}")));
        };
        Ok(Some(Remote { digest, size }))
    }

    /// The bytes of a file from `from` on. A server that knows no ranges sends all of them, with status 200.
    pub(super) async fn read(&self, commit: &str, file: &str, from: u64) -> Result<Response, HubError> {
        let question = Question { method: Method::GET, from, anywhere: true, wait: self.options.silence };
        let response = self.ask(commit, file, &question).await?;
        self.judge(response)
    }

    async fn head(&self, revision: &str, file: &str) -> Result<Response, HubError> {
        // The first address tells what a file is; the one it sends on to knows less.
        let question = Question { method: Method::HEAD, from: 0, anywhere: false, wait: self.options.answer };
        let response = self.ask(revision, file, &question).await?;
        self.judge(response)
    }

    async fn ask(&self, revision: &str, file: &str, question: &Question) -> Result<Response, HubError> {
        let (hub, repo, revision) = (&self.options.endpoint, self.model.repo(), revision.replace('/', "%2F"));
        let first = Url::parse(&format!("{hub}/{repo}/resolve/{revision}/{file}"));
        let first = first.map_err(|error| self.away(error.to_string()))?;
        let mut url = first.clone();
        for _ in 0..REDIRECTS_MAX {
            let mut request = self.http.request(question.method.clone(), url.clone());
            if let Some(token) = self.token.as_ref().filter(|_| url.origin() == first.origin()) {
                request = request.header(AUTHORIZATION, token.clone());
            }
            if question.from > 0 {
                request = request.header(RANGE, format!("bytes={}-", question.from));
            }
            let answer = tokio::time::timeout(question.wait, request.send()).await;
            let answer = answer.map_err(|_| self.away(format!("no answer within {} s", question.wait.as_secs())))?;
            let response = answer.map_err(|error| self.away(plain(&error)))?;
            let next = response.headers().get(LOCATION).filter(|_| response.status().is_redirection());
            let next = next.and_then(|next| url.join(next.to_str().ok()?).ok());
            match next {
                Some(next) if question.anywhere || next.origin() == url.origin() => url = next,
                _ => return Ok(response),
            }
        }
        Err(self.refused("with redirects without end"))
    }

    /// An answer that says no becomes the error that it means. 404 stays an answer: a file may be absent.
    fn judge(&self, response: Response) -> Result<Response, HubError> {
        let (model, hub) = (self.model.clone(), self.options.endpoint.clone());
        let code = header(response.headers(), "x-error-code").unwrap_or_default();
        match (response.status(), code.as_str()) {
            (_, "GatedRepo") => Err(HubError::Gated { model, hub }),
            (_, "RevisionNotFound") => Err(HubError::NoRevision { model, hub }),
            // Whoever may not see a model is told that there is none.
            (_, "RepoNotFound") | (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _) => Err(self.no_model()),
            (StatusCode::NOT_FOUND, _) => Ok(response),
            (status, _) if status.is_success() || status.is_redirection() => Ok(response),
            (status, _) if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS => {
                Err(self.away(format!("it answers {status}")))
            }
            (status, _) => Err(self.refused(&status.to_string())),
        }
    }

    fn no_model(&self) -> HubError {
        HubError::NoModel { model: self.model.clone(), hub: self.options.endpoint.clone() }
    }

    fn refused(&self, reason: &str) -> HubError {
        let (model, hub) = (self.model.clone(), self.options.endpoint.clone());
        HubError::Refused { model, hub, reason: reason.to_owned() }
    }

    /// No answer, or one that may be another in a moment.
    pub(super) fn away(&self, reason: String) -> HubError {
        away(self.options, self.model, reason)
    }
}

fn away(options: &HubOptions, model: &HubModel, reason: String) -> HubError {
    let (hub, cache) = (options.endpoint.clone(), options.cache.clone());
    HubError::Away { model: model.clone(), hub, reason, cache }
}

fn header(headers: &HeaderMap, name: &str) -> Option<String> {
    headers.get(name).and_then(|value| value.to_str().ok()).map(str::to_owned)
}

/// A transport error's innermost cause, without the address: one may carry a signature.
pub(super) fn plain(error: &reqwest::Error) -> String {
    let mut cause: &dyn std::error::Error = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    cause.to_string()
}
