//! Describes a routing decision: its candidates, its session and its cache misses.

use itertools::Itertools;
use starling_protocol::cache_miss::{CacheMiss, CacheMissReason};
use starling_protocol::decision::{DecisionRecord, OffloadEstimate};
use starling_protocol::disagg::{DirectPath, KvSource};
use starling_protocol::session::SessionRecord;

use crate::cli::table;

/// Describes what only the router knows. `is_recorded` is true if a gateway has the request's record.
pub(super) fn describe_decision(
    router: &str,
    record: &DecisionRecord,
    is_recorded: bool,
) -> Vec<String> {
    let mut lines = vec![
        format!(
            "router {router}, policy {}: {} workers, {} prompt tokens, {} near the lowest cost",
            record.policy, record.workers, record.prompt_tokens, record.num_ties
        ),
        format_candidates(record),
    ];

    for candidate in &record.candidates {
        if let Some(offloaded) = &candidate.offloaded {
            lines.push(format_offloaded_hits(
                &candidate.worker.to_string(),
                offloaded,
            ));
        }
    }
    if record.session.is_none() {
        let line = "no session scheduling: the prompt is too short to need it, or sessions are off";
        lines.push(line.to_owned());
    }
    for (capability, reason) in record.kind.missing_capabilities() {
        lines.push(format!("no {capability}: {reason}"));
    }
    for mechanism in &record.observed {
        lines.push(format!(
            "the {mechanism} mechanism would have acted, but only observes"
        ));
    }
    for (worker, ejection) in &record.ejections {
        lines.push(format!("{worker} was {ejection}"));
    }
    if let Some((target, source_step_ms, target_step_ms)) = &record.migration {
        lines.push(format!(
            "migration requested: step time {source_step_ms:.0} ms, estimated {target_step_ms:.0} ms on {target}"
        ));
    }

    if !is_recorded {
        lines.push(format!(
            "no gateway has the request's record; the router saw it as {}",
            record.status
        ));
    }
    lines
}

fn format_candidates(record: &DecisionRecord) -> String {
    let terms = term_names(record);
    // Only the latency cost is a time.
    let unit = if terms.contains(&"batch-slot") {
        " ms"
    } else {
        ""
    };
    let mut columns = vec![
        "",
        "worker",
        "hit blocks",
        "in flight",
        "queued tokens",
        "cost",
    ];
    columns.extend(&terms);
    let mut out = table::with_columns(&columns);

    for (index, candidate) in record.candidates.iter().enumerate() {
        let mut row = vec![
            if index == record.chosen { "chosen" } else { "" }.to_owned(),
            candidate.worker.to_string(),
            candidate.hit_blocks.to_string(),
            candidate.in_flight.to_string(),
            candidate.queued_tokens.to_string(),
            format!("{:.1}{unit}", candidate.cost),
        ];
        row.extend(terms.iter().map(|term| {
            let value = candidate.terms.iter().find(|(name, _)| name == term);
            table::or_dash(value.map(|(_, value)| format!("{value:.1}{unit}")))
        }));
        out.add_row(row);
    }
    table::render(out)
}

/// Returns the names of the terms that make up the candidates' routing costs, in order of first
/// appearance.
fn term_names(record: &DecisionRecord) -> Vec<&str> {
    let terms = record.candidates.iter().flat_map(|worker| &worker.terms);
    terms.map(|(name, _)| name.as_str()).unique().collect()
}

pub(super) fn format_session(session: &SessionRecord) -> String {
    // The name comes from a client, so it must not reach the terminal unescaped.
    let name = session.name.escape_debug();
    if session.turn <= 1 {
        return format!("session {name}: first turn");
    }

    let hit_rate = session.cached_tokens as f64 / session.prompt_tokens.max(1) as f64;
    format!(
        "session {name}: turn {} after a pause of {:.1} s; so far the router expected {:.0}% cached, and {:.1} s waited for KV memory",
        session.turn,
        session.pause_ms / 1e3,
        hit_rate * 100.0,
        session.total_waited_ms / 1e3
    )
}

pub(super) fn format_cache_miss(miss: &CacheMiss) -> String {
    let start = miss.start_token;
    let worker = table::or_dash(miss.worker.as_ref().map(ToString::to_string));
    let reason = match miss.reason {
        CacheMissReason::FirstSeen => "no recent prompt starts with the same block".to_owned(),
        CacheMissReason::Diverged => {
            format!("the prompt diverged from earlier prompts at token {start}")
        }
        CacheMissReason::Evicted => "computed earlier, but since evicted".to_owned(),
        CacheMissReason::WorkerBusy => format!("cached on {worker}, which was busy"),
        CacheMissReason::WorkerIneligible => {
            format!("cached on {worker}, which could not serve this request")
        }
        CacheMissReason::Offloaded => format!("offloaded on {worker}, but recomputed"),
    };
    format!("cache miss, tokens {start} to {}: {reason}", miss.end_token)
}

