//! RPC and stream errors and their retry classification.

use serde::{Deserialize, Serialize};
use starling_ids::{Incarnation, NodeId};
use starling_metrics::Metric;
use strum::IntoStaticStr;
use thiserror::Error;

/// Category of an [`RpcError`]. Determines retry behavior and the gateway's HTTP status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum RpcErrorKind {
    /// The request is invalid and must not be retried.
    Invalid,
    /// The endpoint, model or resource does not exist on the target.
    NotFound,
    /// The target is at capacity. Retry later or on another worker.
    Overloaded,
    /// The target is shutting down. Retry on another node.
    Draining,
    /// The request targeted an earlier incarnation of the node or worker, which has restarted
    /// since.
    StaleIncarnation,
    /// The request's deadline expired.
    DeadlineExceeded,
    /// The target is temporarily unavailable, for example during an actor restart.
    Unavailable,
    /// The target failed internally. Its log has the details. An unknown kind from a newer release
    /// also decodes as this variant.
    #[serde(other)]
    Internal,
}

/// Recommended action after a failure. Check `CallError::may_have_executed` before retrying a
/// non-idempotent request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RetryAdvice {
    /// Retry immediately on another instance.
    RetryElsewhere,
    /// Retry the same instance after this many milliseconds.
    RetryAfter(u64),
    /// Look up the node's current incarnation and retry immediately.
    RetrySame,
    /// Do not retry: the failure is permanent or the caller is no longer waiting.
    DoNotRetry,
}

/// Layer at which a failure was detected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ErrorLayer {
    /// Service discovery, before the request was sent.
    Directory,
    /// The transport or the remote handler.
    Request,
}

impl RpcErrorKind {
    /// Returns whether the request may succeed on another worker.
    pub const fn is_retryable_elsewhere(self) -> bool {
        matches!(
            self,
            Self::Overloaded
                | Self::Draining
                | Self::StaleIncarnation
                | Self::Unavailable
                | Self::Internal
        )
    }

    /// Returns a stable name for metric labels and logs.
    pub fn label(self) -> &'static str {
        self.into()
    }
}

/// A serializable error returned by a handler.
#[derive(Debug, Clone, PartialEq, Eq, Error, Serialize, Deserialize)]
#[error("{}: {message}", kind.label())]
pub struct RpcError {
    /// Error category.
    pub kind: RpcErrorKind,
    /// Human-readable description.
    pub message: String,
    /// The offending request field, for [`RpcErrorKind::Invalid`].
    pub param: Option<String>,
    /// Suggested retry delay.
    pub retry_after_ms: Option<u64>,
}

impl RpcError {
    /// Creates an error without `param` or a retry delay.
    pub fn new(kind: RpcErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            param: None,
            retry_after_ms: None,
        }
    }

    /// Creates an error of kind [`RpcErrorKind::Invalid`].
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(RpcErrorKind::Invalid, message)
    }

    /// Creates an error of kind [`RpcErrorKind::NotFound`].
    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(RpcErrorKind::NotFound, message)
    }

    /// Creates an error of kind [`RpcErrorKind::Overloaded`].
    pub fn overloaded(message: impl Into<String>) -> Self {
        Self::new(RpcErrorKind::Overloaded, message)
    }

    /// Creates an error of kind [`RpcErrorKind::Draining`].
    pub fn draining(message: impl Into<String>) -> Self {
        Self::new(RpcErrorKind::Draining, message)
    }

    /// Creates an error of kind [`RpcErrorKind::DeadlineExceeded`].
    pub fn deadline_exceeded(message: impl Into<String>) -> Self {
        Self::new(RpcErrorKind::DeadlineExceeded, message)
    }

    /// Creates an error of kind [`RpcErrorKind::Unavailable`].
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(RpcErrorKind::Unavailable, message)
    }

    /// Creates an error of kind [`RpcErrorKind::Internal`].
    pub fn internal(message: impl Into<String>) -> Self {
        Self::new(RpcErrorKind::Internal, message)
    }

    /// Returns the recommended retry action. Failover is preferred; if no other instance exists,
    /// `retry_after_ms` gives the delay for retrying the same one.
    pub const fn retry_advice(&self) -> RetryAdvice {
        match (self.kind, self.retry_after_ms) {
            (kind, _) if kind.is_retryable_elsewhere() => RetryAdvice::RetryElsewhere,
            (RpcErrorKind::NotFound, Some(ms)) => RetryAdvice::RetryAfter(ms),
            _ => RetryAdvice::DoNotRetry,
        }
    }

    /// Sets the suggested retry delay.
    #[must_use]
    pub fn retry_after_ms(mut self, ms: u64) -> Self {
        self.retry_after_ms = Some(ms);
        self
    }
}

