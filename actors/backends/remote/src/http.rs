//! HTTP/1.1 client for one engine server.
//!
//! Dropping a request or response closes its connection, which makes the server abort the generation. The API key is
//! never logged.

use std::error::Error;
use std::str::FromStr;
use std::fmt;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use reqwest::Client;
use reqwest::RequestBuilder;
use reqwest::Response;
use reqwest::Url;
use reqwest::header::AUTHORIZATION;
use reqwest::header::HeaderValue;
use reqwest::redirect::Policy;
use serde_json::Value;
use tokio::time::timeout;

/// How long a connection may take.
const CONNECT_WITHIN: Duration = Duration::from_secs(5);
/// Bytes of a whole answer that are read.
const BODY_MAX: usize = 4 << 20;

/// An address that cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("an address such as http://127.0.0.1:8000 is needed: http, a host, perhaps a port and a path, nothing else")]
pub struct UrlError;

/// A server's base URL: `http://HOST:PORT` and an optional path prefix, without a trailing slash.
#[derive(Debug, Clone, PartialEq, Eq)]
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

impl fmt::Display for ServerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The key in a file, as a header's value.
pub(crate) fn read_key(path: &Path) -> Result<HeaderValue, String> {
    let named = |what: String| format!("engine-api-key-file: {}: {what}", path.display());
    let text = std::fs::read_to_string(path).map_err(|error| named(error.to_string()))?;
    let key = text.trim();
    let good = (1..=4_096).contains(&key.len()) && key.bytes().all(|byte| byte.is_ascii_graphic());
    let value = good.then(|| HeaderValue::from_str(&format!("Bearer {key}")).ok()).flatten();
    let mut value = value.ok_or_else(|| named("one key of visible ASCII characters is needed".to_owned()))?;
    value.set_sensitive(true);
    Ok(value)
}

/// Why there is no answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Failure {
    /// Nobody listens there.
    #[error("no connection: {0}")]
    Connect(String),
    /// It broke.
    #[error("the connection broke: {0}")]
    Broken(String),
    /// It took too long.
    #[error("no answer within {} s", .0.as_secs())]
    Late(Duration),
    /// More than is read.
    #[error("an answer of more than {BODY_MAX} bytes")]
    TooLong,
}

impl From<reqwest::Error> for Failure {
    fn from(error: reqwest::Error) -> Self {
        // The outer errors only name the URL; the root cause says what failed.
        let mut cause: &dyn Error = &error;
        while let Some(source) = cause.source() {
            cause = source;
        }
        if error.is_connect() { Self::Connect(cause.to_string()) } else { Self::Broken(cause.to_string()) }
    }
}

/// A server and the key that it wants.
#[derive(Debug)]
pub(crate) struct Server {
    place: ServerUrl,
    client: Client,
}

/// An answer whose body comes. Dropping it closes the connection.
pub(crate) struct Answer {
    response: Response,
}

impl Answer {
    /// The status.
    pub(crate) fn status(&self) -> u16 {
        self.response.status().as_u16()
    }

    /// The next bytes of the body; `None` at its end.
    pub(crate) async fn bytes(&mut self) -> Result<Option<Bytes>, Failure> {
        Ok(self.response.chunk().await?)
    }

    /// All that is left of the body.
    pub(crate) async fn rest(mut self) -> Result<Vec<u8>, Failure> {
        let mut body = Vec::new();
        while let Some(bytes) = self.bytes().await? {
            if body.len() + bytes.len() > BODY_MAX {
                return Err(Failure::TooLong);
            }
            body.extend_from_slice(&bytes);
        }
        Ok(body)
    }
}

impl Server {
    /// Nothing is connected yet.
    pub(crate) fn new(place: ServerUrl, key: Option<HeaderValue>) -> reqwest::Result<Self> {
        let client = Client::builder()
            .no_proxy()
            .redirect(Policy::none())
            .connect_timeout(CONNECT_WITHIN)
            // Reusing a connection races with the server's keep-alive timeout, and a POST is not safe to retry.
            .pool_max_idle_per_host(0)
            // URLs are plain HTTP, and loading the system's CA certificates fails on machines that have none.
            .tls_certs_only([])
            .default_headers(key.into_iter().map(|key| (AUTHORIZATION, key)).collect())
            .build()?;
        Ok(Self { place, client })
    }

