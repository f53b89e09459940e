//! CUDA kernel source, precompiled PTX and NVRTC compilation.
//!
//! The PTX targets compute capability 8.0 and later and is JIT-compiled by the driver.

use cudarc::nvrtc::{CompileOptions, Ptx, compile_ptx_with_opts, sys};
use starling_kv_transport::page_checksum;

use crate::error::CudaError;

/// The kernels in CUDA C++.
pub const SOURCE: &str = include_str!("pages.cu");
/// PTX generated from [`SOURCE`] by [`compile`].
pub const PTX: &str = include_str!("pages.ptx");

pub(crate) fn ptx() -> Ptx {
    Ptx::from_src(PTX)
}

/// Compiles [`SOURCE`] to PTX whose first line records the source hash. Requires NVRTC but no GPU.
pub fn compile() -> Result<String, CudaError> {
    // SAFETY: this only loads the NVRTC library and runs its initializers.
    if !unsafe { sys::is_culib_present() } {
        return Err(CudaError::Unavailable(
            "compiler library libnvrtc.so was not found".to_owned(),
        ));
    }
    let options = CompileOptions {
        options: vec!["--gpu-architecture=compute_80".to_owned()],
        ..Default::default()
    };
    let compile_error = |error| CudaError::Driver {
        operation: "compiling the kernels",
        message: format!("{error:?}"),
    };
    let ptx = compile_ptx_with_opts(SOURCE, options)
        .map_err(compile_error)?
        .to_src();
    Ok(format!(
        "// xxh3-64 of pages.cu: {:016x}\n{}\n",
        page_checksum(SOURCE.as_bytes()),
        ptx.trim_end()
    ))
}
