//! Drives a server's own disaggregation.
//!
//! [`call`] enforces the leases, and [`cache_epochs`] invalidates blocks that may have been read
//! after their lease expired.

mod cache_epochs;
pub(crate) mod call;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use cache_epochs::CacheEpochs;
use call::NativeCall;
use parking_lot::Mutex;
use starling_engine::native_disagg::NativePhase;
use starling_engine::{SequenceId, SequenceRequest};

use crate::options::{NativeDisaggOptions, ServerOptions};
use crate::server_api::disagg::DisaggProtocol;

/// One engine's disaggregation state.
pub(crate) struct NativeDisagg {
    options: Option<Arc<NativeDisaggOptions>>,
    protocol: Option<&'static DisaggProtocol>,
    epochs: Arc<Mutex<CacheEpochs>>,
    /// The phases of disaggregated sequences that have not been sent to the server yet.
    pub(crate) waiting: HashMap<SequenceId, NativePhase>,
}

impl NativeDisagg {
    pub(crate) fn new(server: &ServerOptions) -> Self {
        Self {
            options: server.native_disagg.clone().map(Arc::new),
            protocol: server.kind.capabilities.native_disagg.as_ref(),
            // Use a random epoch: a worker restart loses the epochs but not the server's cache.
            epochs: Arc::new(Mutex::new(CacheEpochs::new(rand::random()))),
            waiting: HashMap::new(),
        }
    }

    /// Whether another server has computed the prompt of this waiting sequence.
    pub(crate) fn has_ticket(&self, id: SequenceId) -> bool {
        matches!(self.waiting.get(&id), Some(NativePhase::Decode(_)))
    }

    /// Whether another server generates the output of this waiting sequence.
    pub(crate) fn is_prefill(&self, id: SequenceId) -> bool {
        matches!(self.waiting.get(&id), Some(NativePhase::Prefill(_)))
    }

    /// Returns the call that runs `sequence`, or `None` if native disaggregation is off. Sequences
    /// without a phase need one too, because they share the server's prefix cache.
    pub(crate) fn take_call(
        &mut self,
        sequence: &SequenceRequest,
        weights_epoch: u64,
        queue_delay: impl FnOnce() -> Duration,
    ) -> Option<Box<NativeCall>> {
        Some(Box::new(NativeCall {
            phase: self.waiting.remove(&sequence.id),
            options: self.options.clone()?,
            protocol: self.protocol?,
            epochs: self.epochs.clone(),
            weights_epoch,
            sequence: sequence.clone(),
            queue_delay: queue_delay(),
        }))
    }
}
