//! Replays an operation log against an index and measures it.
//!
//! As in a router, one thread performs lookups and enqueues events, which the index applies on its
//! own threads.

use std::hint::black_box;
use std::time::{Duration, Instant};

use super::cpu;
use super::heap::live_bytes;
use super::operation_log::{Op, OperationLog};
use super::oracle::Oracle;

/// Adapter for an index implementation.
pub trait IndexUnderTest {
    /// The index's native event type.
    type Event;
    /// The index's native query type.
    type Query;

    /// Converts a store or removal into an event.
    fn event(&self, log: &OperationLog, op: &Op) -> Self::Event;
    /// Converts block IDs into a query.
    fn query(&self, chain: &[u32]) -> Self::Query;
    /// Performs a lookup and returns the number of matching workers.
    fn find(&mut self, query: &Self::Query) -> usize;
    /// Returns `(worker, matched prefix blocks)` for each worker with a match, sorted by worker.
    fn scores(&mut self, query: &Self::Query) -> Vec<(u32, u32)>;
    /// Returns the score that the index should give to a prefix of `blocks`.
    fn round_score(blocks: u32) -> u32 {
        blocks
    }
    /// Queues an event for the writer threads.
    fn enqueue(&mut self, event: Self::Event);
    /// Blocks until all queued events have been applied.
    fn drain(&mut self);
}

/// An operation converted before timing starts, with its block count.
enum PreparedOp<S: IndexUnderTest> {
    Lookup(S::Query, usize),
    Event(S::Event, usize),
}

fn prepare_ops<S: IndexUnderTest>(index: &S, log: &OperationLog) -> Vec<PreparedOp<S>> {
    let prepare = |op: &Op| match op {
        Op::Find { chain } => {
            PreparedOp::Lookup(index.query(&log.blocks[chain.clone()]), chain.len())
        }
        _ => PreparedOp::Event(index.event(log, op), op.len()),
    };
    log.ops.iter().map(prepare).collect()
}

/// Timings of an unpaced replay.
#[derive(Debug, Clone, Copy)]
pub struct ClosedLoopResult {
    /// Total number of blocks looked up, stored or removed.
    pub blocks: usize,
    /// Wall-clock time until the last event was applied.
    pub elapsed: Duration,
    /// CPU time of all threads.
    pub cpu: Duration,
    /// Wall-clock time until the last operation was submitted.
    pub enqueue_time: Duration,
}

/// Replays the log as fast as possible, optionally skipping lookups.
pub fn run_closed_loop<S: IndexUnderTest>(
    index: &mut S,
    log: &OperationLog,
    with_lookups: bool,
) -> ClosedLoopResult {
    let operations = prepare_ops(index, log);
    let mut blocks = 0;

    let cpu = cpu::process_time();
    let start = Instant::now();
    for operation in operations {
        match operation {
            PreparedOp::Lookup(query, len) if with_lookups => {
                blocks += len;
                black_box(index.find(&query));
            }
            PreparedOp::Lookup(..) => {}
            PreparedOp::Event(event, len) => {
                blocks += len;
                index.enqueue(event);
            }
        }
    }

    let enqueue_time = start.elapsed();
    index.drain();
    let elapsed = start.elapsed();

    ClosedLoopResult {
        blocks,
        elapsed,
        cpu: cpu::process_time().saturating_sub(cpu),
        enqueue_time,
    }
}

/// Timings of a fixed-rate replay.
#[derive(Debug, Clone)]
pub struct PacedResult {
    /// Sorted lookup latencies in nanoseconds.
    pub lookups: Vec<u64>,
    /// How far behind schedule the last operation started.
    pub lag: Duration,
    /// Time to apply the remaining events after the last operation.
    pub drain: Duration,
}

/// Replays the log at `rate` block operations per second, timing each lookup.
pub fn run_paced<S: IndexUnderTest>(index: &mut S, log: &OperationLog, rate: f64) -> PacedResult {
    let operations = prepare_ops(index, log);
    let mut lookups = Vec::with_capacity(operations.len());
    let mut done = 0usize;
    let mut lag = Duration::ZERO;

    let start = Instant::now();
    for operation in operations {
        let due = Duration::from_secs_f64(done as f64 / rate);
        let mut now = start.elapsed();
        while now < due {
            std::hint::spin_loop();
            now = start.elapsed();
        }
        lag = now - due;

        match operation {
            PreparedOp::Lookup(query, len) => {
                done += len;
                let lookup_start = Instant::now();
                black_box(index.find(&query));
                lookups.push(u64::try_from(lookup_start.elapsed().as_nanos()).unwrap_or(u64::MAX));
            }
            PreparedOp::Event(event, len) => {
                done += len;
                index.enqueue(event);
            }
        }
    }

    let drain_start = Instant::now();
    index.drain();
    lookups.sort_unstable();
    PacedResult {
        lookups,
        lag,
        drain: drain_start.elapsed(),
    }
}

