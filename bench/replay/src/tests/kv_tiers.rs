//! Tests of offload tiers, peer pulls and disaggregated prefill.

use starling_actors::router::policy::PolicyConfig;

use super::*;
use crate::cluster::RequestStats;
use crate::config::KvConfig;
use crate::trace::scale_arrivals;

const DOCUMENT_TOKENS: u32 = 8_192;
const DOCUMENT_BYTES: u64 = DOCUMENT_TOKENS as u64 * (64 << 10);

/// Requests for `(second, document)`, each with its own short suffix.
fn document_trace(requests: &[(u64, u64)]) -> Vec<TraceRequest> {
    let request = |(&(second, id), suffix_id): (&(u64, u64), u64)| TraceRequest {
        arrival_offset: Duration::from_secs(second),
        prompt_tokens: DOCUMENT_TOKENS + 8,
        output_tokens: 4,
        segments: vec![
            PromptSegment {
                id,
                tokens: DOCUMENT_TOKENS,
            },
            PromptSegment {
                id: suffix_id,
                tokens: 8,
            },
        ],
        ..TraceRequest::default()
    };
    requests.iter().zip(1_000..).map(request).collect()
}

/// Round-robin workers whose devices hold three documents.
fn round_robin(workers: usize, kv: KvConfig) -> ReplayConfig {
    let config = ReplayConfig {
        workers,
        kv_blocks: 1_540,
        kv,
        ..ReplayConfig::default()
    };
    config.with_policy(PolicyName::RoundRobin)
}

fn with_network(bytes_per_sec: f64) -> KvConfig {
    KvConfig {
        network_bandwidth: Some(bytes_per_sec),
        ..KvConfig::default()
    }
}

fn run_to_completion(config: &ReplayConfig, trace: &[TraceRequest]) -> Vec<RequestStats> {
    let result = run(config, trace);
    assert_eq!((result.failed, result.pinned_blocks), (0, 0));
    result.completed
}

/// Returns the cached tokens from the device, host memory, disk and peers.
fn sources(request: &RequestStats) -> [u32; 4] {
    [
        request.device_tokens(),
        request.host_tokens,
        request.disk_tokens,
        request.peer_tokens,
    ]
}

#[track_caller]
fn assert_ttft_includes(request: &RequestStats, transfer_secs: f64) {
    let other_secs = request.ttft.as_secs_f64() - transfer_secs;
    assert!((0.0..0.03).contains(&other_secs), "{request:?}");
}

#[test]
fn evicted_prefix_is_onboarded_at_the_bandwidth_of_its_tier() {
    let trace = document_trace(&[(0, 1), (1, 2), (2, 3), (3, 4), (4, 5), (5, 1)]);
    let last = |kv| run_to_completion(&round_robin(1, kv), &trace).remove(5);
    assert_eq!(last(KvConfig::default()).cached_tokens, 0);
    let from_host = last(KvConfig {
        host_bytes: 8 * DOCUMENT_BYTES,
        ..KvConfig::default()
    });
    assert_eq!(sources(&from_host), [0, DOCUMENT_TOKENS, 0, 0]);
    assert_ttft_includes(&from_host, DOCUMENT_BYTES as f64 / 25e9);
    let from_disk = |disk_bandwidth| {
        last(KvConfig {
            disk_bytes: 8 * DOCUMENT_BYTES,
            disk_bandwidth,
            ..KvConfig::default()
        })
    };
    assert_eq!(sources(&from_disk(10e9)), [0, 0, DOCUMENT_TOKENS, 0]);
    assert_eq!(from_disk(1e7).cached_tokens, 0, "recomputing is faster");
}

#[test]
fn exclusive_host_tier_adds_to_the_device() {
    let requests: Vec<_> = (0..18).map(|index| (index, index % 6)).collect();
    let num_hits = |is_exclusive| {
        let kv = KvConfig {
            host_bytes: 5 * DOCUMENT_BYTES,
            is_exclusive,
            ..KvConfig::default()
        };
        let completed = run_to_completion(&round_robin(1, kv), &document_trace(&requests));
        completed.iter().filter(|it| it.cached_tokens > 0).count()
    };

    assert_eq!([false, true].map(num_hits), [0, 12]);
}

