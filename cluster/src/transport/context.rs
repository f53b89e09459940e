//! Request context propagated across every hop.
//!
//! Default values are omitted on the wire and unknown fields are ignored, so fields can be added
//! compatibly.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use starling_ids::baggage::Baggage;
use starling_ids::{AttemptId, RequestId};

use crate::limits::STREAM_INACTIVITY_TIMEOUT;

/// Request metadata carried by every stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Context {
    /// ID of the originating client request.
    pub request: RequestId,
    /// Number of earlier attempts, at this hop and upstream.
    #[serde(default, skip_serializing_if = "is_default")]
    pub attempt: AttemptId,
    /// W3C `traceparent`, when the client sent one.
    #[serde(default, skip_serializing_if = "is_default")]
    pub trace_parent: Option<String>,
    /// Time remaining at the moment of sending. A relative deadline is immune to clock skew.
    pub time_left: Duration,
    /// Tenant for fair queuing and rate limits.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tenant: String,
    /// Scheduling priority. Lower values run first.
    #[serde(default, skip_serializing_if = "is_default")]
    pub priority: i32,
    /// Key-value pairs propagated downstream.
    #[serde(default, skip_serializing_if = "is_default")]
    pub baggage: Baggage,
    /// Marks a long-lived internal stream with no deadline or inactivity timeout. Metrics count
    /// these separately.
    #[serde(default, skip_serializing_if = "is_default")]
    pub subscription: bool,
    /// The keyed actors that wait for this request, outermost first: each one's name and turn ID.
    #[serde(default, skip_serializing_if = "is_default")]
    pub callers: Vec<(String, u64)>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Context {
    /// Creates a context for a request that must finish within `time_left`.
    pub fn new(request: RequestId, time_left: Duration) -> Self {
        Self {
            request,
            attempt: AttemptId(0),
            trace_parent: None,
            time_left,
            tenant: String::new(),
            priority: 0,
            baggage: Baggage::default(),
            subscription: false,
            callers: Vec::new(),
        }
    }

    /// Creates a context for a long-lived internal stream without timeouts.
    pub fn subscription(request: RequestId) -> Self {
        Self {
            subscription: true,
            ..Self::new(request, Duration::MAX)
        }
    }

    /// Derives the context for a downstream request, subtracting `elapsed` from the remaining time.
    /// The result is never a subscription.
    #[must_use]
    pub fn child(&self, elapsed: Duration) -> Self {
        Self {
            time_left: self.time_left.saturating_sub(elapsed),
            subscription: false,
            ..self.clone()
        }
    }

    /// Returns the local time `time_left` from now, or `None` for a subscription.
    pub fn deadline(&self) -> Option<tokio::time::Instant> {
        if self.subscription {
            None
        } else {
            tokio::time::Instant::now().checked_add(self.time_left)
        }
    }

    /// Returns how long to wait for the stream to be accepted or rejected.
    pub fn open_timeout(&self) -> Duration {
        self.time_left.min(STREAM_INACTIVITY_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn full_context() -> Context {
        let mut context = Context::new(RequestId(7), Duration::from_secs(9));
        context.attempt = AttemptId(2);
        context.trace_parent = Some("00-ab-cd-01".to_owned());
        context.tenant = "t".to_owned();
        context.priority = -3;
        context.baggage.set("user", "Ada").unwrap();
        context
    }

    #[test]
    fn child_context_subtracts_elapsed_time() {
        let child = full_context().child(Duration::from_secs(4));
        assert_eq!(
            child,
            Context {
                time_left: Duration::from_secs(5),
                ..full_context()
            }
        );
        assert_eq!(
            full_context().child(Duration::from_secs(99)).time_left,
            Duration::ZERO
        );
        assert!(
            !Context::subscription(RequestId(1))
                .child(Duration::ZERO)
                .subscription
        );
    }

    #[test]
    fn encoding_omits_defaults_and_ignores_unknown_fields() {
        for context in [
            full_context(),
            Context::new(RequestId(1), Duration::from_secs(1)),
            Context::subscription(RequestId(2)),
        ] {
            let bytes = rmp_serde::to_vec_named(&context).unwrap();
            assert_eq!(starling_codec::decode::<Context>(&bytes).unwrap(), context);
        }
        let plain =
            rmp_serde::to_vec_named(&Context::new(RequestId(1), Duration::from_secs(1))).unwrap();
        assert!(plain.len() <= 60, "{} bytes", plain.len());

        #[derive(Serialize)]
        struct NewerContext {
            request: RequestId,
            time_left: Duration,
            unknown_field: u8,
        }
        let newer = NewerContext {
            request: RequestId(1),
            time_left: Duration::from_secs(1),
            unknown_field: 42,
        };
        let decoded: Context =
            starling_codec::decode(&rmp_serde::to_vec_named(&newer).unwrap()).unwrap();
        assert_eq!(decoded, Context::new(RequestId(1), Duration::from_secs(1)));
    }
}
