//! Errors of model loading, engines and individual sequences.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::Duration;

use starling_ids::TokenId;
use starling_protocol::structured_output::StructuredOutputError;
use thiserror::Error;

/// Why a sequence was rejected. The engine retains no state for it.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SubmitError {
    /// The prompt has no tokens.
    #[error("prompt is empty")]
    EmptyPrompt,
    /// The prompt and one output token exceed the context length.
    #[error(
        "prompt is too long: {prompt} tokens, but the context length is {context} including the output"
    )]
    TooLong {
        /// Tokens in the prompt.
        prompt: usize,
        /// The model's context length.
        context: usize,
    },
    /// The prompt exceeds the total KV cache capacity.
    #[error("prompt needs {blocks} KV blocks, the pool has {pool}")]
    PoolTooSmall {
        /// Blocks for prompt and one new token.
        blocks: usize,
        /// Blocks in the pool.
        pool: usize,
    },
    /// A token id outside the vocabulary.
    #[error("token id {id} is out of range for vocabulary size {vocab}")]
    UnknownToken {
        /// The invalid token ID.
        id: TokenId,
        /// Vocabulary size.
        vocab: u32,
    },
    /// The queue is full; try again later or elsewhere.
    #[error("queue is full: {waiting} sequences waiting, limit is {limit}")]
    QueueFull {
        /// Current queue length.
        waiting: usize,
        /// Maximum queue length.
        limit: usize,
    },
    /// This kind of engine does not support a request parameter.
    #[error("`{param}` is not supported by the {engine} engine")]
    Unsupported {
        /// Client-facing parameter name.
        param: &'static str,
        /// The kind of engine.
        engine: &'static str,
    },
    /// The structured output constraint is invalid, or the resumed output violates it.
    #[error("`structured_output` cannot be enforced: {0}")]
    StructuredOutput(String),
    /// The engine is temporarily unreachable or out of memory.
    #[error("engine is unavailable: {0}")]
    Unavailable(String),
    /// The engine is paused, or no longer has the request's weights or adapter. Neither the worker
    /// nor the prompt is at fault.
    #[error("{0}")]
    Interrupted(String),
    /// The engine cannot run this phase of a disaggregated or migrated sequence.
    #[error("engine is unavailable: {0} is not supported")]
    UnsupportedTransfer(&'static str),
    /// A migrated request does not have one list of blocks for each of its choices.
    #[error("migrated request has KV blocks for {with_blocks} of its {choices} choices")]
    MigrationMismatch {
        /// Unfinished choices of the request.
        choices: usize,
        /// Choices for which blocks arrived.
        with_blocks: usize,
    },
}

/// Why an engine accepts no requests at present.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum UnavailableError {
    /// The server at this URL has not been checked yet.
    #[error("waiting for the first health check of {0}")]
    Starting(String),
    /// The server failed its health check for this reason.
    #[error("{0}")]
    Unhealthy(String),
    /// The server accepts connections, but produced nothing for this long.
    #[error("the server made no progress for {0:?}; see --engine-stall-timeout-secs")]
    Hung(Duration),
    /// The server's KV connector, which names the weights, may still connect.
    #[error("waiting for the KV connector to connect")]
    ConnectorPending,
    /// Generation was paused through the engine's API.
    #[error("the engine is paused")]
    Paused,
    /// The engine was put to sleep through its API.
    #[error("the engine is asleep")]
    Asleep,
    /// The engine's weights are being replaced or identified.
    #[error("the engine is updating its weights")]
    Updating,
}

impl From<StructuredOutputError> for SubmitError {
    fn from(error: StructuredOutputError) -> Self {
        match error {
            StructuredOutputError::Invalid(reason) => Self::StructuredOutput(reason),
            StructuredOutputError::OutOfMemory(reason) => Self::Unavailable(reason),
            StructuredOutputError::Busy { waiting, limit } => Self::QueueFull { waiting, limit },
        }
    }
}