#[test]
fn sticky_routing_keeps_a_burst_with_its_prefix() {
    let trace = document_trace(&[(0, 1), (1, 1), (1, 1), (1, 1)]);
    let num_hits = |is_sticky| {
        let config = ReplayConfig {
            is_sticky,
            ..round_robin(3, KvConfig::default())
        };
        let completed = run_to_completion(&config.with_policy(PolicyName::LeastLoaded), &trace);
        completed.iter().filter(|it| it.cached_tokens > 0).count()
    };

    assert_eq!([false, true].map(num_hits), [1, 3]);
}

#[test]
fn concurrent_pulls_share_the_link_of_their_source() {
    let trace = document_trace(&[(0, 1), (1, 1), (1, 1)]);
    let config = ReplayConfig {
        kv_blocks: 4_096,
        ..round_robin(3, with_network(10e9))
    };
    let requests = run_to_completion(&config, &trace);
    for (request, pulls) in requests[1..].iter().zip([1.0, 2.0]) {
        assert_eq!(sources(request), [0, 0, 0, DOCUMENT_TOKENS]);
        assert_ttft_includes(request, pulls * DOCUMENT_BYTES as f64 / 10e9);
    }
    let requests = run_to_completion(&round_robin(3, with_network(1e7)), &trace);
    assert_eq!(requests[1].cached_tokens, 0, "recomputing is faster");
}

#[test]
fn pull_needs_device_blocks() {
    let trace = document_trace(&[(0, 1), (1, 1)]);
    // Transfers may hold half of the pool, which is less than the document.
    let config = ReplayConfig {
        kv_blocks: 1_000,
        ..round_robin(2, with_network(10e9))
    };
    assert_eq!(run_to_completion(&config, &trace)[1].cached_tokens, 0);
}

#[test]
fn prefix_is_pulled_from_the_host_tier_of_a_peer() {
    // The first worker evicts document 0 before the second one is asked for it.
    let mut requests: Vec<_> = (0..11).map(|index| (index, index)).collect();
    requests.push((11, 0));
    let trace = document_trace(&requests);
    let peer_tokens = |host_bytes| {
        let kv = KvConfig {
            host_bytes,
            ..with_network(10e9)
        };
        run_to_completion(&round_robin(2, kv), &trace)[11].peer_tokens
    };
    assert_eq!(peer_tokens(0), 0);
    assert_eq!(peer_tokens(8 * DOCUMENT_BYTES), DOCUMENT_TOKENS);
}

#[test]
fn remote_prefill_delays_the_second_token_by_the_transfer() {
    let mut trace = document_trace(&[(1, 1), (2, 2)]);
    trace[1].output_tokens = 1;
    let config = ReplayConfig {
        workers: 2,
        prefill_workers: 1,
        kv: with_network(10e9),
        ..ReplayConfig::default()
    };
    let result = run(&config, &trace);
    assert_eq!((result.remote_prefills, result.pinned_blocks), (1, 0));
    let [first, single_token] = &result.completed[..] else {
        panic!("{result:?}");
    };
    assert_eq!((first.worker, first.cached_tokens), (1, 0));
    assert_eq!((first.output_tokens, single_token.output_tokens), (4, 1));
    assert!(result.busy_time[1] < result.busy_time[0] / 10, "{result:?}");
    assert!(
        first.e2e - first.ttft > 2 * result.busy_time[1],
        "{result:?}"
    );
}

#[test]
fn overload_loses_no_request_or_block() {
    let trace = scale_arrivals(&overload_trace(), 4.0);
    for prefill_workers in [0, 1] {
        let config = ReplayConfig {
            workers: 3,
            policy: PolicyConfig::named(PolicyName::RoundRobin),
            prefill_workers,
            kv_blocks: 768,
            kv: KvConfig {
                host_bytes: DOCUMENT_BYTES,
                disk_bytes: 4 * DOCUMENT_BYTES,
                disk_bandwidth: 20e9,
                ..with_network(10e9)
            },
            ..overload_config()
        };

        let requests = run_to_completion(&config, &trace);
        assert!(requests.iter().all(|request| request.output_tokens == 40));
        assert!(requests.iter().any(|request| request.cached_tokens > 0));
    }
}
