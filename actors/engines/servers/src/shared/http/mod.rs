//! HTTP/1.1 client for one engine server.
//!
//! Dropping a request or an unfinished response closes its connection, which makes the server abort
//! the generation. A connection is reused only after its response was read to the end. The API key
//! is never logged.

pub(crate) mod addresses;
pub(crate) mod listener_verifier;
pub mod sse;

use std::borrow::BorrowMut;
use std::error::Error;
use std::fmt;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use reqwest::redirect::Policy;
use reqwest::{Certificate, Client, ClientBuilder, RequestBuilder, Response, Url};
use serde::Serialize;
use serde_json::Value;
use starling_platform::fs::{decode_text, read_text};
use starling_protocol::multipart::FormWriter;
use tokio::time::{Instant, sleep, timeout};
use tower::layer::layer_fn;

use crate::shared::http::listener_verifier::{ListenerVerifier, VerifiedConnector};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Below the 5 s after which uvicorn, the HTTP server of vLLM and SGLang, closes idle connections.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often to retry a Unix socket whose listen queue is full.
const BACKLOG_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// How long the end of a response may lag behind its last event.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
pub(crate) const MAX_BODY_BYTES: usize = 4 << 20;

/// An invalid server URL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected an HTTP or HTTPS URL such as http://127.0.0.1:8000 (no query or credentials), or unix:///PATH"
)]
pub struct UrlError;

/// A server's base URL: `SCHEME://HOST:PORT` and an optional path prefix, with no trailing slash,
/// or `unix://` and the absolute path of a socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerUrl {
    base: String,
    /// Set for one of several servers behind the host name of `base`.
    address: Option<IpAddr>,
}

impl ServerUrl {
    /// Returns whether connections use TLS.
    pub fn is_https(&self) -> bool {
        self.base.starts_with("https:")
    }

    /// Returns whether only this machine can reach the server.
    pub fn is_loopback(&self) -> bool {
        match self.address {
            Some(address) => address.is_loopback(),
            None => self.host().is_none_or(|host| is_loopback_host(&host)),
        }
    }

    /// Returns the host, unless that is an IP address or a Unix socket.
    pub fn host_name(&self) -> Option<String> {
        Some(Url::parse(&self.base).ok()?.domain()?.to_owned())
    }

    /// Selects the server at one `address` of the [host name](Self::host_name). The result displays
    /// the address, while the `Host` header and the check of the certificate keep the name.
    #[must_use]
    pub fn at_address(&self, address: IpAddr) -> Self {
        Self {
            base: self.base.clone(),
            address: Some(address),
        }
    }

    /// Returns the TCP port, or `None` for a Unix socket.
    pub(crate) fn port(&self) -> Option<u16> {
        Url::parse(&self.base).ok()?.port_or_known_default()
    }

    fn host(&self) -> Option<String> {
        Some(Url::parse(&self.base).ok()?.host_str()?.to_owned())
    }

    fn socket_path(&self) -> Option<&Path> {
        self.base.strip_prefix("unix://").map(Path::new)
    }

    /// Returns the URL of a request for `path`.
    fn join(&self, path: &str) -> String {
        match self.socket_path() {
            Some(_) => format!("http://localhost{path}"),
            None => format!("{}{path}", self.base),
        }
    }
}

impl fmt::Display for ServerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let address = match self.address {
            Some(IpAddr::V4(ip)) => ip.to_string(),
            Some(IpAddr::V6(ip)) => format!("[{ip}]"),
            None => return f.write_str(&self.base),
        };
        let name = format!("//{}", self.host().unwrap_or_default());
        f.write_str(&self.base.replacen(&name, &format!("//{address}"), 1))
    }
}

