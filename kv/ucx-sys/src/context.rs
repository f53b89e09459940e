//! Thread-safe UCP context and memory registration.

use std::ffi::{CString, c_void};
use std::mem::zeroed;
use std::ptr;
use std::sync::Arc;

use crate::bindings::*;
use crate::exit_barrier::ExitGuard;
use crate::library::{Library, UcxError};

const UCS_ERR_INVALID_PARAM: ucs_status_t = -5;

/// Where registered memory is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum MemoryType {
    /// The CPU's memory.
    Host = UCS_MEMORY_TYPE_HOST,
    /// An allocation of `cuMemAlloc`.
    Cuda = UCS_MEMORY_TYPE_CUDA,
}

/// A UCP context, kept alive by every handle created from it.
#[derive(Debug)]
pub struct Context {
    pub(crate) library: Arc<Library>,
    pub(crate) raw: ucp_context_h,
    /// One bit per supported [`MemoryType`].
    memory_types: u64,
    _exit_guard: ExitGuard,
}

// SAFETY: the context uses `mt_workers_shared`, and `open` verified that UCX locks internally.
unsafe impl Send for Context {}
// SAFETY: as above.
unsafe impl Sync for Context {}

/// A UCP configuration, released on drop.
struct Config<'a>(&'a Library, ucp_config_h);

impl Drop for Config<'_> {
    fn drop(&mut self) {
        // SAFETY: the handle came from `ucp_config_read` and is released once.
        unsafe { (self.0.api.ucp_config_release)(self.1) };
    }
}

fn read_config<'a>(library: &'a Library, options: &[(&str, &str)]) -> Result<Config<'a>, UcxError> {
    let mut raw = ptr::null_mut();
    // SAFETY: the prefix and file name may be null, and the out-pointer is valid.
    let status = unsafe { (library.api.ucp_config_read)(ptr::null(), ptr::null(), &raw mut raw) };
    library.check("ucp_config_read", status)?;
    let config = Config(library, raw);
    for (name, value) in options {
        let text = |text: &str| {
            CString::new(text)
                .map_err(|_| library.status_error("ucp_config_modify", UCS_ERR_INVALID_PARAM))
        };
        let name = text(name)?;
        let value = text(value)?;
        // SAFETY: the configuration is valid, and both strings are NUL-terminated.
        let status =
            unsafe { (library.api.ucp_config_modify)(config.1, name.as_ptr(), value.as_ptr()) };
        library.check("ucp_config_modify", status)?;
    }
    Ok(config)
}

impl Context {
    /// Creates a context with RMA, active messages and wakeup enabled. `options` are UCX variables
    /// without the `UCX_` prefix and override the environment. Fails if UCX was built without
    /// thread support.
    pub fn open(library: &Arc<Library>, options: &[(&str, &str)]) -> Result<Arc<Self>, UcxError> {
        let config = read_config(library, options)?;

        // SAFETY: all-zero is a valid value for this C struct.
        let mut params: ucp_params_t = unsafe { zeroed() };
        params.field_mask = UCP_PARAM_FIELD_FEATURES | UCP_PARAM_FIELD_MT_WORKERS_SHARED;
        // Without RDMA, UCX emulates reads over the lane for active messages.
        params.features = UCP_FEATURE_RMA | UCP_FEATURE_AM | UCP_FEATURE_WAKEUP;
        params.mt_workers_shared = 1;

        let version = library.version();
        let mut raw = ptr::null_mut();
        // Pass the library's own version to avoid a mismatch warning.
        // SAFETY: the parameters, configuration and out-pointer are valid.
        let status = unsafe {
            (library.api.ucp_init_version)(
                version.major,
                version.minor,
                &raw const params,
                config.1,
                &raw mut raw,
            )
        };
        library.check("ucp_init", status)?;

        let mut context = Self {
            library: Arc::clone(library),
            raw,
            memory_types: 0,
            _exit_guard: ExitGuard::new(),
        };

        // SAFETY: all-zero is a valid value for this C struct.
        let mut attr: ucp_context_attr_t = unsafe { zeroed() };
        attr.field_mask = UCP_ATTR_FIELD_THREAD_MODE | UCP_ATTR_FIELD_MEMORY_TYPES;
        // SAFETY: the context and out-pointer are valid.
        let status = unsafe { (library.api.ucp_context_query)(context.raw, &raw mut attr) };
        library.check("ucp_context_query", status)?;
        if attr.thread_mode != UCS_THREAD_MODE_MULTI {
            return Err(library.status_error("ucp_init with threads", UCS_ERR_INVALID_PARAM));
        }

        context.memory_types = attr.memory_types;
        Ok(Arc::new(context))
    }

