//! Non-streaming JSON responses.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};

use super::rate_limit_headers;
use crate::admit::admission::AdmissionPermit;
use crate::error::{JSON_CONTENT_TYPE, RequestError};
use crate::limits::tenant_capacity::Reservation;
use crate::metrics::StatusClass;

/// Holds the admission permit until the body is dropped.
struct PermitBody {
    document: Option<Bytes>,
    _permit: AdmissionPermit,
}

/// Keeps a response accounted to the memory budget until its last byte is written.
struct AccountedBytes {
    bytes: Bytes,
    _memory: Option<Reservation>,
}

impl AsRef<[u8]> for AccountedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Builds a 200 response and records the outcome.
pub(crate) fn ok(bytes: Bytes, mut permit: AdmissionPermit) -> Response {
    permit.set_outcome(StatusClass::Ok);
    let bytes = Bytes::from_owner(AccountedBytes {
        bytes,
        _memory: permit.take_memory(),
    });
    let body = PermitBody {
        document: Some(bytes),
        _permit: permit,
    };
    ([JSON_CONTENT_TYPE], Body::new(body)).into_response()
}

/// Builds an error response and records the outcome.
pub(crate) fn reject(error: &RequestError, mut permit: AdmissionPermit) -> Response {
    let api_error = error.to_api_error();
    // Overload and shutdown errors would flood the log; metrics count them.
    if api_error.status.is_server_error() && api_error.retry_after.is_none() {
        tracing::warn!(
            code = api_error.code,
            reason = api_error.reason(),
            "request failed"
        );
    }
    permit.set_outcome(StatusClass::from_status(api_error.status.as_u16()));

    let mut response = api_error.to_response();
    if let Some(status) = permit.exceeded_rate_limit {
        rate_limit_headers::insert(response.headers_mut(), status);
    }
    response
}

impl hyper::body::Body for PermitBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.document.take().map(|bytes| Ok(Frame::data(bytes))))
    }

    fn is_end_stream(&self) -> bool {
        self.document.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.document.as_ref().map_or(0, |bytes| bytes.len() as u64))
    }
}
