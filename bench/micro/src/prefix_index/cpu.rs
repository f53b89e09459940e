//! Process CPU time on Linux, which is less sensitive to machine load than wall-clock time.

use std::time::Duration;

/// Returns the total CPU time of all live threads, or zero if unavailable.
pub fn process_time() -> Duration {
    let Ok(threads) = std::fs::read_dir("/proc/self/task") else {
        return Duration::ZERO;
    };
    let thread_time_ns = |thread: std::fs::DirEntry| {
        let text = std::fs::read_to_string(thread.path().join("schedstat")).ok()?;
        text.split(' ').next()?.parse::<u64>().ok()
    };
    Duration::from_nanos(threads.flatten().filter_map(thread_time_ns).sum())
}