    /// Where it is.
    pub(crate) fn place(&self) -> &ServerUrl {
        &self.place
    }

    /// Status and body of a GET, within `limit`.
    pub(crate) async fn get(&self, path: &str, limit: Duration) -> Result<(u16, Vec<u8>), Failure> {
        let all = async {
            let answer = Self::send(self.client.get(format!("{}{path}", self.place))).await?;
            Ok((answer.status(), answer.rest().await?))
        };
        timeout(limit, all).await.map_err(|_| Failure::Late(limit))?
    }

    /// The answer to a POST, as soon as its head has come.
    pub(crate) async fn post(&self, path: &str, body: &Value) -> Result<Answer, Failure> {
        Self::send(self.client.post(format!("{}{path}", self.place)).json(body)).await
    }

    async fn send(request: RequestBuilder) -> Result<Answer, Failure> {
        Ok(Answer { response: request.send().await? })
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;
    use tokio::net::TcpStream;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    async fn listen() -> (TcpListener, Server) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/prefix", listener.local_addr().unwrap());
        let key = HeaderValue::from_static("Bearer key");
        (listener, Server::new(url.parse().unwrap(), Some(key)).unwrap())
    }

    async fn respond(listener: &TcpListener, response: &str) -> TcpStream {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap().into());
        }
        assert!(head.contains(" /prefix/path ") && head.contains("authorization: Bearer key"), "{head}");
        stream.write_all(response.as_bytes()).await.unwrap();
        stream
    }

    async fn assert_closed(mut stream: TcpStream) {
        timeout(TIMEOUT, stream.read_to_end(&mut Vec::new())).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn dropping_a_pending_request_closes_the_connection() {
        let (listener, server) = listen().await;
        let stream = tokio::select! {
            _ = server.post("/path", &Value::Null) => panic!("no response was sent"),
            stream = respond(&listener, "") => stream,
        };
        assert_closed(stream).await;
    }

    #[tokio::test]
    async fn redirects_are_not_followed_and_connections_are_not_pooled() {
        let (listener, server) = listen().await;
        let redirect = "HTTP/1.1 307 Temporary Redirect\r\nlocation: /other\r\ncontent-length: 0\r\n\r\n";
        let (result, stream) = tokio::join!(server.get("/path", TIMEOUT), respond(&listener, redirect));
        assert_eq!(result, Ok((307, Vec::new())));
        assert_closed(stream).await;
    }

    #[tokio::test]
    async fn broken_and_refused_connections_are_distinguished() {
        let (listener, server) = listen().await;
        let (result, ()) = tokio::join!(server.get("/path", TIMEOUT), async { drop(respond(&listener, "").await) });
        assert!(matches!(result, Err(Failure::Broken(_))), "{result:?}");
        drop(listener);
        assert!(matches!(server.get("/path", TIMEOUT).await, Err(Failure::Connect(_))));
    }

    #[test]
    fn an_address_is_http_with_a_host() {
        let read = |text: &str| ServerUrl::from_str(text).map(|place| place.to_string());
        assert_eq!(read("http://127.0.0.1:8001").unwrap(), "http://127.0.0.1:8001");
        assert_eq!(read("http://gpu-3/vllm/").unwrap(), "http://gpu-3:80/vllm");
        assert_eq!(read("http://[::1]:9/").unwrap(), "http://[::1]:9");
        for wrong in ["https://a:1", "127.0.0.1:8001", "http://", "http://a/?x=1", "http://u:p@a", "tcp://a:1"] {
            assert_eq!(read(wrong), Err(UrlError), "{wrong}");
        }
    }

    #[test]
    fn a_key_is_one_line_and_never_shown() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("key");
        std::fs::write(&path, "s3cret-key\n").unwrap();
        let key = read_key(&path).unwrap();
        assert_eq!(key.as_bytes(), b"Bearer s3cret-key");
        assert!(!format!("{key:?}").contains("s3cret"));
        std::fs::write(&path, "two words\n").unwrap();
        assert!(read_key(&path).unwrap_err().contains("engine-api-key-file"));
        assert!(read_key(&folder.path().join("none")).is_err());
    }
}