/// Why a sequence finished with [`starling_protocol::sampling::FinishReason::Error`].
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SequenceError {
    /// The engine process exited, timed out or sent a malformed response.
    #[error("{0}")]
    Unavailable(String),
    /// Like [`Self::Unavailable`], before the engine began to run the sequence.
    #[error("{0}")]
    NotStarted(String),
    /// A pause, or a change of weights or adapter, ended the sequence. Neither the worker nor the
    /// prompt is at fault.
    #[error("{0}")]
    Interrupted(String),
    /// The engine is at capacity.
    #[error("{0}")]
    Busy(String),
    /// The engine rejected the request as invalid.
    #[error("{0}")]
    Rejected(String),
    /// The engine takes no media with token IDs, or expanded it to another prompt.
    #[error("{0}")]
    Media(String),
    /// The engine failed on this request, and another worker must not continue it.
    #[error("{0}")]
    Failed(String),
    /// The engine had to regenerate the earlier output of a resumed sequence, and produced other
    /// tokens. The worker is not at fault.
    #[error("the engine could not reproduce the output so far; retry")]
    Diverged,
    /// The engine's parser failed on the output. Neither the worker nor the request is at fault.
    #[error("{0}")]
    Unparsable(String),
}

impl SequenceError {
    /// Builds a [`SequenceError::Rejected`].
    pub fn rejected(reason: impl Display) -> Self {
        Self::Rejected(reason.to_string())
    }
}

/// An engine-level failure. A failed step restarts the worker actor.
#[derive(Debug, Error)]
pub enum EngineError {
    /// The computation failed.
    #[error("engine step failed: {0}")]
    Step(String),
    /// The engine thread panicked with this message.
    #[error("panic: {0}")]
    Panic(String),
}

/// Why a model failed to load.
#[derive(Debug, Error)]
pub enum LoadError {
    /// A file is missing or unreadable.
    #[error("{path}: {source}")]
    Io {
        /// Path of the unreadable file.
        path: PathBuf,
        /// Underlying I/O error.
        source: std::io::Error,
    },
    /// A file has invalid contents.
    #[error("{path}: {reason}")]
    Malformed {
        /// Path of the invalid file.
        path: PathBuf,
        /// Description of the problem.
        reason: String,
    },
    /// The tokenizer is missing or in an unsupported format.
    #[error(
        "{path}: cannot load the tokenizer: {reason}; pass --tokenizer with a directory or Hugging Face ID that has a supported tokenizer.json"
    )]
    Tokenizer {
        /// The tokenizer file, or the directory that lacks one.
        path: PathBuf,
        /// Description of the problem.
        reason: String,
    },
    /// The model architecture is unsupported.
    #[error("{path}: architecture {architecture:?} is not supported; supported: llama")]
    Architecture {
        /// File that declares the architecture.
        path: PathBuf,
        /// Declared architecture name.
        architecture: String,
    },
    /// The embedded engine was given a single file, such as a GGUF model.
    #[error(
        "{0}: the embedded engine does not load GGUF or other single files; pass --model with a safetensors directory or a Hugging Face ID, or serve a GGUF file with `starling up -- llama-server -m {0}`"
    )]
    NotADirectory(PathBuf),
    /// The options are invalid or conflict.
    #[error("{0}")]
    Options(String),
    /// A connection to a remote engine cannot be set up, whatever the model's files are.
    #[error("{0}")]
    Connection(String),
}

impl LoadError {
    /// Builds a [`LoadError::Malformed`] for `path`.
    pub fn malformed(path: &Path, reason: impl Display) -> Self {
        Self::Malformed {
            path: path.to_owned(),
            reason: reason.to_string(),
        }
    }

    /// Returns a `map_err` adapter that builds a [`LoadError::Tokenizer`] for `path`.
    pub fn tokenizer<E: Display>(path: &Path) -> impl FnOnce(E) -> Self {
        move |reason| Self::Tokenizer {
            path: path.to_owned(),
            reason: reason.to_string(),
        }
    }

    /// Builds a [`LoadError::Options`].
    pub fn options(reason: impl Display) -> Self {
        Self::Options(reason.to_string())
    }

    /// Returns a `map_err` adapter that attaches `path` to an I/O error.
    pub(crate) fn io(path: &Path) -> impl FnOnce(std::io::Error) -> Self {
        move |source| Self::Io {
            path: path.to_owned(),
            source,
        }
    }
}
