//! Page-locks the host cache so that GPUs can access it by DMA.

use std::sync::Arc;

use cudarc::driver::{CudaContext, sys};
use starling_kv_transport::Region;

use crate::error::{CudaError, DriverResultExt};
use crate::registry::{Registry, ResourceRef};

/// Keyed by base address.
static PINNED_REGIONS: Registry<usize, PinnedRegion> = Registry::new();

/// A region that is page-locked for all GPUs.
pub(crate) struct PinnedRegion {
    /// The registration lasts only as long as the context that made it.
    context: Arc<CudaContext>,
    region: Region,
}

impl PinnedRegion {
    /// Page-locks `region`, or shares its existing registration.
    pub(crate) fn acquire(
        context: &Arc<CudaContext>,
        region: &Region,
    ) -> Result<ResourceRef<usize, Self>, CudaError> {
        PINNED_REGIONS.acquire(region.base().addr(), || {
            context
                .bind_to_thread()
                .operation("bind the CUDA context")?;
            let flags = sys::CU_MEMHOSTREGISTER_PORTABLE;
            // SAFETY: the returned value keeps the region mapped until it is unregistered.
            unsafe { sys::cuMemHostRegister_v2(region.base().cast(), region.len(), flags) }
                .result()
                .operation("page-lock the host cache")?;
            Ok(Self {
                context: Arc::clone(context),
                region: region.clone(),
            })
        })
    }
}

impl Drop for PinnedRegion {
    fn drop(&mut self) {
        // SAFETY: `acquire` registered the region, and no copy outlives its reference.
        let unregister =
            |()| unsafe { sys::cuMemHostUnregister(self.region.base().cast()) }.result();
        if let Err(error) = self.context.bind_to_thread().and_then(unregister) {
            tracing::warn!(code = ?error.0, "failed to unregister the host cache from CUDA");
        }
    }
}
