//! Selects kernels by runtime CPU feature detection.

use super::{Kernels, scalar, self_check};
use crate::error::KernelError;
use crate::options::KernelChoice;

/// Selects kernels and verifies them against the portable ones. `Auto` skips an implementation that
/// fails this self-check. An explicit choice that fails it or is unsupported is an error.
pub(crate) fn select(choice: KernelChoice) -> Result<Kernels, KernelError> {
    let is_allowed = |kind: KernelChoice| choice == KernelChoice::Auto || choice == kind;
    for (kind, kernels) in available() {
        if !is_allowed(kind) {
            continue;
        }

        match self_check::first_difference(&kernels, &scalar::kernels()) {
            None => return Ok(kernels),
            Some(operation) if choice == KernelChoice::Auto => {
                tracing::warn!(
                    kernels = kernels.name,
                    operation,
                    "skipping kernels that failed the self-check"
                );
            }
            Some(operation) => return Err(KernelError::SelfCheck(kernels.name, operation)),
        }
    }

    if is_allowed(KernelChoice::Portable) {
        return Ok(scalar::kernels());
    }
    Err(KernelError::Unsupported(choice))
}

/// Returns the SIMD kernels this CPU supports, widest first.
pub(super) fn available() -> Vec<(KernelChoice, Kernels)> {
    #[cfg(target_arch = "x86_64")]
    {
        let mut supported = Vec::new();
        let has_avx2 = std::is_x86_feature_detected!("avx2")
            && std::is_x86_feature_detected!("fma")
            && std::is_x86_feature_detected!("f16c");
        let has_avx512 = std::is_x86_feature_detected!("avx512f")
            && std::is_x86_feature_detected!("avx512bw")
            && std::is_x86_feature_detected!("avx512vl")
            && std::is_x86_feature_detected!("avx512dq")
            && std::is_x86_feature_detected!("avx512vnni");
        if has_avx2 && has_avx512 {
            supported.push((KernelChoice::Avx512, super::avx512::kernels()));
        }
        if has_avx2 {
            supported.push((KernelChoice::Avx2, super::avx2::kernels()));
        }
        supported
    }
    #[cfg(not(target_arch = "x86_64"))]
    Vec::new()
}