/// Returns whether only this machine can reach `host`.
pub(crate) fn is_loopback_host(host: &str) -> bool {
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

impl FromStr for ServerUrl {
    type Err = UrlError;

    fn from_str(text: &str) -> Result<Self, UrlError> {
        let from_base = |base| Self {
            base,
            address: None,
        };
        if text.trim().starts_with("unix:///") {
            return Ok(from_base(text.trim().to_owned()));
        }

        let url = Url::parse(text.trim()).map_err(|_| UrlError)?;
        let scheme = url.scheme();
        if !matches!(scheme, "http" | "https")
            || url.query().is_some()
            || url.authority().contains('@')
        {
            return Err(UrlError);
        }
        let host = url.host_str().ok_or(UrlError)?;
        let port = url.port_or_known_default().ok_or(UrlError)?;
        let prefix = url.path().trim_end_matches('/');
        Ok(from_base(format!("{scheme}://{host}:{port}{prefix}")))
    }
}

/// An API key or CA file that cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CredentialsError {
    #[error("{0}: {1}: {2}")]
    Unreadable(&'static str, PathBuf, std::io::Error),
    #[error("engine-api-key-file: {0}: expected one key of 1 to 4096 visible ASCII characters")]
    ApiKey(PathBuf),
    #[error("engine-ca-file: {0}: expected CA certificates in PEM format")]
    Certificates(PathBuf),
}

/// Reads an API key file and returns the `Authorization` header value.
pub(crate) fn read_api_key(path: &Path) -> Result<HeaderValue, CredentialsError> {
    let text = read_text(path)
        .map_err(|error| CredentialsError::Unreadable("engine-api-key-file", path.into(), error))?;
    let key = text.trim();
    let is_valid =
        (1..=4_096).contains(&key.len()) && key.bytes().all(|byte| byte.is_ascii_graphic());
    let value = HeaderValue::from_str(&format!("Bearer {key}"))
        .ok()
        .filter(|_| is_valid);
    let mut value = value.ok_or_else(|| CredentialsError::ApiKey(path.into()))?;
    value.set_sensitive(true);
    Ok(value)
}

/// Reads the CA certificates in a PEM file.
pub(crate) fn read_ca_file(path: &Path) -> Result<Vec<Certificate>, CredentialsError> {
    let pem = std::fs::read(path)
        .map_err(|error| CredentialsError::Unreadable("engine-ca-file", path.into(), error))?;
    Certificate::from_pem_bundle(decode_text(&pem).as_bytes())
        .ok()
        .filter(|roots| !roots.is_empty())
        .ok_or_else(|| CredentialsError::Certificates(path.into()))
}

/// A transport-level request failure.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HttpError {
    #[error("failed to connect: {0}")]
    Connect(String),
    #[error("{0}; check --engine-ca-file, and that the certificate names the host in --engine-url")]
    Certificate(String),
    #[error("connection broken: {0}")]
    Broken(String),
    #[error("request timed out after {} s", .0.as_secs())]
    Timeout(Duration),
    #[error("response exceeds {0} bytes")]
    BodyTooLarge(usize),
}

impl From<reqwest::Error> for HttpError {
    fn from(error: reqwest::Error) -> Self {
        // The outer errors only name the URL, so report the root cause.
        let mut cause: &dyn Error = &error;
        while let Some(source) = cause.source() {
            cause = source;
        }
        let cause = cause.to_string();
        if !error.is_connect() {
            Self::Broken(cause)
        } else if cause.contains("certificate") {
            Self::Certificate(cause)
        } else {
            Self::Connect(cause)
        }
    }
}

/// How to reach and authenticate a server.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionOptions {
    pub(crate) base_url: ServerUrl,
    pub(crate) key: Option<HeaderValue>,
    /// `None` trusts the system's CA certificates.
    pub(crate) roots: Option<Vec<Certificate>>,
    /// Set for a managed engine that listens on TCP.
    pub(crate) verifier: Option<ListenerVerifier>,
    /// The data-parallel rank to which a header pins POST requests.
    pub(crate) rank: Option<u16>,
}

