//! UCP endpoints, remote keys and non-blocking requests.
//!
//! Drop an endpoint after any failed operation: it may accept further requests and never complete
//! them.

use std::cell::{Cell, RefCell};
use std::ffi::c_void;
use std::mem::zeroed;
use std::ptr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use crate::bindings::*;
use crate::context::MemoryRegistration;
use crate::library::UcxError;
use crate::worker::Inner as Worker;

/// Maximum wait for a forced endpoint close, which normally completes immediately.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);

/// A connection to a remote worker, force-closed once it and its keys and requests are dropped.
#[derive(Debug)]
pub struct Endpoint {
    inner: Rc<Inner>,
}

#[derive(Debug)]
struct Inner {
    worker: Rc<Worker>,
    raw: ucp_ep_h,
    /// Set by the error callback. Boxed because UCX holds a pointer to it.
    error_status: Box<Cell<ucs_status_t>>,
    /// Kept until the endpoint closes, because pending operations still read them.
    keys: RefCell<Vec<ucp_rkey_h>>,
}

/// Error callback. Runs on the worker's thread, inside `ucp_worker_progress`.
unsafe extern "C" fn on_failure(error_status: *mut c_void, _: ucp_ep_h, status: ucs_status_t) {
    // SAFETY: the argument points to `Inner::error_status`, which lives until the endpoint is
    // closed.
    unsafe { &*error_status.cast::<Cell<ucs_status_t>>() }.set(status);
}

fn default_params() -> ucp_request_param_t {
    // SAFETY: all-zero is a valid value for this C struct.
    unsafe { zeroed() }
}

impl Endpoint {
    /// # Safety
    /// As for [`crate::Worker::connect`].
    pub(crate) unsafe fn new(worker: &Rc<Worker>, address: &[u8]) -> Result<Self, UcxError> {
        let error_status = Box::new(Cell::new(UCS_OK));

        // SAFETY: all-zero is a valid value for this C struct.
        let mut params: ucp_ep_params_t = unsafe { zeroed() };
        params.field_mask = UCP_EP_PARAM_FIELD_REMOTE_ADDRESS
            | UCP_EP_PARAM_FIELD_ERR_HANDLING_MODE
            | UCP_EP_PARAM_FIELD_ERR_HANDLER;
        params.address = address.as_ptr().cast();
        params.err_mode = UCP_ERR_HANDLING_MODE_PEER;
        params.err_handler = ucp_err_handler_t {
            cb: Some(on_failure),
            arg: (&raw const *error_status).cast_mut().cast(),
        };

        let mut raw = ptr::null_mut();
        // SAFETY: the worker is used on its own thread, and all pointers are valid.
        let status = unsafe {
            (worker.library().api.ucp_ep_create)(worker.raw, &raw const params, &raw mut raw)
        };
        worker.library().check("ucp_ep_create", status)?;

        Ok(Self {
            inner: Rc::new(Inner {
                worker: Rc::clone(worker),
                raw,
                error_status,
                keys: RefCell::default(),
            }),
        })
    }

    /// Fails if UCX has reported a peer failure. Failures are detected only during worker progress.
    pub fn check_connected(&self) -> Result<(), UcxError> {
        self.inner
            .worker
            .library()
            .check("endpoint", self.inner.error_status.get())
    }

    /// Unpacks a peer's remote key, which stays valid until the endpoint closes.
    ///
    /// # Safety
    /// `packed` must come from the peer's [`MemoryRegistration::pack_rkey`]. UCX does not validate
    /// it.
    pub unsafe fn unpack_rkey(&self, packed: &[u8]) -> Result<RemoteKey, UcxError> {
        let library = self.inner.worker.library();
        let mut raw = ptr::null_mut();
        // SAFETY: the endpoint and out-pointer are valid, and the caller guarantees a valid key.
        let status = unsafe {
            (library.api.ucp_ep_rkey_unpack)(self.inner.raw, packed.as_ptr().cast(), &raw mut raw)
        };
        library.check("ucp_ep_rkey_unpack", status)?;
        self.inner.keys.borrow_mut().push(raw);
        Ok(RemoteKey {
            endpoint: Rc::clone(&self.inner),
            raw,
        })
    }
}

