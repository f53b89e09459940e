//! What a database needs to know about its disk, whose faults a simulation can draw.

use std::io;
use std::path::Path;

use crate::simulator;

/// Identifies this boot of the machine, if the kernel reports it. While it stays the same, a file keeps
/// the writes that were never synchronized.
pub fn boot_id() -> Option<String> {
    match simulator::current() {
        Some(simulator) => Some(simulator.boot_id()),
        None => std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok(),
    }
}

/// Returns whether durability takes an `fsync`. A simulated disk relies on [`note_sync`] instead.
pub fn needs_fsync() -> bool {
    simulator::current().is_none()
}

/// To be called before each write to a database.
///
/// # Errors
/// Fails if a simulated disk is full.
pub fn check_write(file: &Path) -> io::Result<()> {
    simulator::current().map_or(Ok(()), |simulator| simulator.check_write(file))
}

/// To be called once a database and its log are durable.
pub fn note_sync(file: &Path) {
    if let Some(simulator) = simulator::current() {
        simulator.on_sync(file);
    }
}
