//! An HTTP/1.1 client without retries. Dropping a call closes its connection.

use std::net::SocketAddr;
use std::time::Duration;

use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use serde_json::Value;
use starling_platform::net::TcpStream;

use crate::history::{self, Invariant};

const REQUEST_TIMEOUT_MS: &str = "40000";
/// Longer than a request's timeout plus the faults that can freeze its gateway.
const HANG_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, thiserror::Error)]
pub(crate) enum HttpError {
    #[error("status {0}: {1}")]
    Status(u16, String),
    #[error("the stream ended with {0}")]
    Stream(String),
    #[error("no answer")]
    Hang,
    #[error(transparent)]
    Connect(#[from] std::io::Error),
    #[error(transparent)]
    Connection(#[from] hyper::Error),
}

pub(crate) fn request(method: &str, path: &str, body: Option<Value>) -> hyper::Request<String> {
    hyper::Request::builder()
        .method(method)
        .uri(path)
        .header("host", "localhost")
        .header("content-type", "application/json")
        .header("x-starling-timeout-ms", REQUEST_TIMEOUT_MS)
        .body(body.map(|body| body.to_string()).unwrap_or_default())
        .unwrap()
}

/// Returns the body of a response with status 200.
pub(crate) async fn send(
    address: SocketAddr,
    request: hyper::Request<String>,
) -> Result<String, HttpError> {
    let description = format!("{} {} on {address}", request.method(), request.uri());
    let result = tokio::time::timeout(HANG_TIMEOUT, exchange(address, request)).await;
    result.unwrap_or_else(|_| {
        history::violate(Invariant::RequestsEnd, description);
        Err(HttpError::Hang)
    })
}

async fn exchange(
    address: SocketAddr,
    request: hyper::Request<String>,
) -> Result<String, HttpError> {
    let stream = TokioIo::new(TcpStream::connect(address).await?);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(connection);

    let response = sender.send_request(request).await?;
    let status = response.status().as_u16();
    let body = response.into_body().collect().await?.to_bytes();
    let body = String::from_utf8(body.into()).unwrap();
    match status {
        200 => Ok(body),
        _ => Err(HttpError::Status(status, body)),
    }
}
