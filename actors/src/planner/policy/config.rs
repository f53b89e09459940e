//! Autoscaler configuration: latency targets, replica limits and stabilization windows.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use starling_protocol::disagg::WorkerRole;

use super::capacity::ReplicaCounts;
use super::load_predictor::PredictorKind;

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
    /// Target worker utilization, 0 to 1. The remainder is headroom for bursts.
    pub target_utilization: f64,
    /// Intervals for which demand must stay high before a scale-up.
    pub scale_up_intervals: usize,
    /// Intervals for which demand must stay low before a scale-down.
    pub scale_down_intervals: usize,
    /// Intervals without action after a replica change.
    pub cooldown_intervals: u32,
    /// Intervals after which a pending action is abandoned.
    pub action_timeout_intervals: u32,
    /// Maximum replicas added per decision.
    pub max_scale_up_step: u32,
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
            target_utilization: 0.8,
            scale_up_intervals: 2,
            scale_down_intervals: 12,
            cooldown_intervals: 3,
            action_timeout_intervals: 30,
            max_scale_up_step: 8,
        }
    }
}

impl AutoscalerConfig {
    /// Returns the cooldown period after a replica change.
    pub fn cooldown(&self) -> Duration {
        self.interval * self.cooldown_intervals
    }

    /// Returns the time after which a pending action is abandoned.
    pub fn action_timeout(&self) -> Duration {
        self.interval * self.action_timeout_intervals
    }
}
