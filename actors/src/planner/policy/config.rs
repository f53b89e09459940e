//! Autoscaler configuration: latency targets and replica limits.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use starling_protocol::disagg::WorkerRole;

use super::capacity::ReplicaCounts;
use super::load_predictor::PredictorKind;

/// Intervals without action after a replica change.
const COOLDOWN_INTERVALS: u32 = 3;
/// Intervals after which a pending action is abandoned.
pub(super) const ACTION_TIMEOUT_INTERVALS: u32 = 30;

/// Whether the planner runs and applies its decisions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum PlannerMode {
    /// The planner is disabled.
    Off,
    /// Decisions are reported but not applied.
    #[default]
    Advise,
    /// Decisions are applied.
    Act,
}

/// Autoscaling parameters, applied to each model separately.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct AutoscalerConfig {
    /// Whether decisions are applied.
    pub mode: PlannerMode,
    /// Whether a scaler is available to start and stop workers.
    pub can_scale: bool,
    /// Target time to first token, in milliseconds.
    pub ttft_ms: f64,
    /// Target inter-token latency, in milliseconds.
    pub itl_ms: f64,
    /// Minimum replicas able to run each phase. At 0, an idle model is scaled to zero.
    pub min_replicas: u32,
    /// Time without requests before a scale to zero.
    pub idle_timeout: Duration,
    /// Replicas to start for a model that has none.
    pub initial_replicas: ReplicaCounts,
    /// Maximum replicas across all roles.
    pub max_replicas: u32,
    /// Time between evaluations.
    pub interval: Duration,
    /// Request rate forecasting method.
    pub predictor: PredictorKind,
}

impl Default for AutoscalerConfig {
    fn default() -> Self {
        Self {
            mode: PlannerMode::default(),
            can_scale: false,
            ttft_ms: 500.0,
            itl_ms: 50.0,
            min_replicas: 1,
            idle_timeout: Duration::from_secs(300),
            initial_replicas: ReplicaCounts::default().with_added(WorkerRole::Both),
            max_replicas: 8,
            interval: Duration::from_secs(10),
            predictor: PredictorKind::default(),
        }
    }
}

impl AutoscalerConfig {
    /// Returns the cooldown period after a replica change.
    pub fn cooldown(&self) -> Duration {
        self.interval * COOLDOWN_INTERVALS
    }

    /// Returns the time after which a pending action is abandoned.
    pub fn action_timeout(&self) -> Duration {
        self.interval * ACTION_TIMEOUT_INTERVALS
    }
}
