//! Delays process exit until other threads have closed their UCP contexts.
//!
//! `exit` runs UCX's library destructors, which free global state. A detached thread that is still
//! closing its context would then corrupt the heap.

use std::ffi::c_int;
use std::sync::{Condvar, Mutex, MutexGuard, Once, PoisonError};
use std::time::Duration;

const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

static NUM_GUARDS: Mutex<usize> = Mutex::new(0);
static GUARD_DROPPED: Condvar = Condvar::new();

unsafe extern "C" {
    safe fn atexit(handler: extern "C" fn()) -> c_int;
}

/// While a guard exists, `exit` waits for up to [`EXIT_TIMEOUT`].
#[derive(Debug)]
pub(crate) struct ExitGuard(());

impl ExitGuard {
    pub(crate) fn new() -> Self {
        static REGISTER: Once = Once::new();
        // Exit handlers run before library destructors.
        REGISTER.call_once(|| {
            atexit(wait_for_guards);
        });
        *num_guards() += 1;
        Self(())
    }
}

impl Drop for ExitGuard {
    fn drop(&mut self) {
        *num_guards() -= 1;
        GUARD_DROPPED.notify_all();
    }
}

fn num_guards() -> MutexGuard<'static, usize> {
    NUM_GUARDS.lock().unwrap_or_else(PoisonError::into_inner)
}

extern "C" fn wait_for_guards() {
    drop(GUARD_DROPPED.wait_timeout_while(num_guards(), EXIT_TIMEOUT, |count| *count > 0));
}
