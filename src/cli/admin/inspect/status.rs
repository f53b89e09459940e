//! `starling status`: shows the health of the cluster on one screen.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use clap::Args;
use comfy_table::{ColumnConstraint, ContentArrangement, Row, Table, presets};
use itertools::Itertools;

use crate::admin::{
    AdminMessage, Capability, ClusterHealth, ClusterStatus, ModelStatus, StatusProblem,
};
use crate::cli::admin::args::{AdminArgs, print_json};
use crate::cli::error::CliError;
use crate::cli::table;

const EXAMPLES: &str = "\
Examples:
  starling status
  starling status --json | jq '.problems[] | select(.kind == \"worker\")'
  until starling status >/dev/null; do sleep 5; done

WORKERS is the number of serving workers, out of all. RUNNING and WAITING are the
sequences at the workers and in their engines. REQUESTS and ERRORS cover the last
minute. A worker, gateway or router that died is `lost` until it returns, another
takes its place, or 15 minutes pass.

Exit codes:
  0  healthy: every node and worker serves or sleeps
  1  unavailable: a model cannot serve, or there is no model or no gateway
  2  usage error
  3  no node reachable
  4  degraded: every model accepts requests, but a problem is listed; this
     includes planned changes, such as a node that starts or drains";

// With these limits the summary fits in 24 lines.
const MAX_MODELS: usize = 5;
const MAX_PROBLEM_ROWS: usize = 6;
const MAX_LINES: usize = 22;
const MAX_LINE_CHARS: usize = 120;

const PROBLEM_COLUMNS: [&str; 3] = ["problem", "state", "reason"];

/// Show nodes, models and queues, and what is not serving and why.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct StatusArgs {
    /// List every model, capability and problem in full, as --json does
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    admin: AdminArgs,
}

impl StatusArgs {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        let status: ClusterStatus = self.admin.call(AdminMessage::Status).await?;
        if self.admin.json {
            print_json(&status)?;
        } else if self.all {
            table::print_line(&render_all(&status));
        } else {
            table::print_line(&render_summary(&status));
        }

        match status.health {
            ClusterHealth::Healthy => Ok(()),
            ClusterHealth::Degraded => Err(CliError::Degraded),
            ClusterHealth::Unavailable => Err(CliError::failed("the cluster is unavailable")),
        }
    }
}

/// Problems that share a row, which shows the first.
struct ProblemGroup<'a> {
    first: &'a StatusProblem,
    num_others: usize,
}

impl<'a> ProblemGroup<'a> {
    fn new(first: &'a StatusProblem) -> Self {
        Self {
            first,
            num_others: 0,
        }
    }
}

fn render_all(status: &ClusterStatus) -> String {
    let models = status.models.iter().collect_vec();
    let problems = status.problems.iter().map(ProblemGroup::new).collect_vec();
    let problems = problems.iter().map(problem_row);
    let mut text = render(status, &models, render_table(PROBLEM_COLUMNS, problems));
    text.extend(render_capabilities(status, |_| true));
    text
}

fn render_capabilities(
    status: &ClusterStatus,
    is_shown: fn(&Capability) -> bool,
) -> Option<String> {
    let mut rows = Vec::new();
    for model in &status.models {
        for capability in model.capabilities.iter().filter(|it| is_shown(it)) {
            let state = if capability.is_on { "on" } else { "off" };
            let reason = capability.reason.as_deref().unwrap_or_default();
            rows.push([model.name.as_str(), &capability.name, state, reason].map(str::to_owned));
        }
    }

    let columns = ["model", "capability", "state", "reason"];
    (!rows.is_empty()).then(|| format!("\n\n{}", render_table(columns, rows.into_iter())))
}

