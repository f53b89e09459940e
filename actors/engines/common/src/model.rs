//! Model loading options, and the loaded model shared by all workers of a process.

use std::path::PathBuf;
use std::sync::Arc;

use starling_ids::{ModelId, NodeId};
use starling_protocol::generate::GenerateSpec;
use starling_protocol::model::{EngineLimits, ModelCard};
use starling_protocol::structured_output::StructuredOutput;
use starling_protocol::tokenizer::TokenizerBundle;

use crate::error::SubmitError;
use crate::identity::IdentityOptions;
use crate::interface::Engine;
use crate::interface::control::EngineControl;
use crate::interface::native_disagg::NativeDisaggSupport;
use crate::model_files::ModelOverrides;

/// Model location and per-engine limits.
#[derive(Debug, Clone)]
pub struct ModelOptions {
    /// A Hugging Face directory, or a GGUF file if only the tokenizer is needed. `None` is allowed
    /// only for the simulated engine.
    pub path: Option<PathBuf>,
    /// Replacements for the tokenizer, chat template and context length in `path`.
    pub overrides: ModelOverrides,
    /// Served model name. `None` derives it from the path.
    pub served_name: Option<ModelId>,
    /// KV cache size per engine in bytes.
    pub kv_bytes: usize,
    /// Maximum sequences per step.
    pub max_num_seqs: u32,
    /// Maximum queued sequences per engine.
    pub max_waiting: u32,
    /// Maximum tokens per step.
    pub max_num_batched_tokens: u32,
    /// Revision name and digest cache.
    pub identity: IdentityOptions,
}

impl ModelOptions {
    /// Returns the limits of an engine with `kv_blocks` blocks.
    pub fn limits(&self, kv_blocks: u32) -> EngineLimits {
        EngineLimits {
            max_num_seqs: self.max_num_seqs,
            max_waiting: self.max_waiting,
            max_num_batched_tokens: self.max_num_batched_tokens,
            kv_blocks,
        }
    }
}

/// Model loading progress, for display.
#[derive(Debug, Clone, PartialEq)]
pub struct ProgressUpdate {
    /// Loading stage: `reading`, `hashing`, `repacking` or `checking`.
    pub stage: &'static str,
    /// Completed fraction of the stage, from 0 to 1.
    pub fraction: f32,
}

/// Loaded weights and tokenizer, shared between engines.
pub trait LoadedModel: Send + Sync {
    /// Returns the model card at start-up. [`Engine::capabilities`] has the current one.
    fn card(&self) -> &ModelCard;
    /// Returns the tokenizer and chat template.
    fn bundle(&self) -> &TokenizerBundle;
    /// Creates an engine with its own KV cache.
    fn create_engine(&self) -> Box<dyn Engine>;
    /// Creates the engine of the node's worker `index`. Override this if the engines differ, as the
    /// data-parallel ranks of a remote server do.
    fn create_worker_engine(&self, _index: u16) -> Box<dyn Engine> {
        self.create_engine()
    }
    /// Returns `None` unless the engines' adapters and weights can be changed while they run.
    fn control(&self) -> Option<Arc<dyn EngineControl>> {
        None
    }
    /// Returns the engines' own metrics in Prometheus's text format, labeled with the workers of
    /// `node`. Does not wait for the engines.
    fn engine_metrics(&self, _node: &NodeId) -> String {
        String::new()
    }

    /// Returns how the engines handle a cache salt.
    fn cache_isolation(&self) -> CacheIsolation {
        CacheIsolation::Salted
    }
    /// Returns `None` unless the engines transfer KV blocks among themselves.
    fn native_disagg(&self) -> Option<NativeDisaggSupport> {
        None
    }
    /// Returns whether an engine can take its node down, as one that computes in the node's process
    /// can. Routers then count the loss of the node against the requests that it ran.
    fn can_crash_node(&self) -> bool {
        true
    }
    /// Returns whether a step computes, and so needs a thread. Other engines run in their worker's
    /// actor, and must never block.
    fn computes(&self) -> bool {
        true
    }
    /// Replaces shared resources that a hung engine may hold forever, so that other engines can
    /// run.
    fn recover_from_stall(&self) {}
    /// Compiles and caches a grammar ahead of submission. Blocks for up to 1 s, plus 0.5 s for the
    /// model's first grammar.
    ///
    /// # Errors
    /// Returns [`SubmitError::StructuredOutput`] if the constraint is invalid.
    fn compile_grammar(&self, _constraint: &StructuredOutput) -> Result<(), SubmitError> {
        Ok(())
    }
    /// Returns which parts of a request can move between engines without changing its output.
    fn transfer_support(&self, _spec: &GenerateSpec) -> TransferSupport {
        TransferSupport {
            blocks: true,
            first_token: true,
        }
    }
}

/// See [`LoadedModel::transfer_support`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TransferSupport {
    /// The request can use KV blocks from another worker, and thus migrate.
    pub blocks: bool,
    /// A decode worker can continue from a prefill worker's token instead of sampling its own.
    pub first_token: bool,
}

/// How an engine isolates the prefix caches of requests with different cache salts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CacheIsolation {
    /// The salt is part of every block hash.
    Salted,
    /// The first salted request disables prefix caching for all requests.
    DisablesCache,
    /// The engine cannot isolate requests.
    Unsupported,
}
