//! Why the embedded engine cannot load a model.

use serde_json::Value;

/// An invalid or unsupported checkpoint. A leading string names the setting or the tensor.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ModelError {
    #[error("{0}")]
    Invalid(&'static str),
    #[error("{0} is missing or not an unsigned integer")]
    NotUnsigned(String),
    #[error("{0} is {1}, only {2} is supported")]
    Unsupported(&'static str, Box<Value>, Box<Value>),
    #[error("{0} must be between {2} and {3}, got {1}")]
    OutOfRange(&'static str, usize, usize, usize),
    #[error("{0} must be a multiple of {2}, got {1}")]
    Unaligned(&'static str, usize, usize),
    #[error("head size must be at most 512, got {0}")]
    HeadSize(usize),
    #[error("{0} query heads cannot share {1} key-value heads")]
    HeadGroups(usize, usize),
    #[error("RMSNorm epsilon must be positive and finite, got {0}")]
    Epsilon(f32),
    #[error("unsupported RoPE scaling {0:?}; expected default, linear or llama3")]
    RopeScaling(String),
    #[error("RoPE scaling parameter {0:?} is missing or not a number")]
    RopeParameter(&'static str),
    #[error("tensor {0:?} is missing")]
    MissingTensor(String),
    #[error("tensor \"lm_head.weight\" is missing and the embedding is not tied")]
    MissingOutput,
    #[error("tensor {0:?} has shape {1:?}, expected {2:?}")]
    Shape(String, Vec<usize>, [usize; 2]),
    #[error("failed to allocate memory for weights: {0}")]
    Allocate(std::io::Error),
    #[error(transparent)]
    Repack(#[from] crate::thread_pool::TaskPanicked),
}

/// Why the requested kernels cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KernelError {
    #[error("{0} kernels failed the self-check: {1}")]
    SelfCheck(&'static str, &'static str),
    #[error("this CPU lacks AVX2, FMA or F16C; use --kernel auto")]
    Unsupported,
}