/// Error from opening, reading or writing a stream.
#[derive(Debug, Clone, PartialEq, Eq, Error, IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum StreamError {
    /// The node is not in the service directory.
    #[error("node {0} is not a member")]
    UnknownNode(NodeId),
    /// The node was recently declared down. It may rejoin with a new incarnation.
    #[error("node {node} has been down for {since_ms} ms")]
    Down {
        /// Target node.
        node: NodeId,
        /// Time since the local node learned of the failure.
        since_ms: u64,
    },
    /// The node is not running the requested incarnation.
    #[error("node {node} is in incarnation {current}, but the stream targeted {requested}")]
    Stale {
        /// Target node.
        node: NodeId,
        /// Incarnation that the stream targeted.
        requested: Incarnation,
        /// Latest known incarnation.
        current: Incarnation,
    },
    /// A connection to the node could not be established.
    #[error("no link to {node}: {reason}")]
    Connect {
        /// Target node.
        node: NodeId,
        /// Description of the connection failure.
        reason: String,
    },
    /// The stream was rejected before any data was sent.
    #[error("rejected: {0}")]
    Rejected(RpcError),
    /// The stream was accepted and later ended with an error.
    #[error("failed: {0}")]
    Failed(RpcError),
    /// The connection or the sender was lost before the stream ended.
    #[error("stream broken: {0}")]
    Broken(String),
    /// The inactivity timeout, in milliseconds, expired.
    #[error("no frame for {0} ms")]
    Inactive(u64),
    /// The request's deadline expired.
    #[error("deadline exceeded")]
    Deadline,
    /// Either side canceled the stream.
    #[error("cancelled")]
    Cancelled,
    /// The frame exceeded the size limit and was not sent.
    #[error("frame of {len} bytes is over the limit of {limit}")]
    TooLarge {
        /// Payload size in bytes.
        len: usize,
        /// Maximum payload size in bytes.
        limit: usize,
    },
}

impl StreamError {
    /// Returns the layer that detected the failure.
    pub const fn layer(&self) -> ErrorLayer {
        match self {
            Self::UnknownNode(_) | Self::Down { .. } | Self::Stale { .. } => ErrorLayer::Directory,
            _ => ErrorLayer::Request,
        }
    }

    /// Returns a stable name for metric labels and logs.
    pub fn label(&self) -> &'static str {
        self.into()
    }

    /// Increments the error counter of this error's layer.
    pub(crate) fn record_metric(&self) {
        let metric = match self.layer() {
            ErrorLayer::Directory => Metric::DiscoveryErrors,
            ErrorLayer::Request => Metric::StreamErrors,
        };
        metrics::counter!(metric.name(), "kind" => self.label()).increment(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stale(requested: u64, current: u64) -> StreamError {
        let node = NodeId::new("w").expect("valid node name");
        StreamError::Stale {
            node,
            requested: Incarnation(requested),
            current: Incarnation(current),
        }
    }

    #[test]
    fn stream_errors_are_classified() {
        let node = NodeId::new("w").expect("valid node name");
        let overloaded_error = RpcError::overloaded("full").retry_after_ms(9);
        let table = [
            (
                StreamError::UnknownNode(node.clone()),
                ErrorLayer::Directory,
            ),
            (
                StreamError::Down {
                    node: node.clone(),
                    since_ms: 5,
                },
                ErrorLayer::Directory,
            ),
            (stale(1, 2), ErrorLayer::Directory),
            (stale(2, 1), ErrorLayer::Directory),
            (
                StreamError::Connect {
                    node,
                    reason: "no".into(),
                },
                ErrorLayer::Request,
            ),
            (
                StreamError::Rejected(overloaded_error.clone()),
                ErrorLayer::Request,
            ),
            (StreamError::Failed(overloaded_error), ErrorLayer::Request),
            (StreamError::Broken("cut".into()), ErrorLayer::Request),
            (StreamError::Inactive(9), ErrorLayer::Request),
            (StreamError::Deadline, ErrorLayer::Request),
            (StreamError::Cancelled, ErrorLayer::Request),
            (
                StreamError::TooLarge { len: 2, limit: 1 },
                ErrorLayer::Request,
            ),
        ];

        for (error, layer) in table {
            assert_eq!(error.layer(), layer, "{error}");
        }
    }

    #[test]
    fn permanent_errors_are_not_retried() {
        let advice = |kind| RpcError::new(kind, "").retry_advice();
        for kind in [
            RpcErrorKind::Invalid,
            RpcErrorKind::NotFound,
            RpcErrorKind::DeadlineExceeded,
        ] {
            assert_eq!(advice(kind), RetryAdvice::DoNotRetry);
            assert!(!kind.is_retryable_elsewhere());
        }
        assert_eq!(advice(RpcErrorKind::Draining), RetryAdvice::RetryElsewhere);
        assert_eq!(
            RpcError::not_found("").retry_after_ms(3).retry_advice(),
            RetryAdvice::RetryAfter(3)
        );
    }
}