impl ConnectionOptions {
    fn client_builder(&self) -> ClientBuilder {
        let headers = self.key.iter().map(|key| (AUTHORIZATION, key.clone()));
        let mut builder = Client::builder()
            .no_proxy()
            .http1_only()
            .redirect(Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .default_headers(headers.collect());

        if let Some(path) = self.base_url.socket_path() {
            builder = builder.unix_socket(path);
        }
        if let Some(address) = self.base_url.address
            && let Some(name) = self.base_url.host_name()
        {
            // Port 0 stands for the URL's port.
            builder = builder.resolve(&name, SocketAddr::new(address, 0));
        }
        if let Some(verifier) = self.verifier.clone() {
            builder = builder.connector_layer(layer_fn(move |inner| VerifiedConnector {
                inner,
                verifier: verifier.clone(),
            }));
        }

        // Plain HTTP needs no CA certificates, and loading them fails on machines that have none.
        match self.roots.clone() {
            None if self.base_url.is_https() => builder,
            roots => builder.tls_certs_only(roots.unwrap_or_default()),
        }
    }
}

/// A client bound to one base URL and API key.
#[derive(Debug, Clone)]
pub(crate) struct HttpClient {
    options: ConnectionOptions,
    /// Opens a connection for each request.
    unpooled: Client,
    pooled: Option<Client>,
}

/// The body of a POST request.
struct Payload<'a> {
    content_type: &'a str,
    bytes: Bytes,
}

/// Reads the remaining body, up to [`MAX_BODY_BYTES`].
pub(crate) async fn read_body(response: impl BorrowMut<Response>) -> Result<Vec<u8>, HttpError> {
    read_body_up_to(response, MAX_BODY_BYTES).await
}

/// Like [`read_body`], for a response that may be larger.
pub(crate) async fn read_body_up_to(
    mut response: impl BorrowMut<Response>,
    max_bytes: usize,
) -> Result<Vec<u8>, HttpError> {
    let mut body = Vec::new();
    while let Some(bytes) = response.borrow_mut().chunk().await? {
        if body.len() + bytes.len() > max_bytes {
            return Err(HttpError::BodyTooLarge(max_bytes));
        }
        body.extend_from_slice(&bytes);
    }
    Ok(body)
}

/// Reads the end of a finished response, so that its connection returns to the pool.
pub(crate) async fn drain(response: Response) {
    // On failure, the connection is closed instead.
    drop(timeout(DRAIN_TIMEOUT, read_body(response)).await);
}

impl HttpClient {
    /// Creates a client without a connection pool.
    pub(crate) fn new(options: ConnectionOptions) -> reqwest::Result<Self> {
        let unpooled = options.client_builder().pool_max_idle_per_host(0).build()?;
        Ok(Self {
            options,
            unpooled,
            pooled: None,
        })
    }

    /// Returns a client with its own connection pool. Use it on one runtime only, because a
    /// connection is driven by the runtime that opened it.
    pub(crate) fn with_pool(&self) -> reqwest::Result<Self> {
        let pooled = self
            .options
            .client_builder()
            .pool_idle_timeout(POOL_IDLE_TIMEOUT)
            .build()?;
        Ok(Self {
            pooled: Some(pooled),
            ..self.clone()
        })
    }

    /// Returns a client that opens a connection for each request, and so never repeats one.
    pub(crate) fn without_pool(&self) -> Self {
        Self {
            pooled: None,
            ..self.clone()
        }
    }

    /// Creates a client without credentials, for a service beside the server.
    pub(crate) fn anonymous(url: &str) -> Option<Self> {
        let options = ConnectionOptions {
            base_url: url.parse().ok()?,
            key: None,
            roots: None,
            verifier: None,
            rank: None,
        };
        Self::new(options).ok()
    }