/// Describes a remote prefill or a KV pull from a peer.
pub(super) fn format_kv_source(source: &KvSource) -> String {
    let KvSource { worker, blocks, .. } = source;
    if source.compute {
        let path = source.path.map_or("staged", DirectPath::label);
        return format!("remote prefill on {worker} ({blocks} blocks, {path})");
    }
    let tiers = [(source.host, "host memory"), (source.disk, "disk")]
        .into_iter()
        .filter(|(blocks, _)| *blocks > 0)
        .map(|(blocks, tier)| format!("{blocks} from {tier}"))
        .join(" and ");
    let tier_details = if tiers.is_empty() {
        String::new()
    } else {
        format!(", {tiers}, read in {} ms", source.read_ms)
    };
    format!("prefix pulled from {worker} ({blocks} blocks{tier_details})")
}

/// Describes the prefix blocks that a candidate worker has offloaded to host memory or disk, and
/// whether loading them is faster than recomputing them.
fn format_offloaded_hits(worker: &str, offloaded: &OffloadEstimate) -> String {
    let OffloadEstimate {
        host_blocks,
        disk_blocks,
        loaded,
        rates,
    } = offloaded;

    let mut tiers = Vec::new();
    if *host_blocks > 0 {
        tiers.push(format!(
            "{host_blocks} blocks in host memory, {:.2} ms each",
            rates.host_ms
        ));
    }
    if *disk_blocks > 0 {
        tiers.push(format!(
            "{disk_blocks} blocks on disk, {:.2} ms each after {:.1} ms",
            rates.disk_ms, rates.disk_wait_ms
        ));
    }

    let recomputed = (host_blocks + disk_blocks).saturating_sub(*loaded);
    let choice = match (*loaded, recomputed) {
        (0, _) => "recomputing is faster".to_owned(),
        (_, 0) => "loading is faster than recomputing".to_owned(),
        (loaded, recomputed) => format!("loads {loaded}, recomputes {recomputed}"),
    };
    format!("{worker} has {}: {choice}", tiers.join(" and "))
}

#[cfg(test)]
mod tests {
    use starling_ids::{Incarnation, NodeId, WorkerId};
    use starling_protocol::load::TierRates;

    use super::*;

    #[test]
    fn formats_session_and_escapes_its_name() {
        let session = SessionRecord {
            name: "a\x1b[2J".to_owned(),
            turn: 7,
            pause_ms: 9_000.0,
            total_waited_ms: 2_500.0,
            prompt_tokens: 1_000,
            cached_tokens: 840,
            ..SessionRecord::default()
        };
        assert_eq!(
            format_session(&session),
            r"session a\u{1b}[2J: turn 7 after a pause of 9.0 s; so far the router expected 84% cached, and 2.5 s waited for KV memory"
        );
    }

    #[test]
    fn formats_kv_source_with_tiers() {
        let worker = WorkerId {
            node: NodeId::new("a").expect("valid node ID"),
            index: 0,
        };
        let mut source = KvSource {
            worker,
            incarnation: Incarnation(1),
            compute: false,
            blocks: 93,
            host: 0,
            disk: 0,
            is_move: false,
            read_ms: 0,
            path: None,
        };

        assert_eq!(
            format_kv_source(&source),
            "prefix pulled from a/0 (93 blocks)"
        );

        source.host = 20;
        source.disk = 40;
        source.read_ms = 61;
        assert_eq!(
            format_kv_source(&source),
            "prefix pulled from a/0 (93 blocks, 20 from host memory and 40 from disk, read in 61 ms)"
        );

        source.compute = true;
        assert_eq!(
            format_kv_source(&source),
            "remote prefill on a/0 (93 blocks, staged)"
        );
    }

    #[test]
    fn formats_offload_cost_estimates() {
        let rates = TierRates {
            host_ms: 0.1,
            disk_ms: 1.5,
            disk_wait_ms: 0.5,
            serves_peers: true,
            exclusive_blocks: 0,
            max_blocks: 0,
        };
        let mut offloaded = OffloadEstimate {
            host_blocks: 60,
            disk_blocks: 30,
            loaded: 90,
            rates,
        };

        assert_eq!(
            format_offloaded_hits("a/0", &offloaded),
            "a/0 has 60 blocks in host memory, 0.10 ms each and 30 blocks on disk, 1.50 ms each after 0.5 ms: \
             loading is faster than recomputing"
        );

        offloaded.loaded = 60;
        assert!(format_offloaded_hits("a/0", &offloaded).ends_with("loads 60, recomputes 30"));

        offloaded = OffloadEstimate {
            host_blocks: 0,
            loaded: 0,
            ..offloaded
        };
        assert!(
            format_offloaded_hits("a/0", &offloaded)
                .ends_with("after 0.5 ms: recomputing is faster")
        );
    }
}
