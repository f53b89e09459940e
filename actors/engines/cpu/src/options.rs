//! CPU backend options.

/// Kernel implementation. All choices produce bit-identical results.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum KernelChoice {
    /// The fastest implementation that this CPU supports and that matches `Portable` in a load-time
    /// check.
    #[default]
    Auto,
    /// AVX2 with FMA and F16C.
    Avx2,
    /// Plain Rust, for any CPU; slow.
    Portable,
}

/// Precision to which activations are quantized, in blocks of 32, before each matmul.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ActivationPrecision {
    /// 8 bits, as in llama.cpp. Faster, but may change the top token when logits are close.
    Int8,
    /// 16 bits. Picks the same top token as unquantized activations, unless the top two logits are
    /// within 0.05.
    #[default]
    Int16,
}

/// Options that apply only to the CPU backend.
#[derive(Debug, Clone, Copy, Default)]
pub struct CpuOptions {
    /// Compute threads, shared by all engines of the model. 0 means one per core.
    pub threads: usize,
    /// Kernel implementation. Values other than `Auto` are for tests and benchmarks.
    pub kernel: KernelChoice,
    /// Activation precision in matrix multiplications.
    pub activations: ActivationPrecision,
}
