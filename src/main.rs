//! Entry point of the `starling` binary, and its memory allocator.
#![forbid(unsafe_code)]

use std::ffi::c_long;
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use mimalloc::sys::{mi_option_arena_purge_min_size, mi_option_page_max_reclaim};

/// The gateway makes hundreds of small allocations per request. mimalloc serves them in a third of
/// the system allocator's time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The smallest range that is returned to the OS: one of mimalloc's slices. The default is a huge
/// page, and after a burst most of those still hold some live allocation.
const MIN_PURGE_KIB: c_long = 64;
/// How many pages of one size class a thread may take back by freeing into them. Only that thread
/// can then release them, which it never does while it sleeps. The default has no limit.
const MAX_RECLAIMED_PAGES: c_long = 16;
const PURGE_INTERVAL: Duration = Duration::from_secs(2);

fn main() -> ExitCode {
    mimalloc::option_set(mi_option_arena_purge_min_size, MIN_PURGE_KIB);
    mimalloc::option_set(mi_option_page_max_reclaim, MAX_RECLAIMED_PAGES);

    let purger = thread::Builder::new().name("purge".to_owned());
    if let Err(error) = purger.spawn(purge_periodically) {
        eprintln!("starling: failed to start a thread: {error}");
        return ExitCode::FAILURE;
    }

    starling::cli::run()
}

/// Returns free memory to the OS. mimalloc itself does so only every 10,000 slow-path allocations
/// of a thread, which an idle node takes very long to make.
fn purge_periodically() {
    loop {
        thread::park_timeout(PURGE_INTERVAL);
        // Without `force`, mimalloc's purge delay still lets a busy node reuse its memory.
        mimalloc::collect(false);
    }
}
