//! Client errors and their retry classification.

use starling_cluster::transport::stream::{RetryAdvice, RpcError, RpcErrorKind, StreamError};
use starling_ids::{EndpointName, Incarnation, NodeId};
use thiserror::Error;

/// Retry delay that gives gossip time to update this node's service discovery snapshot.
const GOSSIP_RETRY_DELAY_MS: u64 = 200;

/// The service directory has no usable instance for a call. Nothing was sent.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum DirectoryError {
    /// The endpoint has no registered instances.
    #[error("no instances found for endpoint {endpoint}{hint}")]
    UnknownEndpoint {
        /// The requested endpoint.
        endpoint: EndpointName,
        /// Message suffix that suggests existing endpoints.
        hint: String,
    },
    /// Every instance is starting, draining, unreachable, already tried or excluded by the picker.
    #[error("none of the {listed} instances of {endpoint} is available")]
    NoneServing {
        /// The requested endpoint.
        endpoint: EndpointName,
        /// Number of registered instances.
        listed: usize,
    },
    /// The node is not a cluster member.
    #[error("node {0} is down")]
    Down(NodeId),
    /// The call addressed a different incarnation of the node. The incarnation increases each time
    /// the node restarts.
    #[error("node {node} has incarnation {current}, expected {wanted}")]
    Stale {
        /// The destination node.
        node: NodeId,
        /// The incarnation that the call addressed.
        wanted: Incarnation,
        /// The incarnation in this node's service discovery snapshot.
        current: Incarnation,
    },
}

/// A transport, serialization or server error.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum RequestError {
    /// Connecting to the node failed. The request was not delivered.
    #[error("failed to connect to {node}: {reason}")]
    Connect {
        /// The destination node.
        node: NodeId,
        /// The underlying error.
        reason: String,
    },
    /// The server returned an error instead of accepting the request.
    #[error("rejected: {0}")]
    Rejected(RpcError),
    /// The server returned an error after accepting the request.
    #[error("failed: {0}")]
    Failed(RpcError),
    /// The connection or the peer was lost. The request may have executed.
    #[error("stream broken: {0}")]
    Broken(String),
    /// The call's deadline expired.
    #[error("deadline exceeded")]
    Deadline,
    /// The stream exceeded its idle timeout, given in milliseconds.
    #[error("no frame for {0} ms")]
    Inactive(u64),
    /// The client or the server canceled the call.
    #[error("cancelled")]
    Cancelled,
    /// The message does not fit in a frame and was not sent.
    #[error("message of {len} bytes exceeds the limit of {limit}")]
    TooLarge {
        /// Encoded size in bytes.
        len: usize,
        /// Maximum size in bytes.
        limit: usize,
    },
    /// The message could not be serialized as MessagePack.
    #[error("failed to encode message: {0}")]
    Encode(String),
    /// The received message does not match the expected type.
    #[error("failed to decode message: {0}")]
    Decode(String),
}

/// Error returned by a call to an endpoint or a remote actor.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum CallError {
    /// No instance could be selected. Nothing was sent.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The request itself failed.
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl CallError {
    /// Returns whether and how to retry. See also [`Self::may_have_executed`].
    pub fn retry_advice(&self) -> RetryAdvice {
        match self {
            Self::Directory(DirectoryError::Down(_)) => RetryAdvice::RetryElsewhere,
            Self::Directory(DirectoryError::Stale {
                wanted, current, ..
            }) if wanted < current => RetryAdvice::RetrySame,
            Self::Directory(_) => RetryAdvice::RetryAfter(GOSSIP_RETRY_DELAY_MS),
            Self::Request(error) => error.retry_advice(),
        }
    }

    /// Returns whether the server may have executed the request. If so, retry only idempotent
    /// requests.
    pub fn may_have_executed(&self) -> bool {
        match self {
            Self::Directory(_) => false,
            Self::Request(error) => error.may_have_executed(),
        }
    }

    /// Returns the error sent by the server, if any.
    pub fn rpc_error(&self) -> Option<&RpcError> {
        match self {
            Self::Request(RequestError::Rejected(rpc_error) | RequestError::Failed(rpc_error)) => {
                Some(rpc_error)
            }
            _ => None,
        }
    }
}

impl RequestError {
    /// Returns whether and how to retry.
    pub fn retry_advice(&self) -> RetryAdvice {
        match self {
            Self::Connect { .. } | Self::Broken(_) | Self::Inactive(_) => {
                RetryAdvice::RetryElsewhere
            }
            Self::Rejected(rpc_error) | Self::Failed(rpc_error) => rpc_error.retry_advice(),
            Self::Deadline | Self::Cancelled => RetryAdvice::DoNotRetry,
            Self::TooLarge { .. } | Self::Encode(_) | Self::Decode(_) => RetryAdvice::DoNotRetry,
        }
    }

