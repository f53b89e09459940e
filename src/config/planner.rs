//! Parses and validates the autoscaling settings.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools;
use starling_actors::planner::PlannerOptions;
use starling_actors::planner::policy::{AutoscalerConfig, PlannerMode};
use starling_actors::planner::scaler::Scaler;
use starling_actors::planner::scaling_hook::ScalingHook;
use starling_ids::ModelId;
use starling_protocol::disagg::WorkerRole;

use super::parse::SettingsParser;
use super::{ConfigError, narrow};

/// A Kubernetes Deployment whose pods each run one worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeploymentTarget {
    /// Name of the Deployment.
    pub name: String,
    /// Role in which its workers start.
    pub role: WorkerRole,
    /// Model that its workers serve.
    pub model: ModelId,
}

impl DeploymentTarget {
    /// Parses `DEPLOYMENT[:ROLE]=MODEL`. The model comes last because it may contain `:`.
    fn parse(text: &str) -> Option<Self> {
        let (deployment, model) = text.split_once('=')?;
        let (name, role) = deployment.split_once(':').unwrap_or((deployment, "both"));
        let is_valid = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.');
        if name.is_empty() || !name.bytes().all(is_valid) {
            return None;
        }
        Some(Self {
            name: name.to_owned(),
            role: role.parse().ok()?,
            model: ModelId::new(model).ok()?,
        })
    }
}

pub(super) fn deployments(parser: &SettingsParser) -> Result<Vec<DeploymentTarget>, ConfigError> {
    let name = "planner-deployments";
    let parse = |item: &String| DeploymentTarget::parse(item).ok_or_else(|| parser.invalid(name));
    parser.list::<String>(name)?.iter().map(parse).collect()
}

pub(super) fn options(parser: &SettingsParser) -> Result<PlannerOptions, ConfigError> {
    let count = |name, range| parser.number(name, range).map(narrow::<u32>);
    let ms = |name, range| count(name, range).map(f64::from);
    let secs = |name, range| parser.number(name, range).map(Duration::from_secs);
    let config = AutoscalerConfig {
        mode: parser.parse_or_default("planner")?,
        ttft_ms: ms("planner-ttft-ms", 1..=3_600_000)?,
        itl_ms: ms("planner-itl-ms", 1..=60_000)?,
        min_replicas: count("planner-min-replicas", 0..=1_024)?,
        max_replicas: count("planner-max-replicas", 1..=65_536)?,
        idle_timeout: secs("planner-idle-timeout-secs", 1..=604_800)?,
        interval: secs("planner-interval-secs", 1..=3_600)?,
        predictor: parser.parse_or_default("planner-predictor")?,
        ..AutoscalerConfig::default()
    };
    Ok(PlannerOptions {
        config,
        models: models(parser)?,
        scaler: hook(parser)?,
    })
}

fn models(parser: &SettingsParser) -> Result<BTreeSet<ModelId>, ConfigError> {
    let names = parser.list::<String>("planner-models")?;
    if names.is_empty() {
        let targets = deployments(parser)?.into_iter();
        return Ok(targets.map(|target| target.model).collect());
    }
    let parse = |name: &String| ModelId::new(name).map_err(|_| parser.invalid("planner-models"));
    names.iter().map(parse).collect()
}

fn hook(parser: &SettingsParser) -> Result<Option<Arc<dyn Scaler>>, ConfigError> {
    let time_limit = Duration::from_secs(parser.number("planner-hook-timeout-secs", 1..=3_600)?);
    let Some(path) = parser.path("planner-hook")? else {
        return Ok(None);
    };
    let file = std::fs::metadata(&path);
    if !file.is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0) {
        return Err(parser.invalid("planner-hook"));
    }
    Ok(Some(Arc::new(ScalingHook { path, time_limit })))
}

/// Checks the constraints between the autoscaling settings.
pub(super) fn validate(
    options: &PlannerOptions,
    deployments: &[DeploymentTarget],
) -> Result<(), ConfigError> {
    let invalid = |text: &str| Err(ConfigError::Invalid(text.to_owned()));
    let config = &options.config;
    let has_hook = options.scaler.is_some();
    let has_deployments = !deployments.is_empty();
    if config.min_replicas > config.max_replicas {
        return invalid("planner-min-replicas must not exceed planner-max-replicas");
    }
    if has_hook && has_deployments {
        return invalid(
            "--planner-hook and --planner-deployments are mutually exclusive; omit one",
        );
    }
    if has_deployments && !cfg!(feature = "kubernetes") {
        return invalid(
            "--planner-deployments needs Kubernetes support, which this build lacks; install a release build, or build with `--features kubernetes`",
        );
    }
    let mut names = deployments.iter().map(|target| &target.name);
    let mut pools = deployments
        .iter()
        .map(|target| (&target.model, target.role));
    if !names.all_unique() || !pools.all_unique() {
        return invalid(
            "--planner-deployments takes one Deployment per model and role, and each Deployment once",
        );
    }
    let can_cold_start = config.mode == PlannerMode::Act
        && (has_hook || has_deployments)
        && !options.models.is_empty();
    if config.min_replicas == 0 && !can_cold_start {
        return invalid(
            "--planner-min-replicas 0 requires --planner act, and either --planner-deployments or --planner-hook with --planner-models",
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deployment_target_has_an_optional_role_and_any_model_name() {
        let parse = |text| {
            DeploymentTarget::parse(text)
                .map(|target| format!("{} {} {}", target.name, target.role, target.model))
        };
        assert_eq!(parse("pool=org/m:8b").unwrap(), "pool both org/m:8b");
        assert_eq!(parse("p-1:prefill=m").unwrap(), "p-1 prefill m");
        for text in ["pool", "=m", "pool=", "pool:encode=m", "../pods=m"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
