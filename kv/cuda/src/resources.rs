//! A guard for the driver resources that `cudarc` does not wrap.

use std::sync::Arc;

use cudarc::driver::{CudaContext, sys};

/// Releases a resource on drop, in the context that created it.
pub(crate) struct ResourceGuard {
    context: Arc<CudaContext>,
    name: &'static str,
    release: Box<dyn Fn() -> sys::CUresult + Send + Sync>,
}

impl ResourceGuard {
    pub(crate) fn new(
        context: &Arc<CudaContext>,
        name: &'static str,
        release: impl Fn() -> sys::CUresult + Send + Sync + 'static,
    ) -> Self {
        Self {
            context: context.clone(),
            name,
            release: Box::new(release),
        }
    }

    pub(crate) fn context(&self) -> &CudaContext {
        &self.context
    }
}

impl Drop for ResourceGuard {
    fn drop(&mut self) {
        let bound = self.context.bind_to_thread();
        if let Err(error) = bound.and_then(|()| (self.release)().result()) {
            tracing::warn!(resource = self.name, code = ?error.0, "failed to release a CUDA resource");
        }
    }
}