    /// Returns whether the server may have executed the request.
    pub fn may_have_executed(&self) -> bool {
        match self {
            Self::Connect { .. } | Self::TooLarge { .. } | Self::Encode(_) => false,
            // A unary handler that fails before the stream is accepted is also reported as a
            // rejection, so an `Internal` rejection may come from a handler that ran.
            Self::Rejected(rpc_error) => rpc_error.kind == RpcErrorKind::Internal,
            Self::Failed(_) | Self::Broken(_) | Self::Inactive(_) | Self::Decode(_) => true,
            Self::Deadline | Self::Cancelled => true,
        }
    }
}

/// Represents a local rejection, for example by a pipeline [`crate::Operator`].
impl From<RpcError> for CallError {
    fn from(rpc_error: RpcError) -> Self {
        Self::Request(RequestError::Rejected(rpc_error))
    }
}

impl From<StreamError> for CallError {
    fn from(error: StreamError) -> Self {
        let request_error = match error {
            StreamError::UnknownNode(node) | StreamError::Down { node, .. } => {
                return DirectoryError::Down(node).into();
            }
            StreamError::Stale {
                node,
                requested,
                current,
            } => {
                return DirectoryError::Stale {
                    node,
                    wanted: requested,
                    current,
                }
                .into();
            }
            StreamError::Connect { node, reason } => RequestError::Connect { node, reason },
            // Report the same error whichever side notices the deadline first.
            StreamError::Rejected(rpc_error) | StreamError::Failed(rpc_error)
                if rpc_error.kind == RpcErrorKind::DeadlineExceeded =>
            {
                RequestError::Deadline
            }
            StreamError::Rejected(rpc_error) => RequestError::Rejected(rpc_error),
            StreamError::Failed(rpc_error) => RequestError::Failed(rpc_error),
            StreamError::Broken(reason) => RequestError::Broken(reason),
            StreamError::Inactive(ms) => RequestError::Inactive(ms),
            StreamError::Deadline => RequestError::Deadline,
            StreamError::Cancelled => RequestError::Cancelled,
            StreamError::TooLarge { len, limit } => RequestError::TooLarge { len, limit },
        };

        request_error.into()
    }
}

/// Lets a handler propagate the error of a downstream call with `?`.
impl From<CallError> for RpcError {
    fn from(error: CallError) -> Self {
        if let Some(rpc_error) = error.rpc_error() {
            return rpc_error.clone();
        }
        let kind = match &error {
            CallError::Request(RequestError::Deadline) => RpcErrorKind::DeadlineExceeded,
            CallError::Request(
                RequestError::Encode(_) | RequestError::Decode(_) | RequestError::TooLarge { .. },
            ) => RpcErrorKind::Internal,
            _ => RpcErrorKind::Unavailable,
        };
        RpcError::new(kind, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_classified_for_retry() {
        let node = NodeId::new("a").unwrap();
        let classify = |error: StreamError| {
            let error = CallError::from(error);
            (error.retry_advice(), error.may_have_executed())
        };

        assert_eq!(
            classify(StreamError::UnknownNode(node.clone())),
            (RetryAdvice::RetryElsewhere, false)
        );
        assert_eq!(
            classify(StreamError::Connect {
                node,
                reason: "refused".into()
            }),
            (RetryAdvice::RetryElsewhere, false)
        );

        let overloaded = RpcError::overloaded("full").retry_after_ms(5);
        assert_eq!(
            classify(StreamError::Rejected(overloaded.clone())),
            (RetryAdvice::RetryElsewhere, false)
        );
        assert_eq!(
            classify(StreamError::Failed(overloaded)),
            (RetryAdvice::RetryElsewhere, true)
        );

        let internal = RpcError::internal("panic");
        assert_eq!(
            classify(StreamError::Rejected(internal)),
            (RetryAdvice::RetryElsewhere, true),
            "the handler had started"
        );
        assert_eq!(
            classify(StreamError::Broken("cut".into())),
            (RetryAdvice::RetryElsewhere, true)
        );

        let invalid = RpcError::invalid("no");
        assert_eq!(
            classify(StreamError::Rejected(invalid)),
            (RetryAdvice::DoNotRetry, false)
        );
        assert_eq!(
            classify(StreamError::Deadline),
            (RetryAdvice::DoNotRetry, true)
        );
    }

    #[test]
    fn propagated_error_keeps_its_kind() {
        let rpc_error = RpcError::invalid("unknown key");
        assert_eq!(
            RpcError::from(CallError::from(StreamError::Rejected(rpc_error.clone()))),
            rpc_error
        );
        let down = CallError::from(StreamError::UnknownNode(NodeId::new("a").unwrap()));
        assert_eq!(RpcError::from(down).kind, RpcErrorKind::Unavailable);
    }
}