    /// Sends a GET request with timeout `limit` and returns the status and body.
    pub(crate) async fn get(
        &self,
        path: &str,
        limit: Duration,
    ) -> Result<(u16, Vec<u8>), HttpError> {
        let fetch = async {
            let url = self.options.base_url.join(path);
            let response = self.send(|client| client.get(&url)).await?;
            Ok((response.status().as_u16(), read_body(response).await?))
        };
        timeout(limit, fetch)
            .await
            .map_err(|_| HttpError::Timeout(limit))?
    }

    /// Sends a POST request with timeout `limit`. Returns the status, and the body if it is JSON.
    pub(crate) async fn call(
        &self,
        path: &str,
        body: &Value,
        limit: Duration,
    ) -> Result<(u16, Value), HttpError> {
        let fetch = async {
            let response = self.post(path, body).await?;
            let status = response.status().as_u16();
            let body = read_body(response).await?;
            Ok((status, serde_json::from_slice(&body).unwrap_or_default()))
        };
        timeout(limit, fetch)
            .await
            .map_err(|_| HttpError::Timeout(limit))?
    }

    /// Sends a POST request and returns once the response headers arrive.
    pub(crate) async fn post(
        &self,
        path: &str,
        body: &(impl Serialize + Sync),
    ) -> Result<Response, HttpError> {
        self.post_merged(path, body, None, None).await
    }

    /// Like [`Self::post`], but appends the members of the serialized object `extra` without parsing
    /// it, and sends the W3C `trace_parent`. Neither object may be empty.
    pub(crate) async fn post_merged(
        &self,
        path: &str,
        body: &(impl Serialize + Sync),
        extra: Option<&[u8]>,
        trace_parent: Option<&str>,
    ) -> Result<Response, HttpError> {
        let mut json = serde_json::to_vec(body).expect("a JSON value serializes");
        if let Some([b'{', members @ ..]) = extra {
            json.pop();
            json.push(b',');
            json.extend_from_slice(members);
        }
        let payload = Payload {
            content_type: "application/json",
            bytes: json.into(),
        };
        self.post_payload(path, payload, trace_parent).await
    }

    /// Like [`Self::post_merged`], but sends the members of `body` as the first fields of `form`.
    pub(crate) async fn post_form(
        &self,
        path: &str,
        body: &Value,
        form: &[u8],
        trace_parent: Option<&str>,
    ) -> Result<Response, HttpError> {
        // The server rejects a malformed form, which then does not count as its failure.
        let mut writer = FormWriter::preceding(form).unwrap_or_else(|| FormWriter::new("-"));
        for (name, value) in body.as_object().into_iter().flatten() {
            match value {
                Value::Null => {}
                Value::String(text) => writer.add_text(name, text),
                other => writer.add_text(name, &other.to_string()),
            }
        }

        let content_type = writer.content_type();
        let payload = Payload {
            content_type: &content_type,
            bytes: writer.finish_with_form(form).into(),
        };
        self.post_payload(path, payload, trace_parent).await
    }

    async fn post_payload(
        &self,
        path: &str,
        payload: Payload<'_>,
        trace_parent: Option<&str>,
    ) -> Result<Response, HttpError> {
        let url = self.options.base_url.join(path);
        // A malformed value from an SDK caller must not count as a failure of the server.
        let trace_parent = trace_parent.and_then(|text| HeaderValue::from_str(text).ok());

        let build = |client: &Client| {
            let mut request = client
                .post(&url)
                .header(CONTENT_TYPE, payload.content_type)
                .body(payload.bytes.clone());
            if let Some(value) = &trace_parent {
                request = request.header("traceparent", value);
            }
            match self.options.rank {
                Some(rank) => request.header("x-data-parallel-rank", rank),
                None => request,
            }
        };
        self.send(build).await
    }

