//! Benchmarks of the prefix index, and of a router with an emulated fleet.

#[allow(
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "benchmarks print their results, and their tasks end with the process"
)]
pub mod fleet;
pub mod prefix_index;

/// Returns the CPU time of all threads of a process in seconds, or 0 if unavailable.
fn process_cpu_seconds(pid: &str) -> f64 {
    /// `USER_HZ`, fixed by the Linux ABI.
    const TICKS_PER_SECOND: f64 = 100.0;
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // Skip the command name, which may contain spaces and parentheses.
    let fields: Vec<&str> = stat
        .rsplit(')')
        .next()
        .unwrap_or("")
        .split_whitespace()
        .collect();
    let ticks = |index: usize| {
        fields
            .get(index)
            .and_then(|field| field.parse::<f64>().ok())
            .unwrap_or(0.0)
    };
    (ticks(11) + ticks(12)) / TICKS_PER_SECOND
}

/// Linear congruential generator for reproducible prompts.
#[derive(Debug, Clone)]
pub struct SeededRng(u64);

impl SeededRng {
    /// Creates a generator from `seed`.
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns a number in `0..bound`.
    pub fn next_below(&mut self, bound: u32) -> u32 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        ((self.0 >> 33) % u64::from(bound.max(1))) as u32
    }
}

/// Parses the value of the flag `name`, or returns `default` if it is absent.
///
/// # Errors
/// Fails if the value is missing or invalid.
pub fn parse_flag<T: std::str::FromStr>(
    arguments: &[String],
    name: &str,
    default: T,
) -> Result<T, String> {
    let Some(index) = arguments.iter().position(|argument| argument == name) else {
        return Ok(default);
    };
    let value = arguments
        .get(index + 1)
        .ok_or_else(|| format!("{name} needs a value"))?;
    value
        .parse()
        .map_err(|_| format!("invalid value {value:?} for {name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_flag_handles_present_absent_and_invalid_values() {
        let line: Vec<String> = ["--threads", "2", "--runs", "x"]
            .map(str::to_owned)
            .to_vec();
        assert_eq!(parse_flag(&line, "--threads", 0usize), Ok(2));
        assert_eq!(parse_flag(&line, "--seed", 7u64), Ok(7));
        assert!(
            parse_flag(&line, "--runs", 1usize)
                .unwrap_err()
                .contains("--runs")
        );
    }
}
