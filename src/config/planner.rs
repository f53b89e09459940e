//! Builds and checks the planner's options.

use std::sync::Arc;

use itertools::Itertools;
use starling_actors::planner::PlannerOptions;
use starling_actors::planner::policy::{AutoscalerConfig, PlannerMode};
use starling_actors::planner::scaler::Scaler;
use starling_actors::planner::scaling_hook::ScalingHook;

use super::{ConfigError, Settings, require};

impl Settings {
    /// Returns the planner's options, with no scaler other than a hook.
    pub(crate) fn planner_options(&self) -> PlannerOptions {
        let config = AutoscalerConfig {
            mode: self.planner,
            ttft_ms: self.planner_ttft_ms.into(),
            itl_ms: self.planner_itl_ms.into(),
            min_replicas: self.planner_min_replicas,
            max_replicas: self.planner_max_replicas,
            idle_timeout: self.planner_idle_timeout,
            interval: self.planner_interval,
            predictor: self.planner_predictor,
            ..AutoscalerConfig::default()
        };

        let models = if self.planner_models.is_empty() {
            let targets = self.planner_deployments.iter();
            targets.map(|target| target.model.clone()).collect()
        } else {
            self.planner_models.iter().cloned().collect()
        };

        let time_limit = self.planner_hook_timeout;
        let hook = |path| Arc::new(ScalingHook { path, time_limit }) as Arc<dyn Scaler>;
        PlannerOptions {
            config,
            models,
            scaler: self.planner_hook.clone().map(hook),
        }
    }
}

/// Checks the constraints between the autoscaling settings.
pub(super) fn validate(settings: &Settings) -> Result<(), ConfigError> {
    let deployments = &settings.planner_deployments;
    let has_hook = settings.planner_hook.is_some();
    require(
        settings.planner_min_replicas <= settings.planner_max_replicas,
        "planner-min-replicas must not exceed planner-max-replicas",
    )?;
    require(
        deployments.is_empty() || !has_hook,
        "--planner-hook and --planner-deployments are mutually exclusive; omit one",
    )?;

    let mut names = deployments.iter().map(|target| &target.name);
    let mut pools = deployments
        .iter()
        .map(|target| (&target.model, target.role));
    require(
        names.all_unique() && pools.all_unique(),
        "--planner-deployments takes one Deployment per model and role, and each Deployment once",
    )?;
    require(
        deployments.is_empty() || cfg!(feature = "kubernetes"),
        "--planner-deployments needs Kubernetes support, which this build lacks; install a release build, or build with `--features kubernetes`",
    )?;

    let can_cold_start = settings.planner == PlannerMode::Act
        && (!deployments.is_empty() || !settings.planner_models.is_empty());
    require(
        settings.planner_min_replicas > 0 || can_cold_start,
        "--planner-min-replicas 0 requires --planner act, and either --planner-deployments or --planner-models",
    )
}
