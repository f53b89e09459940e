//! Defines the C library's clock and entropy functions, which puts `Instant`, `SystemTime`, `rand`,
//! hash order and `select!` under the seed's control, in dependencies too.
//!
//! Only the simulating thread is affected. The `mad-turmoil` crate stops the clock of every other
//! thread, and reads the time from turmoil's hosts, outside of which our processes run.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

/// What all clocks show at the start: 2027-01-15 as a Unix time.
const START: Duration = Duration::from_secs(1_800_000_000);
/// Reading the clock takes time, so that a loop which spins until a deadline ends.
const READ_TIME: Duration = Duration::from_nanos(100);

thread_local! {
    static ELAPSED: Cell<Option<Duration>> = const { Cell::new(None) };
    /// How far the wall clock of the running process is ahead.
    pub(super) static CLOCK_SKEW_SECS: Cell<i64> = const { Cell::new(0) };
    static ENTROPY: RefCell<Option<StdRng>> = const { RefCell::new(None) };
}

/// Must precede the thread's first hash map and random number.
pub(crate) fn enable(seed: u64) {
    ELAPSED.set(Some(Duration::ZERO));
    ENTROPY.set(Some(StdRng::seed_from_u64(seed)));
}

pub(super) fn advance_to(time: Duration) {
    ELAPSED.set(Some(time.max(elapsed())));
}

/// Returns the simulated time without advancing it.
pub(crate) fn elapsed() -> Duration {
    ELAPSED.get().unwrap_or_default()
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(
    clock: libc::clockid_t,
    time: *mut libc::timespec,
) -> libc::c_int {
    let Some(elapsed) = ELAPSED.get() else {
        // SAFETY: the system call has the same contract as this function.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as libc::c_int;
    };
    ELAPSED.set(Some(elapsed + READ_TIME));

    let skew = match clock {
        libc::CLOCK_REALTIME => CLOCK_SKEW_SECS.get(),
        _ => 0,
    };
    let now = START + elapsed;
    let now = libc::timespec {
        tv_sec: now.as_secs().cast_signed() + skew,
        tv_nsec: now.subsec_nanos().into(),
    };
    // SAFETY: the caller passes a writable `timespec`.
    unsafe { time.write(now) };
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, len: usize, flags: libc::c_uint) -> isize {
    if len == 0 || ELAPSED.get().is_none() {
        // SAFETY: the system call has the same contract as this function.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, len, flags) } as isize;
    }

    let mut bytes = vec![0; len];
    ENTROPY.with_borrow_mut(|entropy| entropy.as_mut().unwrap().fill_bytes(&mut bytes));
    // SAFETY: the caller passes `len` writable bytes.
    unsafe { buffer.copy_from_nonoverlapping(bytes.as_ptr(), len) };
    len.cast_signed()
}
