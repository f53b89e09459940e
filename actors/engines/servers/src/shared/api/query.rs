//! Queries for a server's configuration and state.
//!
//! A `get` function fails unless the answer is certain, because a guessed value would make the
//! worker advertise another model version. A `poll` function is repeated anyway, and gives up early.

use std::time::Duration;

use serde_json::Value;

use crate::shared::http::{HttpClient, HttpError};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of each request that accompanies a health check.
pub(crate) const POLL_TIMEOUT: Duration = Duration::from_secs(3);

/// A failure to query a server.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DiscoveryError {
    /// The server may still be starting.
    #[error("{0}")]
    NotReady(String),
    /// The settings do not match the server, so retrying cannot help.
    #[error("{0}")]
    Misconfigured(String),
}

/// Fetches a JSON endpoint, returning null if the server does not implement it.
pub(crate) async fn get_json(client: &HttpClient, path: &str) -> Result<Value, DiscoveryError> {
    match get(client, path).await? {
        (200, body) => serde_json::from_slice(&body).map_err(|error| {
            DiscoveryError::NotReady(format!("{path} returned invalid JSON: {error}"))
        }),
        (404 | 405 | 501, _) => Ok(Value::Null),
        (status, _) => Err(status_error(path, status)),
    }
}

/// Fetches `/metrics`, returning no text if it is disabled or a proxy denies access.
pub(crate) async fn get_metrics(client: &HttpClient) -> Result<String, DiscoveryError> {
    match get(client, "/metrics").await? {
        (200, body) => Ok(String::from_utf8_lossy(&body).into_owned()),
        (300..=405 | 501, _) => Ok(String::new()),
        (status, _) => Err(status_error("/metrics", status)),
    }
}

/// Returns the status and the body.
pub(crate) async fn get(client: &HttpClient, path: &str) -> Result<(u16, Vec<u8>), DiscoveryError> {
    let response = client.get(path, REQUEST_TIMEOUT).await;
    response.map_err(|error| transport_error(path, &error))
}

/// Posts a query, returning null if the server rejects it or does not implement it.
pub(crate) async fn post_json(
    client: &HttpClient,
    path: &str,
    body: &Value,
) -> Result<Value, DiscoveryError> {
    match post(client, path, body).await? {
        (200, body) => Ok(body),
        _ => Ok(Value::Null),
    }
}

/// Returns the status and the body, unless the server is busy or unavailable.
pub(crate) async fn post(
    client: &HttpClient,
    path: &str,
    body: &Value,
) -> Result<(u16, Value), DiscoveryError> {
    let response = client.call(path, body, REQUEST_TIMEOUT).await;
    match response.map_err(|error| transport_error(path, &error))? {
        (status @ (429 | 502..), _) => Err(status_error(path, status)),
        response => Ok(response),
    }
}

fn transport_error(path: &str, error: &HttpError) -> DiscoveryError {
    let reason = format!("{path}: {error}");
    match error {
        HttpError::Certificate(_) => DiscoveryError::Misconfigured(reason),
        _ => DiscoveryError::NotReady(reason),
    }
}

fn status_error(path: &str, status: u16) -> DiscoveryError {
    let reason = format!("{path} returned status {status}");
    match status {
        401 | 403 => {
            DiscoveryError::Misconfigured(format!("{reason}; check --engine-api-key-file"))
        }
        _ => DiscoveryError::NotReady(reason),
    }
}

/// Fetches an optional endpoint. Returns null if the server does not offer it, and `None` after a
/// failure that may clear up.
pub(crate) async fn poll_json(client: &HttpClient, path: &str) -> Option<Value> {
    match client.get(path, POLL_TIMEOUT).await.ok()? {
        (200, body) => Some(serde_json::from_slice(&body).unwrap_or_default()),
        // The route is missing, or a proxy redirects or denies it.
        (300..=405 | 501, _) => Some(Value::Null),
        _ => None,
    }
}

/// Fetches `/metrics`, if the server offers it and answers in time.
pub(crate) async fn poll_metrics(client: &HttpClient) -> Option<String> {
    let (status, body) = client.get("/metrics", POLL_TIMEOUT).await.ok()?;
    (status == 200).then(|| String::from_utf8_lossy(&body).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_certificate_is_fatal() {
        let error = transport_error("/", &HttpError::Certificate(String::new()));
        assert!(matches!(error, DiscoveryError::Misconfigured(_)));
    }
}
