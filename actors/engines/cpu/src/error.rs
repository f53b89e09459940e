//! Why the embedded engine cannot load a model.

use serde_json::Value;

use crate::quantization::QUANT_BLOCK;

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
    #[error("llama.rope.dimension_count must equal the head size {0}")]
    RopeDimensions(usize),
    #[error("unsupported RoPE scaling {0:?}; expected {1}, linear or llama3")]
    RopeScaling(String, &'static str),
    #[error("RoPE scaling parameter {0:?} is missing or not a number")]
    RopeParameter(&'static str),
    #[error("tensor {0:?} is missing")]
    MissingTensor(String),
    #[error("tensor {0:?} is missing and the embedding is not tied")]
    MissingOutput(String),
    #[error("tensor {0:?} has shape {1:?}, expected one or two dimensions")]
    Dimensions(String, Vec<usize>),
    #[error("tensor {0:?} has {1} columns, expected a multiple of {QUANT_BLOCK}")]
    Columns(String, usize),
    #[error("tensor {0:?} has shape {1} × {2}, expected {3} × {4}")]
    Shape(String, usize, usize, usize, usize),
    #[error("tensor {0:?} has {1} bytes, expected {2:?}")]
    Length(String, usize, Option<usize>),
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
