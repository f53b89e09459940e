//! HTTP/1.1 client for one engine server.
//!
//! Dropping a request or response closes its connection, which makes the server abort the
//! generation. The API key is never logged.

use std::error::Error;
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use reqwest::header::{AUTHORIZATION, HeaderValue};
use reqwest::redirect::Policy;
use reqwest::{Client, Response, Url};
use serde_json::Value;
use tokio::time::timeout;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_BODY_BYTES: usize = 4 << 20;

/// An invalid server URL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected a URL such as http://127.0.0.1:8000 (no HTTPS, query or credentials)")]
pub struct UrlError;

/// A server's base URL: `http://HOST:PORT` and an optional path prefix, without a trailing slash.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
pub struct ServerUrl(String);

impl FromStr for ServerUrl {
    type Err = UrlError;

    fn from_str(text: &str) -> Result<Self, UrlError> {
        let url = Url::parse(text.trim()).map_err(|_| UrlError)?;
        if url.scheme() != "http" || url.query().is_some() || url.authority().contains('@') {
            return Err(UrlError);
        }
        let host = url.host_str().ok_or(UrlError)?;
        let port = url.port().unwrap_or(80);
        let prefix = url.path().trim_end_matches('/');
        Ok(Self(format!("http://{host}:{port}{prefix}")))
    }
}

/// Reads an API key file and returns the `Authorization` header value.
pub(crate) fn read_api_key(path: &Path) -> Result<HeaderValue, String> {
    let with_path = |reason: String| format!("engine-api-key-file: {}: {reason}", path.display());
    let text = std::fs::read_to_string(path).map_err(|error| with_path(error.to_string()))?;
    let key = text.trim();
    let is_valid =
        (1..=4_096).contains(&key.len()) && key.bytes().all(|byte| byte.is_ascii_graphic());
    let value = is_valid
        .then(|| HeaderValue::from_str(&format!("Bearer {key}")).ok())
        .flatten();
    let mut value = value.ok_or_else(|| {
        with_path("expected one key of 1 to 4096 visible ASCII characters".to_owned())
    })?;
    value.set_sensitive(true);
    Ok(value)
}

/// A transport-level request failure.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HttpError {
    #[error("failed to connect: {0}")]
    Connect(String),
    #[error("connection broken: {0}")]
    Broken(String),
    #[error("request timed out after {} s", .0.as_secs())]
    Timeout(Duration),
    #[error("response exceeds {MAX_BODY_BYTES} bytes")]
    BodyTooLarge,
}

impl From<reqwest::Error> for HttpError {
    fn from(error: reqwest::Error) -> Self {
        // The outer errors only name the URL, so report the root cause.
        let mut cause: &dyn Error = &error;
        while let Some(source) = cause.source() {
            cause = source;
        }
        if error.is_connect() {
            Self::Connect(cause.to_string())
        } else {
            Self::Broken(cause.to_string())
        }
    }
}

/// A client bound to one base URL and API key.
#[derive(Debug)]
pub(crate) struct HttpClient {
    base_url: ServerUrl,
    client: Client,
    rank: Option<u16>,
}

/// Reads the remaining body, up to [`MAX_BODY_BYTES`].
pub(crate) async fn read_body(mut response: Response) -> Result<Vec<u8>, HttpError> {
    let mut body = Vec::new();
    while let Some(bytes) = response.chunk().await? {
        if body.len() + bytes.len() > MAX_BODY_BYTES {
            return Err(HttpError::BodyTooLarge);
        }
        body.extend_from_slice(&bytes);
    }
    Ok(body)
}