/// Runs all lookups against an idle index. Returns sorted latencies in nanoseconds, and the total
/// time of a second pass that has no per-lookup timer overhead.
pub fn run_idle_lookups<S: IndexUnderTest>(
    index: &mut S,
    log: &OperationLog,
) -> (Vec<u64>, Duration) {
    index.drain();
    let chains = log.ops.iter().filter_map(|op| match op {
        Op::Find { chain } => Some(&log.blocks[chain.clone()]),
        _ => None,
    });
    let queries: Vec<S::Query> = chains.map(|chain| index.query(chain)).collect();
    let mut lookups = Vec::with_capacity(queries.len());
    for query in &queries {
        let lookup_start = Instant::now();
        black_box(index.find(query));
        lookups.push(u64::try_from(lookup_start.elapsed().as_nanos()).unwrap_or(u64::MAX));
    }
    let start = Instant::now();
    for query in &queries {
        black_box(index.find(query));
    }
    let total = start.elapsed();
    lookups.sort_unstable();
    (lookups, total)
}

/// Runs each lookup after all preceding events have been applied. Returns sorted latencies in
/// nanoseconds.
pub fn run_in_order<S: IndexUnderTest>(index: &mut S, log: &OperationLog) -> Vec<u64> {
    let mut lookups = Vec::new();
    for operation in prepare_ops(index, log) {
        match operation {
            PreparedOp::Lookup(query, _) => {
                index.drain();
                let lookup_start = Instant::now();
                black_box(index.find(&query));
                lookups.push(u64::try_from(lookup_start.elapsed().as_nanos()).unwrap_or(u64::MAX));
            }
            PreparedOp::Event(event, _) => index.enqueue(event),
        }
    }
    lookups.sort_unstable();
    lookups
}

/// Heap usage of an index.
#[derive(Debug, Clone, Copy)]
pub struct MemoryUsage {
    /// Bytes per `(worker, block)` pair and the number of pairs, before the first removal.
    pub before: (f64, usize),
    /// Bytes per pair and the number of pairs, after the last operation.
    pub after: (f64, usize),
}

/// Measures heap growth during a replay.
pub fn measure_memory<S: IndexUnderTest>(
    make_index: impl FnOnce() -> S,
    log: &OperationLog,
) -> MemoryUsage {
    let mut oracle = Oracle::new(log.workers);
    let first_removal = log
        .ops
        .iter()
        .position(|op| matches!(op, Op::Remove { .. }))
        .unwrap_or(log.ops.len());
    log.ops[..first_removal]
        .iter()
        .for_each(|op| oracle.apply(log, op));
    let pairs_before = oracle.memberships();
    log.ops[first_removal..]
        .iter()
        .for_each(|op| oracle.apply(log, op));
    let pairs_after = oracle.memberships();
    drop(oracle);

    let mut index = make_index();
    let base = live_bytes();
    let mut bytes_before = 0;
    for (position, op) in log.ops.iter().enumerate() {
        if position == first_removal {
            index.drain();
            bytes_before = live_bytes() - base;
        }
        if !matches!(op, Op::Find { .. }) {
            let event = index.event(log, op);
            index.enqueue(event);
            if position % 64 == 0 {
                index.drain();
            }
        }
    }

    index.drain();
    let bytes_after = live_bytes() - base;
    if first_removal == log.ops.len() {
        bytes_before = bytes_after;
    }

    let per_pair = |bytes: isize, pairs: usize| (bytes as f64 / pairs.max(1) as f64, pairs);
    MemoryUsage {
        before: per_pair(bytes_before, pairs_before),
        after: per_pair(bytes_after, pairs_after),
    }
}

/// Compares about `samples` lookups with a naive reference index. Returns
/// `(lookups checked, mismatches)`.
pub fn check<S: IndexUnderTest>(
    index: &mut S,
    log: &OperationLog,
    samples: usize,
) -> (usize, usize) {
    let mut oracle = Oracle::new(log.workers);
    let total_lookups = log
        .ops
        .iter()
        .filter(|op| matches!(op, Op::Find { .. }))
        .count();
    let stride = (total_lookups / samples.max(1)).max(1);

    let mut lookups = 0;
    let mut checked = 0;
    let mut mismatches = 0;
    for op in &log.ops {
        if let Op::Find { chain } = op {
            lookups += 1;
            if lookups % stride == 0 {
                index.drain();
                let chain = &log.blocks[chain.clone()];
                let query = index.query(chain);
                checked += 1;
                let expected = oracle.scores(chain).into_iter();
                let expected = expected.map(|(worker, blocks)| (worker, S::round_score(blocks)));
                mismatches += usize::from(!expected.eq(index.scores(&query)));
            }
            continue;
        }

        oracle.apply(log, op);
        let event = index.event(log, op);
        index.enqueue(event);
    }

    (checked, mismatches)
}

/// Returns a quantile of sorted values, or 0 if there are none.
pub fn quantile(sorted: &[u64], fraction: f64) -> u64 {
    let position = ((sorted.len() as f64 * fraction) as usize).min(sorted.len().saturating_sub(1));
    sorted.get(position).copied().unwrap_or(0)
}
