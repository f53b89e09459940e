//! Changes what a running engine serves.

use std::path::PathBuf;

use futures::future::BoxFuture;
use starling_protocol::weights::WeightsTag;

/// One step that [`EngineControl`] performs. All are idempotent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EngineAction {
    /// Checks that a LoRA adapter fits the model, and loads it.
    LoadAdapter {
        /// `NAME@DIGEST`.
        name: String,
        /// A directory that never changes.
        path: PathBuf,
    },
    /// Unloads the adapter of this name.
    UnloadAdapter(String),
    /// Checks that [`Self::LoadWeights`] can work, and changes nothing. Returns the checkpoint's
    /// content digest.
    CheckWeights(Option<PathBuf>),
    /// Stops generating. No request is running.
    Pause,
    /// Loads a checkpoint into a paused engine, or with `None` the weights of its start.
    LoadWeights(Option<PathBuf>),
    /// Sets the tag that a paused engine reports in its model card, until it restarts.
    DeclareWeights(WeightsTag),
    /// Ends a pause.
    Resume,
    /// Frees the engine's device memory, and keeps its weights and adapters.
    Sleep,
    /// Ends a sleep.
    Wake,
}

/// Why an [`EngineAction`] failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ControlError {
    /// The input or the engine's configuration is wrong, so a retry would fail too.
    #[error("{0}")]
    Rejected(String),
    /// The engine or the files could not be reached.
    #[error("{0}")]
    Unavailable(String),
}

/// Controls all engines of a [`crate::LoadedModel`] together, as the data-parallel ranks of one
/// server must be.
pub trait EngineControl: Send + Sync {
    /// Performs `action`, whose effect every engine then reports without delay. The result is empty
    /// unless the action says otherwise. The caller sets the deadline.
    fn perform(&self, action: EngineAction) -> BoxFuture<'_, Result<String, ControlError>>;
}
