//! Scaling decisions and the metrics behind them.
//!
//! These types cross nodes as MessagePack and appear in `starling plan --json`, so serialized
//! fields are append-only.

use std::fmt;
use std::time::Duration;

use itertools::Itertools;
use serde::{Deserialize, Serialize};
use starling_ids::WorkerId;
use starling_protocol::disagg::WorkerRole;

use super::capacity::{PhaseReplicas, ReplicaCounts};
use super::observation::Observation;
use super::replica_estimate::{ReplicaEstimate, RequestProfile};

/// A change to a model's replicas. Converts into its metric label value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum ScalingAction {
    /// Make no change.
    Hold,
    /// Switch a running worker's role.
    Switch {
        /// Worker to switch.
        worker: WorkerId,
        /// Current role.
        from: WorkerRole,
        /// New role.
        to: WorkerRole,
    },
    /// Set the replica counts through the scaler.
    Scale {
        /// Desired replicas, excluding drained workers.
        desired: ReplicaCounts,
        /// Drained workers to terminate.
        remove: Vec<WorkerId>,
    },
    /// Stop admitting requests to a worker and migrate its running ones before removal.
    Drain {
        /// Worker to drain.
        worker: WorkerId,
        /// The worker's role.
        role: WorkerRole,
    },
}

impl fmt::Display for ScalingAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Hold => f.write_str("hold"),
            Self::Switch { worker, from, to } => write!(f, "switch {worker} from {from} to {to}"),
            Self::Scale { desired, .. } => write!(f, "scale to {desired}"),
            Self::Drain { worker, role } => write!(f, "drain {worker} ({role})"),
        }
    }
}

impl fmt::Display for ReplicaCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.total() == 0 {
            return f.write_str("none");
        }
        let counts = [
            (self.both, "aggregated"),
            (self.prefill, "prefill"),
            (self.decode, "decode"),
        ];
        let present = counts.iter().filter(|(count, _)| *count > 0);
        let mut parts = present.map(|(count, role)| format!("{count} {role}"));
        f.write_str(&parts.join(", "))
    }
}

/// A scaling action and its reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScalingDecision {
    /// Action to apply or recommend.
    pub action: ScalingAction,
    /// Explanation shown to operators.
    pub reason: String,
}

impl ScalingDecision {
    pub(super) fn hold(reason: impl Into<String>) -> Self {
        Self {
            action: ScalingAction::Hold,
            reason: reason.into(),
        }
    }

    pub(super) fn scale_to(desired: ReplicaCounts, reason: String) -> Self {
        let action = ScalingAction::Scale {
            desired,
            remove: Vec::new(),
        };
        Self { action, reason }
    }
}

/// One interval's metrics, as shown to operators. Percentiles are `None` without samples.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct LoadMetrics {
    /// Observed requests per second.
    pub rate: f64,
    /// Predicted requests per second.
    pub forecast: f64,
    /// Requests in router queues.
    pub waiting: u32,
    /// Average prompt length.
    pub prompt_tokens: f64,
    /// Average output length.
    pub output_tokens: f64,
    /// Prefix cache hit rate, 0 to 1.
    pub cached: f64,
    /// Median time to first token.
    pub ttft_p50_ms: Option<f64>,
    /// 99th percentile time to first token.
    pub ttft_p99_ms: Option<f64>,
    /// Median inter-token latency.
    pub itl_p50_ms: Option<f64>,
    /// 99th percentile inter-token latency.
    pub itl_p99_ms: Option<f64>,
    /// 99th percentile router queue time of queued requests.
    pub wait_p99_ms: Option<f64>,
    /// Fraction of prefill capacity in use, 0 to about 1.
    pub prefill_utilization: f64,
    /// Batch size relative to the largest that meets the ITL target, 0 to about 1.
    pub decode_utilization: f64,
    /// Fraction of KV blocks held by active sequences.
    pub kv_utilization: f64,
}

impl LoadMetrics {
    pub(super) fn from_observation(
        observation: &Observation,
        profile: &RequestProfile,
        forecast: f64,
        estimate: &ReplicaEstimate,
    ) -> Self {
        let traffic = &observation.traffic;
        Self {
            rate: request_rate(observation),
            forecast,
            waiting: traffic.queue_depth,
            prompt_tokens: profile.prompt_tokens.mean,
            output_tokens: profile.output_tokens.mean,
            cached: profile.hit_rate.mean,
            ttft_p50_ms: traffic.ttft.quantile(0.5),
            ttft_p99_ms: traffic.ttft.quantile(0.99),
            itl_p50_ms: traffic.itl.quantile(0.5),
            itl_p99_ms: traffic.itl.quantile(0.99),
            wait_p99_ms: traffic.queue_time.quantile(0.99),
            prefill_utilization: estimate.prefill_utilization,
            decode_utilization: estimate.decode_utilization,
            kv_utilization: estimate.kv_utilization,
        }
    }
}

/// Returns arrivals per second.
pub(super) fn request_rate(observation: &Observation) -> f64 {
    observation.traffic.arrivals as f64 / observation.window.as_secs_f64()
}

/// The result of one autoscaler evaluation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Evaluation {
    /// Selected action and its reason.
    pub decision: ScalingDecision,
    /// Current healthy replicas.
    pub current: ReplicaCounts,
    /// Desired replicas.
    pub desired: ReplicaCounts,
    /// Replicas required by the load.
    pub demand: PhaseReplicas,
    /// Demand divided by capacity; above 1 means overload.
    pub load_ratio: f64,
    /// Metrics behind the decision.
    pub metrics: LoadMetrics,
    /// Time left in the cooldown, or zero.
    pub cooldown_remaining: Duration,
}