    /// Returns whether UCX has a module for `memory_type`, and its driver works.
    pub fn supports(&self, memory_type: MemoryType) -> bool {
        self.memory_types & (1 << memory_type as u32) != 0
    }

    /// The library that created this context.
    pub fn library(&self) -> &Arc<Library> {
        &self.library
    }

    /// Registers memory for local access and remote reads. UCX treats the protection as a
    /// hint, and may allow remote writes too.
    ///
    /// # Safety
    /// The `len` bytes at `start` must stay mapped until the registration is dropped and no peer
    /// has an operation on them in progress.
    pub unsafe fn register(
        self: &Arc<Self>,
        start: *mut u8,
        len: usize,
        memory_type: MemoryType,
    ) -> Result<MemoryRegistration, UcxError> {
        // SAFETY: all-zero is a valid value for this C struct.
        let mut params: ucp_mem_map_params_t = unsafe { zeroed() };
        params.field_mask = UCP_MEM_MAP_PARAM_FIELD_ADDRESS
            | UCP_MEM_MAP_PARAM_FIELD_LENGTH
            | UCP_MEM_MAP_PARAM_FIELD_PROT
            | UCP_MEM_MAP_PARAM_FIELD_MEMORY_TYPE;
        params.address = start.cast::<c_void>();
        params.length = len;
        params.prot = UCP_MEM_MAP_PROT_LOCAL_READ
            | UCP_MEM_MAP_PROT_LOCAL_WRITE
            | UCP_MEM_MAP_PROT_REMOTE_READ;
        params.memory_type = memory_type as ucs_memory_type_t;

        let mut raw = ptr::null_mut();
        // SAFETY: the context and parameters are valid, and the caller keeps the memory mapped.
        let status =
            unsafe { (self.library.api.ucp_mem_map)(self.raw, &raw const params, &raw mut raw) };
        self.library.check("ucp_mem_map", status)?;
        Ok(MemoryRegistration {
            context: Arc::clone(self),
            raw,
            memory_type,
        })
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        // SAFETY: every child handle keeps the context alive, so none remains.
        unsafe { (self.library.api.ucp_cleanup)(self.raw) };
    }
}

/// Memory registered with UCX, deregistered on drop.
#[derive(Debug)]
pub struct MemoryRegistration {
    context: Arc<Context>,
    pub(crate) raw: ucp_mem_h,
    pub(crate) memory_type: MemoryType,
}

// SAFETY: UCX accesses the handle under the context's locks, and it has no thread affinity.
unsafe impl Send for MemoryRegistration {}
// SAFETY: as above.
unsafe impl Sync for MemoryRegistration {}

impl MemoryRegistration {
    /// Packs a remote key (a few dozen bytes) for [`crate::Endpoint::unpack_rkey`].
    pub fn pack_rkey(&self) -> Result<Vec<u8>, UcxError> {
        let library = &self.context.library;
        let mut bytes = ptr::null_mut();
        let mut len = 0;
        // SAFETY: the registration belongs to this context, and the out-pointers are valid.
        let status = unsafe {
            (library.api.ucp_rkey_pack)(self.context.raw, self.raw, &raw mut bytes, &raw mut len)
        };
        library.check("ucp_rkey_pack", status)?;
        // SAFETY: UCX returned a buffer of `len` bytes, valid until released below.
        let key = unsafe { std::slice::from_raw_parts(bytes.cast::<u8>(), len) }.to_vec();
        // SAFETY: the buffer came from `ucp_rkey_pack` and is released once.
        unsafe { (library.api.ucp_rkey_buffer_release)(bytes) };
        Ok(key)
    }
}

impl Drop for MemoryRegistration {
    fn drop(&mut self) {
        // SAFETY: mapped by this context and unmapped once. A failure leaves it mapped, which only
        // costs memory.
        let _status =
            unsafe { (self.context.library.api.ucp_mem_unmap)(self.context.raw, self.raw) };
    }
}