impl HttpClient {
    pub(crate) fn new(base_url: ServerUrl, key: Option<HeaderValue>) -> reqwest::Result<Self> {
        let client = Client::builder()
            .no_proxy()
            .redirect(Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            // Reusing a connection races with the server's keep-alive timeout, and a POST is not
            // safe to retry.
            .pool_max_idle_per_host(0)
            // URLs are plain HTTP, and loading the system's CA certificates fails on machines that
            // have none.
            .tls_certs_only([])
            .default_headers(key.into_iter().map(|key| (AUTHORIZATION, key)).collect())
            .build()?;
        Ok(Self {
            base_url,
            client,
            rank: None,
        })
    }

    /// Pins POST requests to a data-parallel rank with vLLM's header.
    pub(crate) fn with_rank(self, rank: Option<u16>) -> Self {
        Self { rank, ..self }
    }

    /// Sends a GET request with timeout `limit` and returns the status and body.
    pub(crate) async fn get(
        &self,
        path: &str,
        limit: Duration,
    ) -> Result<(u16, Vec<u8>), HttpError> {
        let fetch = async {
            let url = format!("{}{path}", self.base_url);
            let response = self.client.get(url).send().await?;
            Ok((response.status().as_u16(), read_body(response).await?))
        };
        timeout(limit, fetch)
            .await
            .map_err(|_| HttpError::Timeout(limit))?
    }

    /// Sends a POST request and returns once the response headers arrive.
    pub(crate) async fn post(&self, path: &str, body: &Value) -> Result<Response, HttpError> {
        let url = format!("{}{path}", self.base_url);
        let mut request = self.client.post(url).json(body);
        if let Some(rank) = self.rank {
            request = request.header("x-data-parallel-rank", rank);
        }
        Ok(request.send().await?)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    async fn listen() -> (TcpListener, HttpClient) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/prefix", listener.local_addr().unwrap());
        let key = HeaderValue::from_static("Bearer key");
        (
            listener,
            HttpClient::new(url.parse().unwrap(), Some(key)).unwrap(),
        )
    }

    async fn respond(listener: &TcpListener, response: &str) -> TcpStream {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap().into());
        }
        assert!(
            head.contains(" /prefix/path ") && head.contains("authorization: Bearer key"),
            "{head}"
        );
        stream.write_all(response.as_bytes()).await.unwrap();
        stream
    }

    async fn assert_closed(mut stream: TcpStream) {
        timeout(TIMEOUT, stream.read_to_end(&mut Vec::new()))
            .await
            .unwrap()
            .unwrap();
    }

    #[tokio::test]
    async fn dropping_a_pending_request_closes_the_connection() {
        let (listener, client) = listen().await;
        let stream = tokio::select! {
            _ = client.post("/path", &Value::Null) => panic!("no response was sent"),
            stream = respond(&listener, "") => stream,
        };
        assert_closed(stream).await;
    }

    #[tokio::test]
    async fn redirects_are_not_followed_and_connections_are_not_pooled() {
        let (listener, client) = listen().await;
        let redirect =
            "HTTP/1.1 307 Temporary Redirect\r\nlocation: /other\r\ncontent-length: 0\r\n\r\n";
        let (result, stream) =
            tokio::join!(client.get("/path", TIMEOUT), respond(&listener, redirect));
        assert_eq!(result, Ok((307, Vec::new())));
        assert_closed(stream).await;
    }

    #[tokio::test]
    async fn connect_errors_are_distinguished_from_broken_connections() {
        let (listener, client) = listen().await;
        let (result, ()) = tokio::join!(client.get("/path", TIMEOUT), async {
            drop(respond(&listener, "").await)
        });
        assert!(matches!(result, Err(HttpError::Broken(_))), "{result:?}");
        drop(listener);
        assert!(matches!(
            client.get("/path", TIMEOUT).await,
            Err(HttpError::Connect(_))
        ));
    }

    #[test]
    fn url_requires_http_scheme_and_host() {
        let parse = |text: &str| ServerUrl::from_str(text).map(|base_url| base_url.to_string());
        assert_eq!(
            parse("http://127.0.0.1:8001").unwrap(),
            "http://127.0.0.1:8001"
        );
        assert_eq!(parse("http://gpu-3/vllm/").unwrap(), "http://gpu-3:80/vllm");
        assert_eq!(parse("http://[::1]:9/").unwrap(), "http://[::1]:9");
        for invalid in [
            "https://a:1",
            "127.0.0.1:8001",
            "http://",
            "http://a/?x=1",
            "http://u:p@a",
            "tcp://a:1",
        ] {
            assert_eq!(parse(invalid), Err(UrlError), "{invalid}");
        }
    }

    #[test]
    fn api_key_is_validated_and_redacted() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("key");
        std::fs::write(&path, "s3cret-key\n").unwrap();
        let key = read_api_key(&path).unwrap();
        assert_eq!(key.as_bytes(), b"Bearer s3cret-key");
        assert!(!format!("{key:?}").contains("s3cret"));
        std::fs::write(&path, "invalid key\n").unwrap();
        assert!(
            read_api_key(&path)
                .unwrap_err()
                .contains("engine-api-key-file")
        );
        assert!(read_api_key(&folder.path().join("none")).is_err());
    }
}
