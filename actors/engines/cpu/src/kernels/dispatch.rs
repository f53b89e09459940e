//! Selects kernels by runtime CPU feature detection.

use super::{Kernels, scalar, self_check};
use crate::error::KernelError;
use crate::options::KernelChoice;

/// Selects kernels and verifies them against the portable ones. `Auto` falls back to those if the
/// SIMD kernels are unsupported or fail this self-check. For `Avx2`, either is an error.
pub(crate) fn select(choice: KernelChoice) -> Result<Kernels, KernelError> {
    let portable = scalar::kernels();
    let simd = match (choice, detect_simd()) {
        (KernelChoice::Portable, _) | (KernelChoice::Auto, None) => return Ok(portable),
        (KernelChoice::Avx2, None) => return Err(KernelError::Unsupported),
        (_, Some(simd)) => simd,
    };

    match self_check::first_difference(&simd, &portable) {
        None => Ok(simd),
        Some(operation) if choice == KernelChoice::Auto => {
            tracing::warn!(
                kernels = simd.name,
                operation,
                "skipping kernels that failed the self-check"
            );
            Ok(portable)
        }
        Some(operation) => Err(KernelError::SelfCheck(simd.name, operation)),
    }
}

/// Returns the SIMD kernels, if this CPU supports them.
pub(super) fn detect_simd() -> Option<Kernels> {
    #[cfg(target_arch = "x86_64")]
    if std::is_x86_feature_detected!("avx2")
        && std::is_x86_feature_detected!("fma")
        && std::is_x86_feature_detected!("f16c")
    {
        return Some(super::avx2::kernels());
    }

    None
}
