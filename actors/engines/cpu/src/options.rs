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

/// Options that apply only to the CPU backend.
#[derive(Debug, Clone, Copy, Default)]
pub struct CpuOptions {
    /// Compute threads, shared by all engines of the model. 0 means one per core.
    pub threads: usize,
    /// Kernel implementation. Values other than `Auto` are for tests and benchmarks.
    pub kernel: KernelChoice,
}
