//! CPU backend options.


/// Which version of the embedded engine's inner loops runs. All give the same bits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum KernelChoice {
    /// The fastest that this CPU has and that passes its self-check.
    #[default]
    Auto,
    /// AVX-512 with VNNI.
    Avx512,
    /// AVX2 with FMA and F16C.
    Avx2,
    /// Plain Rust, for any CPU; slow.
    Portable,
}

/// How the embedded engine rounds activations before it multiplies them with weights, per block of 32.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Activations {
    /// Eight bits, as llama.cpp does: faster, and answers turn where two tokens are about equally likely.
    Int8,
    /// Sixteen bits: answers are those of unrounded activations, but for near-ties of less than 0.05.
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
    pub activations: Activations,
}
