//! `starling workers`: lists the phase, latency, errors and ejection state of each worker.

use crate::admin::{AdminMessage, WorkerRow, WorkersResponse};
use crate::cli::admin::args::{AdminArgs, print_failures, print_json};
use crate::cli::error::CliError;
use crate::cli::table::{self, Column, or_dash};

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
    let response: WorkersResponse = admin.call(AdminMessage::Workers).await?;
    print_failures("router ", &response.missing);
    if admin.json {
        return print_json(&response);
    }

    let mut columns = COLUMNS.to_vec();
    if response.workers.iter().any(|row| row.engine_url.is_some()) {
        columns.push(("server", |row| or_dash(row.engine_url.as_ref())));
    }
    table::print_line(&table::format(&columns, &response.workers));
    for row in &response.workers {
        let worker = &row.stats.worker;
        if let Some(reason) = &row.phase_reason {
            table::print_line(&format!("{worker}: {reason}"));
        }
        if let Some((level, Some(reason))) = split_connector_status(row) {
            table::print_line(&format!("{worker}: {level}: {reason}"));
        }
    }
    Ok(())
}

/// Separates the connector's status from its reason, which is too long for a column.
fn split_connector_status(row: &WorkerRow) -> Option<(&str, Option<&str>)> {
    let mut parts = row.kv_connector.as_ref()?.splitn(2, ": ");
    Some((parts.next()?, parts.next()))
}

const COLUMNS: &[Column<WorkerRow>] = &[
    ("worker", |row| row.stats.worker.clone()),
    ("model", |row| row.stats.model.to_string()),
    ("phase", |row| or_dash(row.phase.as_ref())),
    ("state", |row| match row.stats.ejection {
        Some(ejection) => if_routed(row, ejection),
        None if row.stats.is_slow => if_routed(row, "slow"),
        None => if_routed(row, "ok"),
    }),
    ("requests", |row| if_routed(row, row.stats.requests)),
    ("errors", |row| if_routed(row, row.stats.errors)),
    ("ttft", |row| {
        or_dash(row.stats.ttft_ms.map(|ms| format!("{ms:.0} ms")))
    }),
    ("itl", |row| {
        or_dash(row.stats.itl_ms.map(|ms| format!("{ms:.1} ms")))
    }),
    ("running", |row| if_routed(row, row.stats.running)),
    ("waiting", |row| if_routed(row, row.stats.waiting)),
    ("kv", |row| {
        or_dash(
            row.stats
                .kv_usage
                .map(|usage| format!("{:.0}%", usage * 100.0)),
        )
    }),
    ("connector", |row| {
        or_dash(split_connector_status(row).map(|(status, _)| status))
    }),
];

/// Formats a value that only a router reports.
fn if_routed(row: &WorkerRow, value: impl ToString) -> String {
    or_dash(row.is_routed.then_some(value))
}
