//! `starling workers`: lists the phase, latency, errors and ejection state of each worker.

use crate::admin::{WorkerRow, WorkersResponse, op};
use crate::cli::admin_args::{AdminArgs, print_failures, print_json};
use crate::cli::error::CliError;
use crate::cli::table;

pub(super) const EXAMPLES: &str = "\
Examples:
  starling workers
  starling workers --json | jq '.workers[] | select(.ejection)'

PHASE is serving, paused, asleep, updating, draining or down. STATE and the figures
are the routers' view of a serving worker. REQUESTS and ERRORS cover the
last minute, and include requests that another worker completed. TTFT excludes the
time in the router queue. KV is the share of the cache that running requests hold.

Exit codes: 0 success, 2 usage error, 3 no node reachable.";

pub(super) async fn list_workers(admin: &AdminArgs) -> Result<(), CliError> {
    let response: WorkersResponse = admin.call(op::WORKERS, Vec::new()).await?;
    print_failures("router ", &response.missing);
    if admin.json {
        return print_json(&response);
    }

    let columns = [
        "worker",
        "model",
        "phase",
        "state",
        "requests",
        "errors",
        "ttft",
        "itl",
        "running",
        "waiting",
        "kv",
        "connector",
    ];
    let mut out = table::with_columns(&columns);
    out.add_rows(response.workers.iter().map(format_row));
    table::print(out);

    for row in &response.workers {
        let worker = &row.stats.worker;
        if let Some(reason) = &row.phase_reason {
            table::print_line(&format!("{worker}: {reason}"));
        }
        if let Some((_, Some(reason))) = split_connector_status(row) {
            table::print_line(&format!("{worker}: the KV connector is off: {reason}"));
        }
    }
    Ok(())
}

/// Separates the connector's status from its reason, which is too long for a column.
fn split_connector_status(row: &WorkerRow) -> Option<(&str, Option<&str>)> {
    let mut parts = row.kv_connector.as_ref()?.splitn(2, ": ");
    Some((parts.next()?, parts.next()))
}

fn format_row(row: &WorkerRow) -> [String; 12] {
    let stats = &row.stats;
    let if_routed = |text: String| table::or_dash(row.is_routed.then_some(text));
    let state = match stats.ejection {
        Some(ejection) => ejection.to_string(),
        None if stats.is_slow => "slow".to_owned(),
        None => "ok".to_owned(),
    };
    [
        stats.worker.clone(),
        stats.model.to_string(),
        table::or_dash(row.phase.clone()),
        if_routed(state),
        if_routed(stats.requests.to_string()),
        if_routed(stats.errors.to_string()),
        table::or_dash(stats.ttft_ms.map(|ms| format!("{ms:.0} ms"))),
        table::or_dash(stats.itl_ms.map(|ms| format!("{ms:.1} ms"))),
        if_routed(stats.running.to_string()),
        if_routed(stats.waiting.to_string()),
        table::or_dash(stats.kv_usage.map(|usage| format!("{:.0}%", usage * 100.0))),
        table::or_dash(split_connector_status(row).map(|(status, _)| status.to_owned())),
    ]
}
