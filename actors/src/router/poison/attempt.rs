//! What the crash rule knows of a request and of each of its attempts.

use std::sync::Arc;
use std::time::Duration;

use starling_ids::{ModelId, RequestId};
use starling_protocol::health::{Fingerprint, RequestShape};

use super::deaths::EngineRun;

/// A tenant's use of one model.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct TenantKey {
    pub(crate) name: Arc<str>,
    pub(crate) model: ModelId,
}

/// Identifies a request and its retries.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct RequestKey {
    pub(crate) tenant: TenantKey,
    pub(crate) fingerprint: Fingerprint,
    pub(crate) shape: RequestShape,
}

/// A dispatched request.
#[derive(Debug, Clone)]
pub(crate) struct Attempt {
    pub(crate) key: RequestKey,
    pub(crate) request: RequestId,
    pub(crate) engine: EngineRun,
    /// The engine that prefills the prompt, if that is another.
    pub(crate) source: Option<EngineRun>,
    pub(crate) is_resumed: bool,
    pub(crate) has_other_tenants: bool,
    /// Indexed by [`Pool`]. Set when the dispatch is recorded.
    pub(crate) trust: [Trust; 2],
    /// Whether the engine only renders a prompt, which runs no model.
    pub(crate) is_rendering: bool,
    pub(crate) dispatched_at: Duration,
    pub(crate) first_token_at: Option<Duration>,
    pub(crate) stage: Stage,
}

impl Attempt {
    /// Returns the engine that the attempt would occupy in `pool`.
    pub(super) fn engine_in(&self, pool: Pool) -> &EngineRun {
        let source = self.source.as_ref().filter(|_| pool == Pool::Prefill);
        source.unwrap_or(&self.engine)
    }
}

/// The workers of a model that can replace each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pool {
    Decode,
    /// The workers that only prefill.
    Prefill,
}

/// How the rule for tenants treats a request in one pool.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Trust {
    /// The rule does not apply: the tenant is alone, or the pool is too small or not involved.
    #[default]
    Exempt,
    Tested,
    Untested,
    /// The tenant is a suspect, or confined.
    Suspect,
}

/// How far an attempt has come. See [`starling_protocol::routing::RequestProgress`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    Dispatched,
    Decoding,
    Sustained,
    /// The attempt has completed or failed, rather than been canceled.
    Ended,
}