fn render_summary(status: &ClusterStatus) -> String {
    let mut models = status.models.iter().collect_vec();
    models.sort_by_key(|model| {
        let is_complete = model.serving == model.workers;
        (model.state, is_complete, Reverse(model.requests))
    });
    models.truncate(MAX_MODELS);

    // Reasons may name an address, so one fault can have a different reason on every worker.
    let mut groups = group_problems(&status.problems, |a, b| a.reason == b.reason);
    if groups.len() > MAX_PROBLEM_ROWS {
        groups = group_problems(&status.problems, |_, _| true);
    }
    groups.truncate(MAX_PROBLEM_ROWS);

    // A reason ends with its remedy, so it gets as many lines as the other problems leave.
    let max_height = MAX_PROBLEM_ROWS / groups.len().max(1);
    let problems = wrap_problems(&groups, max_height);
    let is_cut = problems != wrap_problems(&groups, usize::MAX);

    let mut text = render(status, &models, problems);
    text.extend(render_capabilities(status, |it| !it.is_on));
    let mut screen = text.lines().take(MAX_LINES).map(shorten).join("\n");
    if is_cut
        || screen != text
        || models.len() < status.models.len()
        || groups.len() < status.problems.len()
    {
        screen += "\n\nShortened; `starling status --all` shows everything.";
    }
    screen
}

fn wrap_problems(groups: &[ProblemGroup<'_>], max_height: usize) -> String {
    let mut out = plain_table(&PROBLEM_COLUMNS);
    out.set_content_arrangement(ContentArrangement::Dynamic)
        .set_width(MAX_LINE_CHARS as u16)
        .set_constraints([ColumnConstraint::ContentWidth; 2]);
    for group in groups {
        let mut row = Row::from(problem_row(group));
        row.max_height(max_height);
        out.add_row(row);
    }
    table::render(out)
}

/// Groups the problems of the same kind and state that are also `alike`, keeping their order.
fn group_problems(
    problems: &[StatusProblem],
    alike: fn(&StatusProblem, &StatusProblem) -> bool,
) -> Vec<ProblemGroup<'_>> {
    let mut groups: Vec<ProblemGroup<'_>> = Vec::new();
    for problem in problems {
        let matches = |first: &StatusProblem| {
            first.kind == problem.kind && first.state == problem.state && alike(first, problem)
        };
        match groups.iter_mut().find(|group| matches(group.first)) {
            Some(group) => group.num_others += 1,
            None => groups.push(ProblemGroup::new(problem)),
        }
    }
    groups
}

fn shorten(line: &str) -> String {
    if line.chars().count() <= MAX_LINE_CHARS {
        return line.to_owned();
    }
    line.chars().take(MAX_LINE_CHARS - 1).chain(['…']).collect()
}

fn render(status: &ClusterStatus, models: &[&ModelStatus], problems: String) -> String {
    let mut sections = vec![render_totals(status)];
    if !status.problems.is_empty() {
        sections.push(problems);
    }
    if !models.is_empty() {
        let columns = [
            "model", "state", "workers", "versions", "running", "waiting", "requests", "errors",
        ];
        sections.push(render_table(columns, models.iter().copied().map(model_row)));
    }
    sections.join("\n\n")
}

fn render_totals(status: &ClusterStatus) -> String {
    let waiting = status.models.iter().filter_map(|model| model.waiting);
    let waiting = table::or_dash(waiting.sum1::<u32>());
    let at_gateways = table::or_dash(status.gateway_queue);
    let at_routers = table::or_dash(status.router_queue);

    let mut lines = vec![
        format!("Cluster  {}, as seen by {}", status.health, status.observer),
        format!(
            "Nodes    {} ({})",
            status.nodes,
            format_counts(&status.roles)
        ),
        format!(
            "Queued   {at_gateways} at gateways, {at_routers} at routers, {waiting} at workers and engines"
        ),
    ];
    if !status.actor_kinds.is_empty() {
        lines.push(format!(
            "Actors   hosts of {}",
            format_counts(&status.actor_kinds)
        ));
    }

    let adapters = status.models.iter().filter_map(describe_adapters);
    let weights = status.models.iter().filter_map(describe_weights);
    for (title, parts) in [
        ("Adapters", adapters.collect_vec()),
        ("Weights", weights.collect_vec()),
    ] {
        if !parts.is_empty() {
            lines.push(format!("{title:9}{}", parts.join("; ")));
        }
    }
    lines.join("\n")
}

fn describe_adapters(model: &ModelStatus) -> Option<String> {
    let loaded = model.loaded_adapters;
    (model.adapters > 0).then(|| format!("{}: {loaded} of {} loaded", model.name, model.adapters))
}

