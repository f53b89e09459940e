//! `starling workers kv`: shows KV cache statistics per worker and tier.

use starling_actors::kv_cache_stats::CacheTierStats;

use crate::admin::{CachesResponse, op};
use crate::cli::admin_args::{AdminArgs, print_failures, print_json};
use crate::cli::error::CliError;
use crate::cli::table;

pub(super) const EXAMPLES: &str = "\
Examples:
  starling workers kv
  starling workers kv --json | jq '.caches[] | select(.tier == \"disk\") | .errors'

Blocks evicted from the device pool are offloaded to the host and disk tiers
(--kv-host-size, --kv-disk-dir) and loaded back when that beats recomputing them.

Columns:
  HIT RATE  device: fraction of prompt tokens served from any tier
            host, disk: fraction of device misses served from this tier
  DROPPED   blocks evicted or rejected
  ERRORS    blocks with read, write or checksum errors
  TIMEOUTS  requests that timed out waiting for a tier and recomputed

Exit codes: 0 success, 2 usage error, 3 no node reachable.";

pub(super) async fn list_caches(admin: &AdminArgs) -> Result<(), CliError> {
    let response: CachesResponse = admin.call(op::CACHES, Vec::new()).await?;
    print_failures("", &response.missing);
    if admin.json {
        return print_json(&response);
    }
    let columns = [
        "worker",
        "tier",
        "blocks",
        "capacity",
        "size",
        "hit rate",
        "stored",
        "dropped",
        "errors",
        "timeouts",
        "load bandwidth",
    ];
    let mut out = table::with_columns(&columns);
    out.add_rows(response.caches.iter().map(format_row));
    table::print(out);
    Ok(())
}

fn format_row(row: &CacheTierStats) -> [String; 11] {
    let is_offload_tier = row.tier != "device";
    let offload_cell = |value: u64| table::or_dash(is_offload_tier.then_some(value));
    let size = row
        .block_bytes
        .map(|bytes| row.blocks as f64 * bytes as f64);
    let bandwidth = row.bytes_per_second.map(format_bytes);
    [
        row.worker.clone(),
        row.tier.clone(),
        row.blocks.to_string(),
        row.max_blocks.to_string(),
        table::or_dash(size.map(format_bytes)),
        table::or_dash(row.hit_rate().map(|rate| format!("{:.1} %", rate * 100.0))),
        offload_cell(row.stored),
        offload_cell(row.evicted + row.rejected),
        offload_cell(row.errors),
        offload_cell(row.timeouts),
        table::or_dash(bandwidth.map(|bytes| format!("{bytes}/s"))),
    ]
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
