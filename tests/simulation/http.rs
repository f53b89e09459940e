//! An HTTP/1.1 client that keeps its connections and never retries. Dropping a call closes its
//! connection.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::HeaderValue;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use starling_platform::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::history::{self, Invariant};

/// A tenant's name is also its API key.
pub(crate) const TENANTS: [&str; 2] = ["tenant-one", "tenant-two"];
pub(crate) const TIMEOUT_HEADER: &str = "x-starling-timeout-ms";
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(90);
/// Below the gateway's timeout for idle connections.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Longer than a request's timeout plus the faults that can freeze its gateway.
const HANG_TIMEOUT: Duration = Duration::from_secs(170);

#[derive(Debug, thiserror::Error)]
pub(crate) enum HttpError {
    #[error("status {0}: {1}")]
    Status(u16, String),
    #[error("the stream ended with {0}")]
    Stream(String),
    #[error("the pass-through stream ended after its first token with {0}")]
    PassThroughInterrupted(String),
    #[error("no answer")]
    Hang,
    #[error(transparent)]
    Connect(#[from] std::io::Error),
    #[error(transparent)]
    Connection(#[from] hyper::Error),
}

impl HttpError {
    pub(crate) fn is_timeout(&self) -> bool {
        self.to_string().contains("deadline_exceeded")
    }

    pub(crate) fn is_not_found(&self) -> bool {
        self.to_string().contains("_not_found")
    }

    pub(crate) fn is_overload(&self) -> bool {
        matches!(self, Self::Status(429, _)) || self.to_string().contains("overloaded")
    }
}

pub(crate) fn bearer(tenant: &str) -> HeaderValue {
    format!("Bearer {tenant}").parse().unwrap()
}

pub(crate) fn request(method: &str, path: &str, body: Option<Value>) -> Request<String> {
    Request::builder()
        .method(method)
        .uri(path)
        .header("host", "localhost")
        .header("content-type", "application/json")
        .header("authorization", bearer(TENANTS[0]))
        .header(TIMEOUT_HEADER, REQUEST_TIMEOUT.as_millis() as u64)
        .body(body.map(|body| body.to_string()).unwrap_or_default())
        .unwrap()
}

struct Connection {
    sender: SendRequest<String>,
    _task: JoinSet<hyper::Result<()>>,
}

/// A response's body. Dropping it closes its connection.
pub(crate) struct StreamingBody {
    body: Incoming,
    _connection: Connection,
}

impl StreamingBody {
    /// Returns `None` at the end of the body or of the connection.
    pub(crate) async fn next_chunk(&mut self) -> Option<Bytes> {
        self.body.frame().await?.ok()?.into_data().ok()
    }
}

/// The client of one node.
pub(crate) struct Client {
    address: SocketAddr,
    /// Connections, with the time of their last response.
    idle: RefCell<Vec<(Connection, Instant)>>,
}

impl Client {
    pub(crate) fn new(address: SocketAddr) -> Self {
        Self {
            address,
            idle: RefCell::default(),
        }
    }

    pub(crate) fn without_connections(&self) -> Self {
        Self::new(self.address)
    }

    /// Fails unless the status is 200.
    pub(crate) async fn send(
        &self,
        request: Request<String>,
    ) -> Result<Response<String>, HttpError> {
        let description = format!("{} {} on {}", request.method(), request.uri(), self.address);
        let result = timeout(HANG_TIMEOUT, self.exchange(request)).await;
        result.unwrap_or_else(|_| {
            history::violate(Invariant::RequestsEnd, description);
            Err(HttpError::Hang)
        })
    }

    /// Sends `request` on a new connection, and returns once the headers have arrived.
    pub(crate) async fn open(
        &self,
        request: Request<String>,
    ) -> Result<Response<StreamingBody>, HttpError> {
        let mut connection = self.connect().await?;
        let response = connection.sender.send_request(request).await?;
        Ok(response.map(|body| StreamingBody {
            body,
            _connection: connection,
        }))
    }

    async fn exchange(&self, request: Request<String>) -> Result<Response<String>, HttpError> {
        let mut connection = match self.take_idle() {
            Some(connection) => connection,
            None => self.connect().await?,
        };
        let (head, body) = connection.sender.send_request(request).await?.into_parts();
        let body = String::from_utf8(body.collect().await?.to_bytes().into()).unwrap();
        self.idle.borrow_mut().push((connection, Instant::now()));

        match head.status.as_u16() {
            200 => Ok(Response::from_parts(head, body)),
            status => Err(HttpError::Status(status, body)),
        }
    }

    fn take_idle(&self) -> Option<Connection> {
        let mut idle = self.idle.borrow_mut();
        idle.retain(|(connection, since)| {
            connection.sender.is_ready() && since.elapsed() < IDLE_TIMEOUT
        });
        idle.pop().map(|(connection, _)| connection)
    }

    async fn connect(&self) -> Result<Connection, HttpError> {
        let stream = TcpStream::connect(self.address).await?;
        let (sender, connection) = handshake(TokioIo::new(stream)).await?;
        let mut task = JoinSet::new();
        task.spawn(connection);
        Ok(Connection {
            sender,
            _task: task,
        })
    }
}
