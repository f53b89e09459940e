//! `starling kv`: the caches of every worker, tier by tier.

use clap::Args;
use starling_actors::kv_cache_stats::CacheRow;

use super::error::Failure;
use super::admin_args::Inspect;
use super::admin_args::print_json;
use super::table;
use crate::admin::Caches;
use crate::admin::op;

const EXAMPLES: &str = "\
Examples:
  starling kv
  starling kv --json | jq '.caches[] | select(.tier == \"disk\") | .faults'

Blocks evicted from the device pool are offloaded to the host and disk tiers
(--kv-host-size, --kv-disk-dir) and loaded back when that beats recomputing them.

Columns:
  HIT     device: fraction of prompt tokens served from any tier
          host, disk: fraction of device misses served from this tier
  LOST    blocks evicted or rejected
  FAULTS  blocks with read, write or checksum errors
  LATE    requests that timed out waiting for a tier and recomputed

Exit codes: 0 success, 2 usage error, 3 no node reachable.";

/// Show the KV caches of every worker: pools, tiers, hit rates, bandwidths.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(super) struct Kv {
    #[command(flatten)]
    inspect: Inspect,
}

impl Kv {
    pub(super) async fn run(self) -> Result<(), Failure> {
        let all: Caches = self.inspect.ask(op::CACHES, Vec::new()).await?;
        for missing in &all.missing {
            eprintln!("no answer from {}: {}", missing.node, missing.reason);
        }
        if self.inspect.json {
            return print_json(&all);
        }
        let columns =
            ["worker", "tier", "blocks", "of", "size", "hit", "stored", "lost", "faults", "late", "to device"];
        let mut out = table::table(&columns);
        for row in &all.caches {
            out.add_row(cells(row));
        }
        table::print(out);
        Ok(())
    }
}

fn cells(row: &CacheRow) -> [String; 11] {
    let below = row.tier != "device";
    let only_below = |value: u64| table::or_dash(below.then_some(value));
    [
        row.worker.clone(),
        row.tier.clone(),
        row.blocks.to_string(),
        row.blocks_max.to_string(),
        table::or_dash((row.block_bytes > 0).then(|| size(row.blocks as f64 * row.block_bytes as f64))),
        table::or_dash(row.hit_share().map(|share| format!("{:.1} %", share * 100.0))),
        only_below(row.stored),
        only_below(row.evicted + row.refused),
        only_below(row.faults),
        only_below(row.late),
        table::or_dash((row.bytes_per_second > 0.0).then(|| format!("{}/s", size(row.bytes_per_second)))),
    ]
}

/// Bytes in a unit that leaves one to four digits: `368 KiB`, `1.2 GiB`.
fn size(mut bytes: f64) -> String {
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
    fn sizes_are_short() {
        assert_eq!([size(0.0), size(2_048.0), size(5.0e9)], ["0 B", "2 KiB", "4.7 GiB"]);
    }
}
