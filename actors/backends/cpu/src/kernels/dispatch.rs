//! Selects kernels by runtime CPU feature detection.

use super::Kernels;
use super::scalar;
use super::self_check;
use crate::options::KernelChoice;

/// The version to use. A forced one that this CPU lacks is refused; an automatic one that fails its
/// self-check gives way to the next with a warning.
pub(crate) fn choose(choice: KernelChoice) -> Result<Kernels, String> {
    let wanted = |kind: KernelChoice| choice == KernelChoice::Auto || choice == kind;
    for candidate in available() {
        if !wanted(candidate.0) {
            continue;
        }
        match self_check::first_difference(&candidate.1, &scalar::kernels()) {
            None => return Ok(candidate.1),
            Some(what) if choice == KernelChoice::Auto => {
                tracing::warn!(kernels = candidate.1.name, what, "kernels differ from the portable ones; not used");
            }
            Some(what) => return Err(format!("{} kernels fail their self-check: {what}", candidate.1.name)),
        }
    }
    if wanted(KernelChoice::Portable) {
        return Ok(scalar::kernels());
    }
    Err(format!("this CPU has no {choice:?} kernels; use Auto"))
}

/// Vector versions this CPU can run, widest first.
pub(super) fn available() -> Vec<(KernelChoice, Kernels)> {
    #[cfg(target_arch = "x86_64")]
    {
        let mut found = Vec::new();
        let base = std::is_x86_feature_detected!("avx2")
            && std::is_x86_feature_detected!("fma")
            && std::is_x86_feature_detected!("f16c");
        let wide = std::is_x86_feature_detected!("avx512f")
            && std::is_x86_feature_detected!("avx512bw")
            && std::is_x86_feature_detected!("avx512vl")
            && std::is_x86_feature_detected!("avx512dq")
            && std::is_x86_feature_detected!("avx512vnni");
        if base && wide {
            found.push((KernelChoice::Avx512, super::avx512::kernels()));
        }
        if base {
            found.push((KernelChoice::Avx2, super::avx2::kernels()));
        }
        found
    }
    #[cfg(not(target_arch = "x86_64"))]
    Vec::new()
}
