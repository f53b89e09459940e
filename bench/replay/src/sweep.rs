//! Replays one trace across load levels and routing policies.
//!
//! Load is relative to capacity, defined as the saturated throughput under the `dynamo` policy.

use std::time::Duration;

use serde::Serialize;
use starling_actors::router::policy::PolicyName;

use super::cluster::{ReplayCluster, ReplayError};
use super::report::{ReplaySummary, Slo, summarize};
use super::trace::{TraceRequest, ideal_cached_tokens, request_rate, scale_arrivals};
use crate::config::ReplayConfig;

/// How request arrivals are timed.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum ArrivalMode {
    /// Open loop at this positive fraction of capacity.
    Load(f64),
    /// Open loop at this positive multiple of the trace's rate.
    Speedup(f64),
    /// Closed loop with this concurrency.
    ClosedLoop(usize),
    /// The trace is a closed loop of this many clients.
    Clients(usize),
}

/// One run of a sweep.
#[derive(Debug, Clone, Serialize)]
pub struct SweepPoint {
    /// Number of workers.
    pub workers: usize,
    /// Number of gateways.
    pub gateways: usize,
    /// Routing policy name.
    pub policy: String,
    /// Fraction of capacity, for [`ArrivalMode::Load`].
    pub load: Option<f64>,
    /// The number of clients in a closed loop.
    pub concurrency: Option<usize>,
    /// Arrivals per second, or completions per second in a closed loop.
    pub rate: f64,
    /// Results of the run.
    pub summary: ReplaySummary,
}

/// A trace and cluster configuration shared by several runs.
#[derive(Debug)]
pub struct Sweep<'a> {
    /// Requests to replay.
    pub trace: &'a [TraceRequest],
    /// Cluster configuration. Each run overrides the policy and concurrency.
    pub base: ReplayConfig,
    /// Latency objectives for goodput.
    pub slo: Slo,
    ideal_cached: Vec<u32>,
}

impl<'a> Sweep<'a> {
    /// Creates a sweep and precomputes the trace's ideal cache hits.
    pub fn new(trace: &'a [TraceRequest], base: ReplayConfig, slo: Slo) -> Self {
        Self {
            trace,
            base,
            slo,
            ideal_cached: ideal_cached_tokens(trace),
        }
    }

    /// Measures saturated throughput in requests per second over the middle 60% of completions.
    ///
    /// # Errors
    /// Fails if the replay fails or the trace is too short.
    pub fn measure_capacity(
        &self,
        progress: impl FnMut(usize, Duration),
    ) -> Result<f64, ReplayError> {
        let max_inflight = self.base.workers * self.base.max_num_seqs as usize;
        let config = ReplayConfig {
            concurrency: Some(max_inflight),
            ..self.base.with_policy(PolicyName::Dynamo)
        };
        let completion_times = ReplayCluster::new(&config, self.trace)?
            .run(progress)
            .completion_times;
        let from = completion_times.len() / 5;
        let to = completion_times.len() * 4 / 5;
        let elapsed_secs = completion_times
            .get(to)
            .zip(completion_times.get(from))
            .map_or(0.0, |(to, from)| (*to - *from).as_secs_f64());
        if elapsed_secs <= 0.0 {
            return Err(ReplayError::TooFewRequests);
        }
        Ok((to - from) as f64 / elapsed_secs)
    }

    /// Simulates one policy at one load level.
    ///
    /// # Errors
    /// Fails on an invalid configuration or an index error.
    pub fn run(
        &self,
        policy: PolicyName,
        mode: ArrivalMode,
        capacity: f64,
        progress: impl FnMut(usize, Duration),
    ) -> Result<SweepPoint, ReplayError> {
        let factor = match mode {
            ArrivalMode::Load(load) => request_rate(self.trace) / (load * capacity),
            ArrivalMode::Speedup(speedup) => 1.0 / speedup,
            ArrivalMode::ClosedLoop(_) | ArrivalMode::Clients(_) => 1.0,
        };
        let scaled_trace = scale_arrivals(self.trace, factor);

        let mut config = self.base.with_policy(policy);
        config.concurrency = match mode {
            ArrivalMode::ClosedLoop(concurrency) => Some(concurrency),
            _ => None,
        };
        let run = ReplayCluster::new(&config, &scaled_trace)?.run(progress);
        let summary = summarize(&run, &config, &self.ideal_cached, self.slo);
        Ok(SweepPoint {
            workers: config.workers,
            gateways: config.gateways,
            policy: policy.as_str().to_owned(),
            load: match mode {
                ArrivalMode::Load(load) => Some(load),
                _ => None,
            },
            concurrency: match mode {
                ArrivalMode::ClosedLoop(count) | ArrivalMode::Clients(count) => Some(count),
                _ => None,
            },
            rate: match mode {
                ArrivalMode::ClosedLoop(_) | ArrivalMode::Clients(_) => summary.per_second,
                _ => request_rate(&scaled_trace),
            },
            summary,
        })
    }
}
