//! Single-threaded UCP worker.
//!
//! Workers are not `Send`, which allows UCX's fastest thread mode.

use std::mem::zeroed;
use std::os::fd::{BorrowedFd, RawFd};
use std::ptr;
use std::rc::Rc;
use std::sync::Arc;

use crate::bindings::*;
use crate::context::Context;
use crate::endpoint::Endpoint;
use crate::library::{Library, UcxError};

/// A UCP progress engine, bound to the thread that created it.
#[derive(Debug)]
pub struct Worker {
    pub(crate) inner: Rc<Inner>,
}

/// Worker state shared with its endpoints.
#[derive(Debug)]
pub(crate) struct Inner {
    pub(crate) context: Arc<Context>,
    pub(crate) raw: ucp_worker_h,
    event_fd: RawFd,
}

impl Inner {
    pub(crate) fn library(&self) -> &Library {
        &self.context.library
    }

    pub(crate) fn progress(&self) -> bool {
        // SAFETY: the worker is valid and used on its own thread.
        unsafe { (self.library().api.ucp_worker_progress)(self.raw) > 0 }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        // SAFETY: endpoints, keys and requests keep the worker alive, so none remains. This is the
        // worker's own thread.
        unsafe { (self.library().api.ucp_worker_destroy)(self.raw) };
    }
}

impl Worker {
    /// Creates a worker for the current thread.
    pub fn new(context: &Arc<Context>) -> Result<Self, UcxError> {
        let library = &context.library;

        // SAFETY: all-zero is a valid value for this C struct.
        let mut params: ucp_worker_params_t = unsafe { zeroed() };
        params.field_mask = UCP_WORKER_PARAM_FIELD_THREAD_MODE;
        params.thread_mode = UCS_THREAD_MODE_SINGLE;

        let mut raw = ptr::null_mut();
        // SAFETY: the context, parameters and out-pointer are valid.
        let status = unsafe {
            (library.api.ucp_worker_create)(context.raw, &raw const params, &raw mut raw)
        };
        library.check("ucp_worker_create", status)?;

        let mut inner = Inner {
            context: Arc::clone(context),
            raw,
            event_fd: -1,
        };
        // SAFETY: the worker and out-pointer are valid.
        let status = unsafe { (library.api.ucp_worker_get_efd)(raw, &raw mut inner.event_fd) };
        library.check("ucp_worker_get_efd", status)?;

        Ok(Self {
            inner: Rc::new(inner),
        })
    }

    /// Advances pending operations without blocking. Returns whether any progress was made.
    pub fn progress(&self) -> bool {
        self.inner.progress()
    }

    /// Arms [`Worker::event_fd`] for the next event. Returns `false` if events are already pending,
    /// in which case the caller must not sleep.
    pub fn arm(&self) -> Result<bool, UcxError> {
        // SAFETY: the worker is valid and used on its own thread.
        let status = unsafe { (self.inner.library().api.ucp_worker_arm)(self.inner.raw) };
        if status == UCS_ERR_BUSY {
            return Ok(false);
        }
        self.inner.library().check("ucp_worker_arm", status)?;
        Ok(true)
    }

    /// Becomes readable when an armed worker has an event. Poll it, but do not read from it.
    pub fn event_fd(&self) -> BorrowedFd<'_> {
        // SAFETY: UCX keeps the descriptor open for the worker's lifetime.
        unsafe { BorrowedFd::borrow_raw(self.inner.event_fd) }
    }

    /// Returns the packed address for [`Worker::connect`], a few dozen bytes per network device.
    pub fn address(&self) -> Result<Vec<u8>, UcxError> {
        let library = self.inner.library();
        let mut address = ptr::null_mut();
        let mut len = 0;
        // SAFETY: the worker and out-pointers are valid.
        let status = unsafe {
            (library.api.ucp_worker_get_address)(self.inner.raw, &raw mut address, &raw mut len)
        };
        library.check("ucp_worker_get_address", status)?;
        // SAFETY: UCX returned a buffer of `len` bytes, valid until released below.
        let bytes = unsafe { std::slice::from_raw_parts(address.cast::<u8>(), len) }.to_vec();
        // SAFETY: the address came from `ucp_worker_get_address` and is released once.
        unsafe { (library.api.ucp_worker_release_address)(self.inner.raw, address) };
        Ok(bytes)
    }

    /// Creates an endpoint to a remote worker. Fails if no UCX transport can reach it. A dead peer
    /// is detected only later.
    ///
    /// # Safety
    /// `address` must come from [`Worker::address`] in a trusted process. UCX does not validate it.
    pub unsafe fn connect(&self, address: &[u8]) -> Result<Endpoint, UcxError> {
        // SAFETY: guaranteed by the caller.
        unsafe { Endpoint::new(&self.inner, address) }
    }
}
