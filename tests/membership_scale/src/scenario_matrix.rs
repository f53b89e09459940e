//! Matrix of scenarios, cluster sizes and loss rates run by `membership-scale --all`. Each scenario
//! defines its own pass thresholds (targets).

/// A scenario and the parameters to run it with.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct TargetCase {
    /// Scenario name.
    pub scenario: &'static str,
    /// Cluster size.
    pub nodes: usize,
    /// Packet loss rate, 0 to 1.
    pub loss: f64,
    /// Number of runs, with seeds starting at 1.
    pub seeds: u64,
    /// Whether connections to dead nodes time out instead of being refused.
    pub host_failures: bool,
    /// Whether the case takes many minutes and requires `--long`.
    pub long: bool,
}

const fn row(scenario: &'static str, nodes: usize, loss: f64, seeds: u64) -> TargetCase {
    TargetCase {
        scenario,
        nodes,
        loss,
        seeds,
        host_failures: false,
        long: false,
    }
}

const fn with_host_failures(row: TargetCase) -> TargetCase {
    TargetCase {
        host_failures: true,
        ..row
    }
}

const fn long(row: TargetCase) -> TargetCase {
    TargetCase { long: true, ..row }
}

/// Cases run by `--all`.
pub const TARGETS: &[TargetCase] = &[
    row("start", 10, 0.0, 10),
    row("start", 100, 0.0, 10),
    row("start", 1_000, 0.0, 3),
    row("join", 3, 0.0, 10),
    row("join", 10, 0.0, 10),
    row("join", 100, 0.0, 5),
    row("kill", 3, 0.0, 10),
    with_host_failures(row("kill", 3, 0.0, 10)),
    row("kill", 10, 0.0, 10),
    with_host_failures(row("kill", 10, 0.0, 10)),
    row("kill", 10, 0.2, 10),
    row("kill", 100, 0.0, 5),
    with_host_failures(row("kill", 100, 0.0, 5)),
    row("kill", 100, 0.2, 5),
    with_host_failures(row("kill", 100, 0.2, 5)),
    row("kill", 1_000, 0.0, 2),
    with_host_failures(row("kill", 1_000, 0.0, 2)),
    row("kill", 1_000, 0.2, 2),
    with_host_failures(row("kill", 1_000, 0.2, 2)),
    row("half", 16, 0.0, 10),
    with_host_failures(row("half", 16, 0.0, 10)),
    row("restart", 100, 0.0, 5),
    row("leave", 30, 0.0, 10),
    row("split", 6, 0.0, 10),
    row("split", 100, 0.0, 3),
    row("isolate", 6, 0.0, 10),
    row("oneway", 10, 0.0, 10),
    row("freeze", 10, 0.0, 10),
    row("freeze", 100, 0.0, 3),
    row("clash", 6, 0.0, 10),
    row("clock", 10, 0.0, 10),
    row("slow", 10, 0.0, 10),
    row("broadcast", 100, 0.0, 5),
    row("directory", 500, 0.0, 1),
    row("steady", 10, 0.0, 3),
    row("steady", 100, 0.0, 1),
    row("steady", 100, 0.05, 3),
    long(row("steady", 1_000, 0.05, 1)),
    long(row("growth", 10_000, 0.0, 1)),
];
