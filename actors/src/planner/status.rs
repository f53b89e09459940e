//! Planner status: the latest evaluation and recent decisions for each model.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use starling_ids::{ModelId, NodeId};

use super::policy::{AutoscalerConfig, Evaluation, PlannerMode, ScalingAction};
use super::scaler::ScalerError;

/// Maximum decisions retained per model.
pub const MAX_HISTORY: usize = 16;

/// A model's autoscaling status, as reported by its leader (the node that runs its autoscaler).
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ModelScalingStatus {
    /// Model name.
    pub model: String,
    /// Node that runs the model's autoscaler.
    pub leader: String,
    /// Whether decisions are applied.
    pub mode: PlannerMode,
    /// Seconds since the node became leader.
    pub leader_secs: u64,
    /// Seconds since the last evaluation; `None` before the first full interval.
    pub evaluation_age_secs: Option<u64>,
    /// Seconds between evaluations.
    pub interval_secs: u64,
    /// Target time to first token, in milliseconds.
    pub ttft_ms: f64,
    /// Target inter-token latency, in milliseconds.
    pub itl_ms: f64,
    /// Minimum replicas per phase.
    pub min: u32,
    /// Maximum replicas across all roles.
    pub max: u32,
    /// Load predictor name.
    pub predictor: String,
    /// Whether a scaling hook or Kubernetes Deployment is configured for the model.
    pub hook: bool,
    /// Latest evaluation.
    pub evaluation: Option<Evaluation>,
    /// Recent decisions that called for a change, newest first.
    pub history: Vec<ScalingEvent>,
}

/// A past scaling decision and its outcome.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScalingEvent {
    /// Seconds since the decision.
    pub ago_secs: u64,
    /// Human-readable action.
    pub action: String,
    /// Human-readable explanation.
    pub reason: String,
    /// Result of the decision: `advised`, `started`, `done` or `failed: <error>`.
    pub outcome: String,
}

#[derive(Debug, Clone)]
struct HistoryEntry {
    at: Duration,
    action: ScalingAction,
    reason: String,
    outcome: String,
}

#[derive(Debug, Clone)]
struct ModelEntry {
    config: AutoscalerConfig,
    leader_since: Duration,
    last_evaluation: Option<(Duration, Evaluation)>,
    /// Newest first.
    history: VecDeque<HistoryEntry>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct PlannerStatus {
    entries: BTreeMap<ModelId, ModelEntry>,
    last_request_id: u64,
}

impl PlannerStatus {
    pub(super) fn add_model(&mut self, model: &ModelId, config: AutoscalerConfig, now: Duration) {
        let entry = ModelEntry {
            config,
            leader_since: now,
            last_evaluation: None,
            history: VecDeque::new(),
        };
        self.entries.insert(model.clone(), entry);
    }

    pub(super) fn remove_model(&mut self, model: &ModelId) {
        self.entries.remove(model);
    }

    /// Returns a scale request ID that is unique until the actor restarts.
    pub(super) fn next_request_id(&mut self) -> u64 {
        self.last_request_id += 1;
        self.last_request_id
    }

    /// Stores an evaluation and returns whether it entered the history. Decisions to change nothing
    /// and repeats of an unapplied recommendation do not.
    pub(super) fn record_evaluation(
        &mut self,
        model: &ModelId,
        evaluation: &Evaluation,
        applied: bool,
        now: Duration,
    ) -> bool {
        let Some(entry) = self.entries.get_mut(model) else {
            return false;
        };

        let previous = entry.last_evaluation.replace((now, evaluation.clone()));
        let action = &evaluation.decision.action;
        let is_repeat = previous.is_some_and(|(_, previous)| previous.decision.action == *action);
        if *action == ScalingAction::Hold || (is_repeat && !applied) {
            return false;
        }

        entry.history.push_front(HistoryEntry {
            at: now,
            action: action.clone(),
            reason: evaluation.decision.reason.clone(),
            outcome: if applied { "started" } else { "advised" }.to_owned(),
        });
        entry.history.truncate(MAX_HISTORY);
        true
    }

    /// Records the outcome of the most recently started action.
    pub(super) fn record_result(&mut self, model: &ModelId, result: Result<(), ScalerError>) {
        if let Some(entry) = self.entries.get_mut(model)
            && let Some(event) = entry.history.front_mut()
            && event.outcome == "started"
        {
            event.outcome = match result {
                Ok(()) => "done".to_owned(),
                Err(error) => format!("failed: {error}"),
            };
        }
    }

    pub(super) fn model_statuses(&self, leader: &NodeId, now: Duration) -> Vec<ModelScalingStatus> {
        let ago = |at: Duration| now.saturating_sub(at).as_secs();
        let to_event = |event: &HistoryEntry| ScalingEvent {
            ago_secs: ago(event.at),
            action: event.action.to_string(),
            reason: event.reason.clone(),
            outcome: event.outcome.clone(),
        };

        let row = |(model, entry): (&ModelId, &ModelEntry)| ModelScalingStatus {
            model: model.to_string(),
            leader: leader.to_string(),
            mode: entry.config.mode,
            leader_secs: ago(entry.leader_since),
            evaluation_age_secs: entry.last_evaluation.as_ref().map(|(at, _)| ago(*at)),
            interval_secs: entry.config.interval.as_secs(),
            ttft_ms: entry.config.ttft_ms,
            itl_ms: entry.config.itl_ms,
            min: entry.config.min_replicas,
            max: entry.config.max_replicas,
            predictor: entry.config.predictor.to_string(),
            hook: entry.config.can_scale,
            evaluation: entry
                .last_evaluation
                .as_ref()
                .map(|(_, evaluation)| evaluation.clone()),
            history: entry.history.iter().map(to_event).collect(),
        };

        self.entries.iter().map(row).collect()
    }
}