impl Inner {
    fn close(&self) {
        let library = self.worker.library();
        let mut params = default_params();
        params.op_attr_mask = UCP_OP_ATTR_FIELD_FLAGS;
        params.flags = UCP_EP_CLOSE_FLAG_FORCE;
        // SAFETY: the endpoint is valid and is closed once.
        let status_ptr = unsafe { (library.api.ucp_ep_close_nbx)(self.raw, &raw const params) };
        // Closing fails harmlessly if UCX has already torn down the endpoint.
        let Ok(Some(request)) = library.decode_status_ptr("close", status_ptr) else {
            return;
        };
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        // SAFETY: the request was just created and is freed once, below.
        while unsafe { library.is_complete("close", request) } == Ok(false)
            && Instant::now() < deadline
        {
            self.worker.progress();
        }
        // SAFETY: as above. UCX defers freeing an incomplete request.
        unsafe { (library.api.ucp_request_free)(request) };
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.close();
        for key in self.keys.borrow_mut().drain(..) {
            // SAFETY: this endpoint unpacked the key, which is destroyed once. Closing ended all
            // operations that used it.
            unsafe { (self.worker.library().api.ucp_rkey_destroy)(key) };
        }
    }
}

/// An unpacked key for reading a peer's memory through one endpoint.
#[derive(Debug)]
pub struct RemoteKey {
    endpoint: Rc<Inner>,
    raw: ucp_rkey_h,
}

impl RemoteKey {
    /// Starts reading `len` bytes from the remote address `src` into `dst`.
    ///
    /// # Safety
    /// `dst` must be writable for `len` bytes until the request completes or the worker is
    /// destroyed. `registration`, if given, must cover those bytes.
    pub unsafe fn get(
        &self,
        dst: *mut u8,
        len: usize,
        src: u64,
        registration: Option<&MemoryRegistration>,
    ) -> Result<Request, UcxError> {
        let library = self.endpoint.worker.library();
        let mut params = default_params();
        if let Some(memory) = registration {
            params.op_attr_mask = UCP_OP_ATTR_FIELD_MEMH | UCP_OP_ATTR_FIELD_MEMORY_TYPE;
            params.memory_type = memory.memory_type as ucs_memory_type_t;
            params.memh = memory.raw;
        }

        // SAFETY: the key belongs to this live endpoint, and the caller guarantees the buffer.
        let status_ptr = unsafe {
            (library.api.ucp_get_nbx)(
                self.endpoint.raw,
                dst.cast(),
                len,
                src,
                self.raw,
                &raw const params,
            )
        };
        Ok(Request {
            endpoint: Rc::clone(&self.endpoint),
            pending: Cell::new(library.decode_status_ptr("get", status_ptr)?),
        })
    }
}

/// A non-blocking read. Dropping does not cancel it: UCX uses the buffer until completion or
/// until the worker is destroyed.
#[derive(Debug)]
#[must_use = "the operation may still be in flight"]
pub struct Request {
    endpoint: Rc<Inner>,
    pending: Cell<Option<ucs_status_ptr_t>>,
}

impl Request {
    /// Returns whether the operation has completed. An error is returned only once.
    pub fn is_complete(&self) -> Result<bool, UcxError> {
        let Some(request) = self.pending.get() else {
            return Ok(true);
        };
        let library = self.endpoint.worker.library();
        // SAFETY: a pending request has not been freed.
        match unsafe { library.is_complete("get", request) } {
            Ok(false) => Ok(false),
            result => {
                self.free();
                result
            }
        }
    }

    fn free(&self) {
        if let Some(request) = self.pending.take() {
            // SAFETY: the request came from UCX and is freed once. UCX defers freeing an incomplete
            // request.
            unsafe { (self.endpoint.worker.library().api.ucp_request_free)(request) };
        }
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        self.free();
    }
}