fn describe_weights(model: &ModelStatus) -> Option<String> {
    let stage = model.update_stage?;
    let version = model.weights_version;
    Some(format!("{}: version {version}, update {stage}", model.name))
}

fn format_counts(counts: &BTreeMap<String, usize>) -> String {
    let mut pairs = counts
        .iter()
        .map(|(name, count)| format!("{name}: {count}"));
    pairs.join(", ")
}

/// Draws no borders even on a terminal, because they would double the height.
fn plain_table(columns: &[&str]) -> Table {
    let mut out = table::with_columns(columns);
    out.load_style(presets::NOTHING);
    out
}

fn render_table<const N: usize>(
    columns: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let mut out = plain_table(&columns);
    out.add_rows(rows);
    table::render(out)
}

fn model_row(model: &ModelStatus) -> [String; 8] {
    [
        model.name.clone(),
        model.state.to_string(),
        format!("{}/{}", model.serving, model.workers),
        model.versions.to_string(),
        table::or_dash(model.running),
        table::or_dash(model.waiting),
        table::or_dash(model.requests),
        table::or_dash(model.errors),
    ]
}

fn problem_row(group: &ProblemGroup<'_>) -> [String; 3] {
    let problem = group.first;
    let mut subject = format!("{} {}", problem.kind, problem.name);
    if group.num_others > 0 {
        subject += &format!(" and {} more", group.num_others);
    }

    // A reason may quote an engine's response.
    let reason = problem.reason.replace(char::is_control, " ");
    [subject, problem.state.clone(), reason]
}

#[cfg(test)]
mod tests {
    use starling_protocol::weights::UpdateStage;

    use super::*;
    use crate::admin::ModelState;

    /// 40 models, of which the last is unavailable, and 200 workers that each have their own problem.
    fn large_cluster(state: fn(usize) -> String) -> ClusterStatus {
        let model = |index| ModelStatus {
            capabilities: Vec::new(),
            name: format!("model-{index}"),
            state: match index {
                39 => ModelState::Unavailable,
                _ => ModelState::Serving,
            },
            workers: 5,
            serving: 0,
            versions: 1,
            running: None,
            waiting: None,
            requests: None,
            errors: None,
            adapters: 12,
            loaded_adapters: 2,
            weights_version: 3,
            update_stage: Some(UpdateStage::Complete),
        };
        let problem = |index| StatusProblem {
            impact: ClusterHealth::Degraded,
            kind: "worker".to_owned(),
            name: format!("w{index}/0"),
            state: state(index),
            reason: format!("é {index}\n").repeat(50),
        };

        ClusterStatus {
            health: ClusterHealth::Unavailable,
            observer: "a".to_owned(),
            nodes: 200,
            roles: [("worker".to_owned(), 200)].into(),
            gateway_queue: Some(3),
            router_queue: Some(7),
            models: (0..40).map(model).collect(),
            actor_kinds: (0..50).map(|index| (format!("kind-{index}"), 1)).collect(),
            problems: (0..200).map(problem).collect(),
        }
    }

    #[test]
    fn large_cluster_fits_on_one_screen_with_its_worst_model() {
        let status = large_cluster(|index| format!("state-{index}"));
        let screen = render_summary(&status);

        assert!(screen.lines().count() < 24, "{screen}");
        assert!(screen.lines().all(|line| line.chars().count() <= 120));
        assert!(screen.contains("2 of 12 loaded") && screen.contains("version 3"));
        assert!(screen.contains("model-39") && screen.contains("--all"));
        assert_eq!(render_all(&status).matches("worker w").count(), 200);
    }

    #[test]
    fn single_problem_precedes_the_models_and_keeps_its_remedy() {
        let mut status = large_cluster(|_| "down".to_owned());
        status.problems.truncate(1);
        status.problems[0].reason += "; the remedy";
        let screen = render_summary(&status);

        assert!(screen.find("remedy").unwrap() < screen.find("MODEL").unwrap());
    }

    #[test]
    fn common_problem_does_not_hide_a_rare_one() {
        let status = large_cluster(|index| if index < 199 { "down" } else { "slow" }.to_owned());
        let screen = render_summary(&status);

        assert!(screen.contains("worker w0/0 and 198 more"), "{screen}");
        assert!(screen.contains("worker w199/0"), "{screen}");
    }
}
