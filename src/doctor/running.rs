//! Examines a node that is running, and the cluster as that node sees it.

use std::time::Duration;

use serde::de::DeserializeOwned;
use starling_protocol::phase::WorkerPhase;

use super::finding::Finding;
use crate::admin::{
    self, ActorRow, InstanceRow, NodeRow, QuarantineResponse, WorkerRow, WorkersResponse, op,
};
use crate::node::data_dir::NodeFile;

const CALL_TIMEOUT: Duration = Duration::from_secs(8);

/// Runs the checks of a running node.
pub(super) async fn examine(node: &NodeFile) -> Vec<Finding> {
    let members = match query(node, op::NODES).await {
        Ok(members) => members,
        Err(error) => return vec![error],
    };
    let message = format!("{} is running as process {}", node.name, node.pid);
    let mut findings = vec![Finding::ok("node", message)];

    let results = [
        Ok(check_members(members)),
        query(node, op::ACTORS_LOCAL).await.map(check_actors),
        query(node, op::INSTANCES).await.map(check_instances),
        query(node, op::WORKERS).await.map(check_workers),
        query(node, op::QUARANTINE).await.map(check_quarantine),
    ];
    for result in results {
        findings.extend(result.unwrap_or_else(|error| vec![error]));
    }
    findings
}

async fn query<T: DeserializeOwned>(node: &NodeFile, op: &str) -> Result<T, Finding> {
    let failed = |error: &dyn std::fmt::Display| {
        let message = format!("{} did not answer {op}: {error}; see its log", node.name);
        Finding::error("node", message)
    };
    let address = node.address.to_string();
    let reply = admin::call(&address, &node.key_file, op, Vec::new(), CALL_TIMEOUT).await;
    starling_codec::decode(&reply.map_err(|error| failed(&error))?).map_err(|error| failed(&error))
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

fn check_members(members: Vec<NodeRow>) -> Vec<Finding> {
    let ok = format!("all {} members are alive", members.len());
    let unhealthy = members.into_iter().filter(|row| row.state != "alive");
    let describe = |row: NodeRow| format!("{} at {} is {}", row.name, row.address, row.state);
    report("members", unhealthy.map(describe), &ok)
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

fn check_instances(instances: Vec<InstanceRow>) -> Vec<Finding> {
    let mut workers = instances
        .into_iter()
        .filter(|row| row.worker.is_some())
        .peekable();
    if workers.peek().is_none() {
        return vec![Finding::warning(
            "workers",
            "the cluster has no worker; add one with `starling join`",
        )];
    }

    let problems = workers
        .filter(|row| row.routable != "yes")
        .filter_map(|row| {
            let phase = WorkerPhase::from_labels(&row.labels).filter(|phase| phase.is_deliberate());
            let reason = row
                .excluded
                .or(phase.map(|phase| phase.to_string()))
                .unwrap_or(row.lifecycle);
            Some(format!("{} gets no requests: {reason}", row.worker?))
        });
    report("workers", problems, "all workers are routable")
}

fn check_workers(response: WorkersResponse) -> Vec<Finding> {
    let problems = response
        .workers
        .into_iter()
        .filter_map(|WorkerRow { stats, .. }| {
            let slow = stats
                .is_slow
                .then(|| "less than half as fast as its peers".to_owned());
            let state = stats
                .ejection
                .map(|ejection| ejection.to_string())
                .or(slow)?;
            Some(format!(
                "{} is {state}; see `starling workers` and its engine's log",
                stats.worker
            ))
        });
    report("outliers", problems, "no worker is ejected or slow")
}

fn check_quarantine(response: QuarantineResponse) -> Vec<Finding> {
    let problems = response.requests.into_iter().map(|entry| {
        format!(
            "request {} crashes engines; see `starling quarantine`",
            entry.request
        )
    });
    report("quarantine", problems, "no request is in quarantine")
}
