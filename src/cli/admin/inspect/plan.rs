//! `starling plan`: shows desired replicas and autoscaling decisions per model.

use clap::Args;
use starling_actors::planner::policy::Evaluation;
use starling_actors::planner::status::ModelScalingStatus;
use starling_protocol::disagg::WorkerRole;

use crate::admin::{AdminMessage, PlansResponse};
use crate::cli::admin::args::{AdminArgs, print_failures, print_json};
use crate::cli::error::CliError;
use crate::cli::table;

const EXAMPLES: &str = "\
Examples:
  starling plan
  starling plan --json | jq '.plans[] | {model, desired: .evaluation.desired}'
  starling up --planner act --planner-ttft-ms 300 --planner-max-replicas 6 \\
      --planner-hook /usr/local/bin/scale-workers

One router is the planner leader for each model, with automatic failover. REQUIRED
is the number of workers needed to meet the latency targets. UTIL is utilization:
of worker time for prefill, and of the largest batch within the target for decode.
Aggregated workers show prefill + decode. TTFT and ITL are shown as p50/p99.

--planner advise (the default) only reports decisions. --planner act switches
workers between prefill and decode, and scales them through the nodes that have
--worker-profiles, or else --planner-deployments (Kubernetes) or --planner-hook.
Scale-down drains a worker first and only stops nodes that were started with
`--role worker --workers 1`.

Exit codes: 0 success, 2 usage error, 3 no node reachable.";

/// Show the desired replicas and autoscaling decisions for each model.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct PlanArgs {
    #[command(flatten)]
    admin: AdminArgs,
}

impl PlanArgs {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        let response: PlansResponse = self.admin.call(AdminMessage::Plans).await?;
        print_failures("", &response.missing);
        if self.admin.json {
            return print_json(&response);
        }

        let columns = [
            "model",
            "role",
            "current",
            "desired",
            "required",
            "util",
            "requests/s",
            "waiting",
            "ttft ms",
            "itl ms",
            "mode",
            "leader",
        ];
        let mut out = table::with_columns(&columns);
        out.add_rows(response.plans.iter().flat_map(format_rows));
        table::print(out);

        for plan in &response.plans {
            println!("\n{}", decision_lines(plan).join("\n"));
        }
        Ok(())
    }
}

/// Returns one row per role with current or desired workers.
fn format_rows(plan: &ModelScalingStatus) -> Vec<[String; 12]> {
    let Some(evaluation) = &plan.evaluation else {
        return vec![placeholder_row(plan)];
    };
    let metrics = &evaluation.metrics;
    let roles = [WorkerRole::Both, WorkerRole::Prefill, WorkerRole::Decode].into_iter();
    let active_roles =
        roles.filter(|role| evaluation.current.count(*role) + evaluation.desired.count(*role) > 0);

    let row = |role: WorkerRole| {
        let (required, utilization) = role_demand(evaluation, role);
        [
            plan.model.clone(),
            role.to_string(),
            evaluation.current.count(role).to_string(),
            evaluation.desired.count(role).to_string(),
            format!("{required:.1}"),
            utilization,
            format!("{:.1}", metrics.rate),
            metrics.waiting.to_string(),
            format_latency(metrics.ttft_p50_ms, metrics.ttft_p99_ms, plan.ttft_ms),
            format_latency(metrics.itl_p50_ms, metrics.itl_p99_ms, plan.itl_ms),
            plan.mode.to_string(),
            plan.leader.clone(),
        ]
    };

    active_roles.map(row).collect()
}

/// Returns the row shown before the planner's first evaluation.
fn placeholder_row(plan: &ModelScalingStatus) -> [String; 12] {
    let mut row = [(); 12].map(|()| "-".to_owned());
    row[0].clone_from(&plan.model);
    row[10] = plan.mode.to_string();
    row[11].clone_from(&plan.leader);
    row
}

