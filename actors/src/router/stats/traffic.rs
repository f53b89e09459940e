//! Cumulative per-model traffic counters of a router shard.
//!
//! These types are sent between nodes as MessagePack.

use serde::{Deserialize, Serialize};
use starling_ids::ModelId;
use starling_protocol::decision::RequestOutcome;

use super::latency_histogram::LatencyHistogram;

/// One shard's counters for all models.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct TrafficSnapshot {
    /// Changes when the shard restarts and its counters reset.
    pub epoch: u64,
    /// Counters per model. Models without requests may be absent.
    pub models: Vec<(ModelId, TrafficCounters)>,
}

impl TrafficSnapshot {
    /// Returns a model's counters, or zeros if the model is absent.
    pub fn for_model(&self, model: &ModelId) -> TrafficCounters {
        let found = self.models.iter().find(|(name, _)| name == model);
        TrafficCounters {
            epoch: self.epoch,
            ..found
                .map(|(_, counters)| counters.clone())
                .unwrap_or_default()
        }
    }
}

/// Counters of one model at one router. The lines of batches show only in the gauges.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct TrafficCounters {
    /// Changes when the router shard restarts and its counters reset.
    pub epoch: u64,
    /// Requests received, excluding retries and failovers.
    pub arrivals: u64,
    /// Prompt tokens of received requests.
    pub prompt_tokens: u64,
    /// Full prompt blocks of dispatched requests.
    pub blocks: u64,
    /// Dispatched blocks that were cached on the selected worker.
    pub hit_blocks: u64,
    /// Requests that completed successfully.
    pub completed: u64,
    /// Output tokens of completed requests.
    pub output_tokens: u64,
    /// Time to first token.
    pub ttft: LatencyHistogram,
    /// Mean inter-token latency per request.
    pub itl: LatencyHistogram,
    /// Queue time of the requests that were queued.
    pub queue_time: LatencyHistogram,
    /// Currently queued requests (a gauge).
    pub queue_depth: u32,
    /// The running sequences of batches that are on schedule (a gauge).
    pub batch_seqs: u32,
}

impl TrafficCounters {
    /// Counts a new request.
    pub fn record_arrival(&mut self, prompt_tokens: u32) {
        self.arrivals += 1;
        self.prompt_tokens += u64::from(prompt_tokens);
    }

    /// Counts the prompt blocks and cache hits of a dispatched request.
    pub fn record_dispatch(&mut self, blocks: usize, hit_blocks: u32) {
        let blocks = blocks as u64;
        self.blocks += blocks;
        self.hit_blocks += u64::from(hit_blocks).min(blocks);
    }

    /// Counts a successful request and its latencies.
    pub fn record_completion(&mut self, outcome: &RequestOutcome) {
        self.completed += 1;
        self.output_tokens += u64::from(outcome.output_tokens);
        self.ttft.record(outcome.ttft_ms);
        if outcome.output_tokens > 1 {
            self.itl.record(
                (outcome.total_ms - outcome.ttft_ms).max(0.0)
                    / f64::from(outcome.output_tokens - 1),
            );
        }
    }

    /// Returns the increase since `before`, or the full counts if the shard restarted in between.
    #[must_use]
    pub fn since(&self, before: &Self) -> Self {
        if self.epoch != before.epoch {
            return self.clone();
        }
        Self {
            epoch: self.epoch,
            arrivals: self.arrivals.saturating_sub(before.arrivals),
            prompt_tokens: self.prompt_tokens.saturating_sub(before.prompt_tokens),
            blocks: self.blocks.saturating_sub(before.blocks),
            hit_blocks: self.hit_blocks.saturating_sub(before.hit_blocks),
            completed: self.completed.saturating_sub(before.completed),
            output_tokens: self.output_tokens.saturating_sub(before.output_tokens),
            ttft: self.ttft.since(&before.ttft),
            itl: self.itl.since(&before.itl),
            queue_time: self.queue_time.since(&before.queue_time),
            queue_depth: self.queue_depth,
            batch_seqs: self.batch_seqs,
        }
    }

    /// Adds another shard's counters.
    pub fn merge(&mut self, other: &Self) {
        self.arrivals += other.arrivals;
        self.prompt_tokens += other.prompt_tokens;
        self.blocks += other.blocks;
        self.hit_blocks += other.hit_blocks;
        self.completed += other.completed;
        self.output_tokens += other.output_tokens;
        self.ttft.merge(&other.ttft);
        self.itl.merge(&other.itl);
        self.queue_time.merge(&other.queue_time);
        self.queue_depth = self.queue_depth.saturating_add(other.queue_depth);
        self.batch_seqs = self.batch_seqs.saturating_add(other.batch_seqs);
    }
}