    /// Sends a request. The server may close a pooled connection at any time, so a request that
    /// gets no response on one is repeated on a new connection. If the server did receive the first
    /// request, it has aborted it.
    async fn send(&self, build: impl Fn(&Client) -> RequestBuilder) -> Result<Response, HttpError> {
        let send_with = async |client| send_when_accepted(|| build(client)).await;
        let Some(pooled) = &self.pooled else {
            return send_with(&self.unpooled).await;
        };
        let reason = match send_with(pooled).await {
            Err(HttpError::Broken(reason)) => reason,
            result => return result,
        };

        tracing::debug!(reason, "retrying on a new connection");
        match send_with(&self.unpooled).await {
            // The first attempt may be what crashed the server.
            Err(HttpError::Connect(_)) => Err(HttpError::Broken(reason)),
            result => result,
        }
    }
}

/// Sends a request. A burst can fill the server's listen queue, for which TCP waits, but a Unix
/// socket fails at once.
async fn send_when_accepted(build: impl Fn() -> RequestBuilder) -> Result<Response, HttpError> {
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    loop {
        match build().send().await {
            Err(error) if is_backlog_full(&error) && Instant::now() < deadline => {}
            result => return Ok(result?),
        }
        sleep(BACKLOG_RETRY_INTERVAL).await;
    }
}

