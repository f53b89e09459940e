//! `starling workers kv`: shows KV cache statistics per worker and tier.

use starling_actors::worker::kv_cache_stats::CacheTierStats;

use crate::admin::{AdminMessage, CachesResponse};
use crate::cli::admin::args::{AdminArgs, print_failures};
use crate::cli::error::CliError;
use crate::cli::table::{self, Column, or_dash};

pub(super) const EXAMPLES: &str = "\
Examples:
  starling workers kv
  starling workers kv --json | jq '.caches[] | select(.tier == \"disk\") | .errors'

Blocks evicted from the device tier are offloaded to the host and disk tiers
(--kv-host-size, --kv-disk-dir) and loaded back when that beats recomputing them.

Columns:
  HIT RATE  device: fraction of prompt tokens served from any tier
            host, disk: fraction of device misses served from this tier
            unknown: the engine reports no cached tokens; see `starling status`
  DROPPED   blocks evicted or rejected
  ERRORS    blocks with read, write or checksum errors
  TIMEOUTS  requests that timed out waiting for a tier and recomputed

Exit codes: 0 success, 2 usage error, 3 no node reachable.";

pub(super) async fn list_caches(admin: &AdminArgs) -> Result<(), CliError> {
    let response: CachesResponse = admin.call(AdminMessage::Caches).await?;
    print_failures("", &response.missing);
    admin.print_result(&response, &table::format(COLUMNS, &response.caches))
}

const COLUMNS: &[Column<CacheTierStats>] = &[
    ("worker", |row| row.worker.clone()),
    ("tier", |row| row.tier.clone()),
    ("blocks", |row| row.blocks.to_string()),
    ("capacity", |row| {
        or_dash((row.max_blocks > 0).then_some(row.max_blocks))
    }),
    ("size", |row| {
        let size = row
            .block_bytes
            .map(|bytes| row.blocks as f64 * bytes as f64);
        or_dash(size.map(format_bytes))
    }),
    ("hit rate", |row| match row.hits {
        Some(_) => or_dash(row.hit_rate().map(|rate| format!("{:.1} %", rate * 100.0))),
        None => "unknown".to_owned(),
    }),
    ("stored", |row| if_offloaded(row, row.stored)),
    ("dropped", |row| {
        if_offloaded(row, row.evicted + row.rejected)
    }),
    ("errors", |row| if_offloaded(row, row.errors)),
    ("timeouts", |row| if_offloaded(row, row.timeouts)),
    ("load bandwidth", |row| {
        or_dash(row.bytes_per_second.map(|rate| format_bytes(rate) + "/s"))
    }),
];

/// Formats a counter that the device tier does not have.
fn if_offloaded(row: &CacheTierStats, value: u64) -> String {
    or_dash((row.tier != "device").then_some(value))
}

/// Formats a size with a binary unit, such as `368 KiB` or `1.2 GiB`.
fn format_bytes(mut bytes: f64) -> String {
    for unit in ["B", "KiB", "MiB"] {
        if bytes < 1_024.0 {
            return format!("{bytes:.0} {unit}");
        }
        bytes /= 1_024.0;
    }
    format!("{bytes:.1} GiB")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_bytes_with_binary_units() {
        assert_eq!(
            [
                format_bytes(0.0),
                format_bytes(2_048.0),
                format_bytes(5.0e9)
            ],
            ["0 B", "2 KiB", "4.7 GiB"]
        );
    }
}
