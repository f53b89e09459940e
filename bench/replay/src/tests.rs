use std::io::Write;
use std::time::Duration;

use starling_actors::router::policy::PolicyName;

use super::cluster::{ReplayCluster, ReplayResult};
use super::plot::render_svg;
use super::report::{ReplaySummary, Slo, summarize};
use super::sweep::{ArrivalMode, Sweep};
use super::trace::{PromptSegment, TraceRequest, ideal_cached_tokens, read_mooncake};
use super::workload::{AgentWorkload, SessionWorkload, generate_agents, generate_sessions};
use crate::config::ReplayConfig;

mod agent_sessions;
mod kv_tiers;

fn small_config() -> ReplayConfig {
    ReplayConfig {
        workers: 4,
        gateways: 2,
        kv_blocks: 4_096,
        max_num_seqs: 64,
        max_num_batched_tokens: 2_048,
        ..ReplayConfig::default()
    }
}

fn chat_trace(count: usize, rate: f64) -> Vec<TraceRequest> {
    let workload = SessionWorkload {
        count,
        rate,
        system_tokens: 256,
        first_turn_tokens: 512,
        output_tokens: 24,
        follow_up_tokens: 48,
        ..SessionWorkload::default()
    };
    generate_sessions(
        &SessionWorkload {
            think_time: Duration::from_secs(1),
            turns: 3.0,
            ..workload
        },
        7,
    )
}

fn run(config: &ReplayConfig, trace: &[TraceRequest]) -> ReplayResult {
    ReplayCluster::new(config, trace)
        .expect("valid cluster config")
        .run(|_, _| {})
}

fn run_and_summarize(config: &ReplayConfig, trace: &[TraceRequest]) -> ReplaySummary {
    summarize(
        &run(config, trace),
        config,
        &ideal_cached_tokens(trace),
        Slo::default(),
    )
}

#[test]
fn runs_are_deterministic_per_seed() {
    let trace = chat_trace(60, 20.0);
    let outcome = |seed| {
        let run = run(
            &ReplayConfig {
                seed,
                ..small_config()
            },
            &trace,
        );
        run.completed
            .iter()
            .map(|request| (request.worker, request.ttft, request.e2e))
            .collect::<Vec<_>>()
    };
    assert_eq!(outcome(1), outcome(1));
    assert_ne!(outcome(1), outcome(2));
    assert_eq!(
        generate_sessions(&SessionWorkload::default(), 3),
        generate_sessions(&SessionWorkload::default(), 3)
    );
}

#[test]
fn follow_up_turns_hit_parent_cache() {
    let trace = chat_trace(40, 10.0);
    let stats = run_and_summarize(&small_config(), &trace);
    assert_eq!((stats.requests, stats.failed), (trace.len(), 0));
    assert!(
        stats.follow_up_share > 0.97 * stats.follow_up_ideal,
        "{stats:?}"
    );
    assert!(
        stats.follow_up_share <= stats.follow_up_ideal + 0.01,
        "{stats:?}"
    );
}

#[test]
fn agents_fork_and_join() {
    let workload = AgentWorkload {
        count: 6,
        rate: 2.0,
        system_tokens: 512,
        tool_result_tokens: 64,
        output_tokens: 16,
        ..AgentWorkload::default()
    };
    let trace = generate_agents(&workload, 5);
    let joined = trace
        .iter()
        .filter(|request| request.dependencies.len() == 1 + workload.branches as usize)
        .count();
    assert_eq!(joined, workload.count);
    let stats = run_and_summarize(&small_config(), &trace);
    assert_eq!((stats.requests, stats.failed), (trace.len(), 0));
    assert!(stats.hit_rate > 0.7, "{stats:?}");
}

#[test]
fn burst_across_eight_gateways_is_balanced() {
    let segments = |id| vec![PromptSegment { id, tokens: 640 }];
    let request = |id| TraceRequest {
        prompt_tokens: 640,
        output_tokens: 8,
        segments: segments(id),
        ..TraceRequest::default()
    };
    let trace: Vec<TraceRequest> = (0..64).map(request).collect();

    for seed in 1..=5 {
        let run = run(
            &ReplayConfig {
                gateways: 8,
                seed,
                ..small_config()
            },
            &trace,
        );

        let mut request_counts = [0u32; 4];
        run.completed
            .iter()
            .for_each(|request| request_counts[request.worker] += 1);
        let min = request_counts.iter().min().expect("there are workers");
        let max = request_counts.iter().max().expect("there are workers");
        assert!(max - min <= 2, "{request_counts:?}");
    }
}

/// Uses the same relative load as the 240-worker benchmark.
#[test]
fn cache_affinity_and_balance_are_independent_of_gateway_count() {
    let trace = generate_sessions(
        &SessionWorkload {
            count: 200,
            rate: 10.0,
            ..SessionWorkload::default()
        },
        1,
    );

    let stats_for = |gateways| {
        run_and_summarize(
            &ReplayConfig {
                workers: 4,
                gateways,
                kv_blocks: 16_384,
                ..ReplayConfig::default()
            },
            &trace,
        )
    };
    let one = stats_for(1);
    let eight = stats_for(8);

    for stats in [&one, &eight] {
        assert_eq!((stats.requests, stats.failed), (trace.len(), 0));
        assert!(
            stats.follow_up_share > stats.follow_up_ideal - 0.02,
            "{stats:?}"
        );
        assert!(
            stats.request_cov < 0.12 && stats.load_cov < 0.16,
            "{stats:?}"
        );
    }

    assert!(
        (one.follow_up_share - eight.follow_up_share).abs() < 0.01,
        "{one:?} {eight:?}"
    );
}

