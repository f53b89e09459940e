//! Units of virtual time.

/// Virtual time in microseconds since the run began.
pub type Micros = u64;

/// A millisecond of virtual time.
pub const MS: Micros = 1_000;
/// A second of virtual time.
pub const SECOND: Micros = 1_000 * MS;

/// Converts virtual time to seconds.
pub fn seconds(time: Micros) -> f64 {
    time as f64 / SECOND as f64
}