/// Returns a role's required worker count and formatted utilization.
fn role_demand(evaluation: &Evaluation, role: WorkerRole) -> (f64, String) {
    let percent = |fraction: f64| format!("{:.0} %", fraction * 100.0);
    let prefill = percent(evaluation.metrics.prefill_utilization);
    let decode = percent(evaluation.metrics.decode_utilization);
    match role {
        WorkerRole::Both if !evaluation.current.is_disaggregated() => {
            let required = evaluation.demand.prefill + evaluation.demand.decode;
            (required, format!("{prefill} + {decode}"))
        }
        // In a disaggregated deployment, `Both` workers cover the demand that exceeds the capacity
        // of the prefill-only and decode-only workers.
        WorkerRole::Both => {
            let shortfall =
                |required: f64, dedicated: u32| (required - f64::from(dedicated)).max(0.0);
            let required = shortfall(evaluation.demand.prefill, evaluation.current.prefill)
                + shortfall(evaluation.demand.decode, evaluation.current.decode);
            (required, "-".to_owned())
        }
        WorkerRole::Prefill => (evaluation.demand.prefill, prefill),
        WorkerRole::Decode => (evaluation.demand.decode, decode),
    }
}

fn format_latency(p50: Option<f64>, p99: Option<f64>, target: f64) -> String {
    match p50.zip(p99) {
        Some((p50, p99)) => format!("{p50:.0}/{p99:.0} (target {target:.0})"),
        None => format!("- (target {target:.0})"),
    }
}

/// Formats the current decision followed by the history.
fn decision_lines(plan: &ModelScalingStatus) -> Vec<String> {
    let current = match &plan.evaluation {
        Some(Evaluation { decision, .. }) => format!("{}: {}", decision.action, decision.reason),
        None => "waiting for the first full planner interval".to_owned(),
    };
    let mut lines = vec![format!("{}: {current}", plan.model)];
    lines.extend(plan.history.iter().map(|entry| {
        let age = table::format_duration(entry.ago_secs);
        format!(
            "  {age} ago, {}: {} ({})",
            entry.outcome, entry.action, entry.reason
        )
    }));
    lines
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use starling_actors::planner::policy::capacity::PhaseReplicas;
    use starling_actors::planner::policy::decision::LoadMetrics;
    use starling_actors::planner::policy::{
        PlannerMode, ReplicaCounts, ScalingAction, ScalingDecision,
    };

    use super::*;

    fn plan() -> ModelScalingStatus {
        let decision = ScalingDecision {
            action: ScalingAction::Hold,
            reason: "no change needed".to_owned(),
        };
        let current = ReplicaCounts {
            both: 0,
            prefill: 1,
            decode: 3,
        };
        let metrics = LoadMetrics {
            rate: 2.04,
            ttft_p50_ms: Some(120.4),
            ttft_p99_ms: Some(480.0),
            prefill_utilization: 0.5,
            decode_utilization: 0.251,
            ..LoadMetrics::default()
        };
        let required = PhaseReplicas {
            prefill: 0.62,
            decode: 0.9,
        };

        let evaluation = Evaluation {
            decision,
            current,
            desired: current,
            demand: required,
            load_ratio: 0.62,
            metrics,
            cooldown_remaining: Duration::ZERO,
        };

        ModelScalingStatus {
            model: "m".to_owned(),
            leader: "a".to_owned(),
            mode: PlannerMode::Advise,
            leader_secs: 70,
            evaluation_age_secs: Some(3),
            interval_secs: 10,
            ttft_ms: 500.0,
            itl_ms: 50.0,
            min: 1,
            max: 8,
            predictor: "constant".to_owned(),
            hook: false,
            evaluation: Some(evaluation),
            history: Vec::new(),
        }
    }

    #[test]
    fn formats_one_row_per_role() {
        let rows = format_rows(&plan());
        assert_eq!(rows.len(), 2);
        assert_eq!(rows[0][1..7], ["prefill", "1", "1", "0.6", "50 %", "2.0"]);
        assert_eq!(
            rows[1][7..],
            ["0", "120/480 (target 500)", "- (target 50)", "advise", "a"]
        );
        assert_eq!(decision_lines(&plan()), ["m: hold: no change needed"]);
        assert_eq!(
            format_rows(&ModelScalingStatus {
                evaluation: None,
                ..plan()
            })[0][1],
            "-"
        );
    }
}