#[test]
fn oversized_prompts_are_rejected() {
    let config_error = |config: &ReplayConfig, trace: &[TraceRequest]| {
        ReplayCluster::new(config, trace)
            .err()
            .expect("invalid config")
            .to_string()
    };

    let long = TraceRequest {
        prompt_tokens: 100_000,
        output_tokens: 1,
        segments: vec![PromptSegment {
            id: 1,
            tokens: 100_000,
        }],
        ..TraceRequest::default()
    };
    assert!(config_error(&small_config(), &[long]).contains("request 1 needs 6251 KV blocks"));
}

#[test]
fn mooncake_reader_parses_traces_and_reports_errors() {
    let mut file = std::env::temp_dir();
    file.push(format!("starling-trace-{}.jsonl", std::process::id()));
    let write = |text: &str| {
        std::fs::File::create(&file)
            .expect("trace file is created")
            .write_all(text.as_bytes())
            .expect("trace is written")
    };
    let line = |at, length, ids: &str| {
        format!(
            "{{\"timestamp\":{at},\"input_length\":{length},\"output_length\":5,\"hash_ids\":[{ids}]}}\n"
        )
    };

    write(&(line(0, 700, "1,2") + &line(0, 1_030, "1,3,4") + "\n" + &line(1_000, 2_000, "9")));
    let trace = read_mooncake(&file).expect("valid trace");
    assert_eq!(
        trace
            .iter()
            .map(|request| request.arrival_offset.as_millis())
            .collect::<Vec<_>>(),
        [0, 500, 1_000]
    );
    assert_eq!(
        trace[1]
            .segments
            .iter()
            .map(|segments| segments.tokens)
            .collect::<Vec<_>>(),
        [512, 512, 6]
    );
    assert_eq!(
        trace[2].segments.len(),
        2,
        "tokens without a hash ID should form a separate segment"
    );
    assert_eq!(ideal_cached_tokens(&trace), [0, 512, 0]);

    write(&(line(0, 700, "1,2") + "{\"timestamp\":1}\n"));
    let error = read_mooncake(&file)
        .expect_err("missing fields")
        .to_string();
    assert!(
        error.contains("line 2") && error.contains("input_length"),
        "{error}"
    );

    write(&line(0, 0, ""));
    assert!(
        read_mooncake(&file)
            .expect_err("empty prompt")
            .to_string()
            .contains("input_length 0")
    );

    write("\n");
    assert!(
        read_mooncake(&file)
            .expect_err("empty trace")
            .to_string()
            .contains("no requests")
    );

    std::fs::remove_file(&file).expect("trace file is removed");
}

#[test]
fn sweep_produces_points_and_plot() {
    let trace = chat_trace(40, 10.0);
    let sweep = Sweep::new(&trace, small_config(), Slo::default());

    let mut points = Vec::new();
    for policy in [PolicyName::Starling, PolicyName::RoundRobin] {
        for speedup in [1.0, 4.0] {
            points.push(
                sweep
                    .run(policy, ArrivalMode::Speedup(speedup), 0.0, |_, _| {})
                    .expect("simulation succeeds"),
            );
        }
    }
    points.push(
        sweep
            .run(
                PolicyName::Starling,
                ArrivalMode::ClosedLoop(8),
                0.0,
                |_, _| {},
            )
            .expect("simulation succeeds"),
    );

    assert!(
        points
            .iter()
            .all(|point| point.summary.failed == 0 && point.rate > 0.0)
    );

    let plot = render_svg(&points, "a <small> cluster");
    assert!(
        plot.contains("&lt;small&gt;")
            && plot.contains("round-robin")
            && plot.ends_with("</svg>\n")
    );
    assert!(!plot.contains("NaN") && !plot.contains("inf"));
}

/// Requests over shared documents, at a rate that overloads two workers.
fn overload_trace() -> Vec<TraceRequest> {
    let request = |index: u64| {
        let document = PromptSegment {
            id: index * 7 % 40,
            tokens: 2_048,
        };
        let suffix = PromptSegment {
            id: 1_000 + index,
            tokens: 32,
        };
        let arrival_offset = Duration::from_millis(index * 12);
        TraceRequest {
            arrival_offset,
            prompt_tokens: 2_080,
            output_tokens: 40,
            segments: vec![document, suffix],
            ..TraceRequest::default()
        }
    };
    (0..400).map(request).collect()
}

fn overload_config() -> ReplayConfig {
    ReplayConfig {
        workers: 2,
        gateways: 3,
        kv_blocks: 1_536,
        max_num_seqs: 64,
        max_num_batched_tokens: 2_048,
        ..ReplayConfig::default()
    }
}

#[test]
fn router_queue_improves_hit_rate_under_overload() {
    let trace = overload_trace();
    let router_queue = overload_config();
    let worker_queue = ReplayConfig {
        queue: None,
        ..router_queue.clone()
    };
    let num_queued = run(&router_queue, &trace).num_queued;
    let router_queue = run_and_summarize(&router_queue, &trace);
    let worker_queue = run_and_summarize(&worker_queue, &trace);
    assert_eq!((router_queue.failed, worker_queue.failed), (0, 0));
    assert!(num_queued > 100, "{num_queued}");
    assert!(
        router_queue.hit_rate > worker_queue.hit_rate + 0.1,
        "{router_queue:?} {worker_queue:?}"
    );
    assert!(
        router_queue.ttft.p50 < 0.9 * worker_queue.ttft.p50
            && router_queue.ttft.p99 < 0.9 * worker_queue.ttft.p99,
        "{router_queue:?} {worker_queue:?}"
    );
}
