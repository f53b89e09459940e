//! Examines a node that is running, and the cluster as that node sees it.

use std::time::Duration;

use serde::de::DeserializeOwned;
use starling_cluster::control::Reply;

use super::finding::Finding;
use crate::admin::{self, ActorRow, AdminMessage, ClusterStatus, StatusProblem};
use crate::node::data_dir::NodeFile;

const CALL_TIMEOUT: Duration = Duration::from_secs(8);

/// Runs the checks of a running node.
pub(super) async fn examine(node: &NodeFile) -> Vec<Finding> {
    let replies = tokio::try_join!(
        Box::pin(query(node, AdminMessage::LocalActors)),
        Box::pin(query(node, AdminMessage::Status))
    );
    let (actors, status) = match replies {
        Ok(replies) => replies,
        Err(error) => return vec![error],
    };

    let message = format!("{} is running as process {}", node.name, node.pid);
    let mut findings = vec![Finding::ok("node", message)];
    findings.extend(check_actors(actors));
    findings.extend(check_cluster(&status));
    findings
}

async fn query<T: DeserializeOwned>(
    node: &NodeFile,
    message: fn(Reply<T>) -> AdminMessage,
) -> Result<T, Finding> {
    let address = node.address.to_string();
    let result = admin::call(&address, &node.key_file, message, CALL_TIMEOUT).await;
    result.map_err(|error| {
        let message = format!("{} did not respond: {error}; see its log", node.name);
        Finding::error("node", message)
    })
}

/// Returns a warning for each problem, or one finding that all is well.
fn report(check: &'static str, problems: impl Iterator<Item = String>, ok: &str) -> Vec<Finding> {
    let mut findings: Vec<_> = problems
        .map(|problem| Finding::warning(check, problem))
        .collect();
    if findings.is_empty() {
        findings.push(Finding::ok(check, ok));
    }
    findings
}

fn check_actors(actors: Vec<ActorRow>) -> Vec<Finding> {
    let restarted = actors.into_iter().filter(|row| row.restarts > 0);
    let describe = |row: ActorRow| {
        format!(
            "{} has restarted {} times, last {} s ago; see the log",
            row.path, row.restarts, row.uptime_secs
        )
    };
    report("actors", restarted.map(describe), "no actor has restarted")
}

fn check_cluster(status: &ClusterStatus) -> Vec<Finding> {
    let describe = |problem: &StatusProblem| {
        format!(
            "{} {} is {}: {}",
            problem.kind, problem.name, problem.state, problem.reason
        )
    };
    let problems = status.problems.iter().map(describe);
    report("cluster", problems, "every node and worker serves")
}
