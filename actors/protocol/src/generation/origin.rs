//! The weights that produce a response.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::model::{ModelCard, ModelVersion};
use crate::weights::WeightsTag;

/// Identifies the base model's and the adapter's weights.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WeightsId {
    /// The version of the base model.
    pub version: ModelVersion,
    /// The weight update that `version` has applied.
    pub tag: WeightsTag,
    /// The digest of the LoRA adapter, if the request has one.
    pub adapter_digest: Option<String>,
}

/// What the gateway and the sub-requests of one API request know about the engines that answer it.
/// The first output fixes the weights for the whole response, unless it
/// [allows changes](Self::enable_changes). Clones share the value.
#[derive(Debug, Clone, Default)]
pub struct ResponseOrigin(Arc<Mutex<OriginState>>);

#[derive(Debug, Default)]
struct OriginState {
    weights: Option<WeightsId>,
    registered_digest: Option<String>,
    announced: Option<WeightsTag>,
    is_committed: bool,
    /// Set if the response may continue on other weights.
    first_card: Option<Box<ModelCard>>,
    was_paused: bool,
    num_pause_holds: u32,
}

/// Marks a response as waiting for a paused engine, until dropped.
#[derive(Debug)]
pub struct PauseHold<'a>(&'a ResponseOrigin);

impl Drop for PauseHold<'_> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.num_pause_holds -= 1;
        state.was_paused = true;
    }
}

impl ResponseOrigin {
    /// Returns the weights of the output or, before any, of the last worker to accept a sub-request.
    pub fn weights(&self) -> Option<WeightsId> {
        self.lock().weights.clone()
    }

    /// Returns the digest of the response's on-demand adapter: the first `current` that was passed,
    /// unless the response had begun before.
    pub fn pin_registered_adapter(&self, current: Option<&String>) -> Option<String> {
        let mut state = self.lock();
        if state.registered_digest.is_none() && current.is_some() {
            let begun = state
                .weights
                .as_ref()
                .and_then(|weights| weights.adapter_digest.as_ref());
            state.registered_digest = begun.or(current).cloned();
        }
        state.registered_digest.clone()
    }

    /// Lets the response continue on any model version that differs from `card` only in its weights.
    pub fn enable_changes(&self, card: &ModelCard) {
        let mut state = self.lock();
        state.first_card.get_or_insert_with(|| card.clone().into());
    }

    /// Returns whether the response may continue on other weights.
    pub fn allows_changes(&self) -> bool {
        self.lock().first_card.is_some()
    }

    /// Returns the card with which a response that allows changes began.
    pub fn first_card(&self) -> Option<ModelCard> {
        self.lock().first_card.as_deref().cloned()
    }

    /// Records that a worker with `weights` has accepted a sub-request.
    pub fn record_admission(&self, weights: WeightsId) {
        let mut state = self.lock();
        if !state.is_committed {
            state.weights = Some(weights);
        }
    }

    /// Returns the weights version for the response's headers, and refuses other output from now on.
    pub fn announce(&self) -> Option<u64> {
        let mut state = self.lock();
        let tag = state.weights.as_ref()?.tag;
        Some(state.announced.insert(tag).version)
    }

    /// Records output of `weights`. Returns `false` if earlier output or headers are of others.
    pub fn commit(&self, weights: WeightsId) -> bool {
        let mut state = self.lock();
        if state.first_card.is_some() {
            return true;
        }
        if state.announced.is_some_and(|tag| tag != weights.tag) {
            return false;
        }
        if std::mem::replace(&mut state.is_committed, true) {
            return state.weights == Some(weights);
        }

        state.weights = Some(weights);
        true
    }

    /// Returns whether the response has output of `weights`.
    pub fn is_committed_to(&self, weights: &WeightsId) -> bool {
        let state = self.lock();
        state.is_committed && state.weights.as_ref() == Some(weights)
    }

    /// Records that a sub-request is waiting for a paused engine.
    pub fn record_pause(&self) {
        self.lock().was_paused = true;
    }

    /// Records a pause that lasts as long as the returned value.
    pub fn hold_pause(&self) -> PauseHold<'_> {
        self.lock().num_pause_holds += 1;
        PauseHold(self)
    }

    /// Returns whether a sub-request has waited for a paused engine since the last call.
    pub fn take_pause(&self) -> bool {
        let mut state = self.lock();
        std::mem::take(&mut state.was_paused) || state.num_pause_holds > 0
    }

    fn lock(&self) -> MutexGuard<'_, OriginState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