fn is_backlog_full(error: &reqwest::Error) -> bool {
    let mut causes = std::iter::successors(error.source(), |&cause| cause.source());
    let io_error = causes.find_map(|cause| cause.downcast_ref::<std::io::Error>());
    error.is_connect() && io_error.is_some_and(|error| error.kind() == ErrorKind::WouldBlock)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpSocket, TcpStream};
    use tokio_rustls::TlsAcceptor;
    use tokio_rustls::rustls::ServerConfig;
    use tokio_rustls::rustls::pki_types::PrivateKeyDer;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);
    const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";

    fn connection_options(url: &str) -> ConnectionOptions {
        ConnectionOptions {
            base_url: url.parse().unwrap(),
            key: Some(HeaderValue::from_static("Bearer key")),
            roots: None,
            verifier: None,
            rank: None,
        }
    }

    async fn listen() -> (TcpListener, HttpClient) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/prefix", listener.local_addr().unwrap());
        let client = HttpClient::new(connection_options(&url)).unwrap();
        (listener, client.with_pool().unwrap())
    }

    async fn respond(listener: &TcpListener, response: &str) -> TcpStream {
        let (stream, _) = listener.accept().await.unwrap();
        respond_on(stream, response).await
    }

    async fn respond_on<S: AsyncRead + AsyncWrite + Unpin>(mut stream: S, response: &str) -> S {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap().into());
        }
        assert!(
            head.contains(" /prefix/path ") && head.contains("authorization: Bearer key"),
            "{head}"
        );
        stream.write_all(response.as_bytes()).await.unwrap();
        stream.flush().await.unwrap();
        stream
    }

    async fn assert_closed(mut stream: TcpStream) {
        timeout(TIMEOUT, stream.read_to_end(&mut Vec::new()))
            .await
            .unwrap()
            .unwrap();
    }

    #[tokio::test]
    async fn request_waits_while_the_listen_queue_of_a_unix_socket_is_full() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("http");
        let socket = tokio::net::UnixSocket::new_stream().unwrap();
        socket.bind(&path).unwrap();
        let listener = socket.listen(0).unwrap();
        let _queued = tokio::net::UnixStream::connect(&path).await.unwrap();

        let client = HttpClient::anonymous(&format!("unix://{}", path.display())).unwrap();
        let serve = async {
            sleep(2 * BACKLOG_RETRY_INTERVAL).await;
            axum::serve(listener, axum::Router::new()).await
        };
        tokio::select! {
            biased;
            response = client.get("/", Duration::from_secs(30)) => {
                assert_eq!(response, Ok((404, Vec::new())));
            }
            result = serve => panic!("server stopped: {result:?}"),
        }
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
    async fn redirects_are_not_followed() {
        let (listener, client) = listen().await;
        let redirect =
            "HTTP/1.1 307 Temporary Redirect\r\nlocation: /other\r\ncontent-length: 0\r\n\r\n";
        let (result, _stream) =
            tokio::join!(client.get("/path", TIMEOUT), respond(&listener, redirect));
        assert_eq!(result, Ok((307, Vec::new())));
    }

    #[tokio::test]
    async fn request_on_a_closed_connection_is_repeated() {
        let (listener, client) = listen().await;
        let (result, _stream) = tokio::join!(client.post("/path", &Value::Null), async {
            drop(respond(&listener, "").await);
            respond(&listener, OK).await
        });
        assert_eq!(result.unwrap().status(), 200);
    }

    #[tokio::test]
    async fn request_without_the_pool_is_never_repeated() {
        let (listener, client) = listen().await;
        let client = client.without_pool();
        let (result, ()) = tokio::join!(client.post("/path", &Value::Null), async move {
            // With the listener closed, a second attempt would fail to connect.
            let _stream = respond(&listener, "").await;
            drop(listener);
        });
        assert!(matches!(result, Err(HttpError::Broken(_))), "{result:?}");
    }

    #[tokio::test]
    async fn https_requires_a_trusted_certificate() {
        check_certificate("127.0.0.1", None).await;
    }

    #[tokio::test]
    async fn certificate_of_one_address_of_a_name_is_checked_against_the_name() {
        check_certificate("pool.invalid", Some([127, 0, 0, 1].into())).await;
    }

    async fn check_certificate(host: &str, address: Option<IpAddr>) {
        let generate = || rcgen::generate_simple_self_signed([host.to_owned()]).unwrap();
        let identity = generate();
        let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
        let provider = Arc::new(tokio_rustls::rustls::crypto::aws_lc_rs::default_provider());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![identity.cert.der().clone()], key);
        let acceptor = TlsAcceptor::from(Arc::new(config.unwrap()));

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let url = format!("https://{host}:{port}/prefix");

        let get_trusting = async |root: &rcgen::Certificate| {
            let roots = vec![Certificate::from_der(root.der()).unwrap()];
            let mut options = ConnectionOptions {
                roots: Some(roots),
                ..connection_options(&url)
            };
            options.base_url.address = address;
            let client = HttpClient::new(options).unwrap();
            let serve = async {
                let (stream, _) = listener.accept().await.unwrap();
                Some(respond_on(acceptor.accept(stream).await.ok()?, OK).await)
            };
            tokio::join!(client.get("/path", TIMEOUT), serve).0
        };

        assert_eq!(get_trusting(&identity.cert).await, Ok((200, Vec::new())));
        let error = get_trusting(&generate().cert).await.unwrap_err();
        assert!(error.to_string().contains("--engine-ca-file"), "{error}");
        assert!(matches!(error, HttpError::Certificate(_)));
    }

    #[test]
    fn ca_file_without_certificates_is_rejected() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let error = read_ca_file(file.path()).unwrap_err().to_string();
        assert!(error.contains("engine-ca-file"), "{error}");
    }

    #[tokio::test]
    async fn connect_errors_are_distinguished_from_broken_connections() {
        let (listener, client) = listen().await;
        let (result, ()) = tokio::join!(client.get("/path", TIMEOUT), async {
            drop(respond(&listener, "").await);
            drop(respond(&listener, "").await);
        });
        assert!(matches!(result, Err(HttpError::Broken(_))), "{result:?}");
        // A bound socket that does not listen keeps other tests off the port.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let url = format!("http://{}", socket.local_addr().unwrap());
        let client = HttpClient::new(connection_options(&url)).unwrap();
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
        assert_eq!(parse("https://gpu-3").unwrap(), "https://gpu-3:443");
        for invalid in [
            "127.0.0.1:8001",
            "http://",
            "http://a/?x=1",
            "http://u:p@a",
            "tcp://a:1",
            "unix://relative",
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
                .to_string()
                .contains("engine-api-key-file")
        );
        assert!(read_api_key(&folder.path().join("none")).is_err());
    }
}
