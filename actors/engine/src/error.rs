//! Errors of model loading, engines and individual sequences.

use std::path::PathBuf;
use starling_ids::TokenId;
use thiserror::Error;
use starling_protocol::structured_output::GuideError;

/// Why a sequence was refused; nothing of it is kept.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SubmitError {
    /// Nothing to complete.
    #[error("prompt is empty")]
    Empty,
    /// No room for one new token.
    #[error("prompt has {prompt} tokens, the context holds {context} including the answer")]
    TooLong {
        /// Tokens in the prompt.
        prompt: usize,
        /// The model's context length.
        context: usize,
    },
    /// The pool could never hold it, however empty.
    #[error("prompt needs {blocks} KV blocks, the pool has {pool}")]
    PoolTooSmall {
        /// Blocks for prompt and one new token.
        blocks: usize,
        /// Blocks in the pool.
        pool: usize,
    },
    /// A token id outside the vocabulary.
    #[error("token id {id} is not below the vocabulary size {vocab}")]
    UnknownToken {
        /// The id.
        id: TokenId,
        /// The vocabulary's size.
        vocab: u32,
    },
    /// The queue is full; try again later or elsewhere.
    #[error("{waiting} sequences wait already, the limit is {limit}")]
    Full {
        /// Now waiting.
        waiting: usize,
        /// The bound.
        limit: usize,
    },
    /// The engine cannot be given this; another kind of engine may be.
    #[error("`{param}` cannot be given to an engine of kind {engine}")]
    Unsupported {
        /// The parameter, as clients call it.
        param: &'static str,
        /// The kind of engine.
        engine: &'static str,
    },
    /// The guide is wrong, or the answer so far does not follow it.
    #[error("`guide` cannot be followed: {0}")]
    Guide(String),
    /// The engine cannot be asked now: its process is away, or there is no memory.
    #[error("the engine is away: {0}")]
    Away(String),
}

impl From<GuideError> for SubmitError {
    fn from(error: GuideError) -> Self {
        match error {
            GuideError::Wrong(reason) => Self::Guide(reason),
            GuideError::NoMemory(reason) => Self::Away(reason),
            GuideError::Busy { waiting, limit } => Self::Full { waiting, limit },
        }
    }
}

/// Why a sequence ended with [`starling_protocol::sampling::FinishReason::Error`] where there is more to say than that.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SequenceFault {
    /// The engine's process is gone, silent, or said what cannot be understood.
    #[error("{0}")]
    Gone(String),
    /// It has no room.
    #[error("{0}")]
    Busy(String),
    /// It says that the request is wrong.
    #[error("{0}")]
    Refused(String),
}

/// A fault of the engine itself; its actor is restarted.
#[derive(Debug, Error)]
pub enum EngineError {
    /// The computation failed.
    #[error("engine step failed: {0}")]
    Step(String),
    /// A block with this content cannot be taken.
    #[error("block refused: {0}")]
    Block(String),
}

/// Why a model cannot be served. Each names the file and what would be right.
#[derive(Debug, Error)]
pub enum LoadError {
    /// No such file, or it cannot be read.
    #[error("{path}: {source}")]
    Io {
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
    /// The file is not what it should be.
    #[error("{path}: {reason}")]
    Malformed {
        /// The file.
        path: PathBuf,
        /// What is wrong and what would be right.
        reason: String,
    },
    /// A model of another family.
    #[error("{path}: architecture {architecture:?} is not supported; supported: llama")]
    Architecture {
        /// The file.
        path: PathBuf,
        /// What it says it is.
        architecture: String,
    },
    /// Options that cannot work together.
    #[error("{0}")]
    Options(String),
}
