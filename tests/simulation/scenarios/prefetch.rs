//! Prefixes that reach a worker before their request: from a draining peer, and at start-up.
//!
//! The simulated engine's output depends on block contents, so a corrupt block changes the text.

use std::time::Duration;

use futures::FutureExt;
use serde_json::{Value, json};

use super::fleet::Fleet;
use super::harness::{MODEL, Node, WAIT_TIMEOUT, simulate, wait_until};

const BLOCK_SIZE: u64 = 16;
/// The full blocks of a session's second turn, which has one token more.
const SESSION_BLOCKS: u64 = 40;
const SESSION_TOKENS: u64 = SESSION_BLOCKS * BLOCK_SIZE;
/// Far below the drain timeout, for which a worker with an open transfer would wait.
const DRAIN_TARGET: Duration = Duration::from_secs(5);
/// Room for all sessions on one worker.
const WORKER_FLAGS: [&str; 2] = ["--kv-cache-memory-mib", "64"];

/// A session's latest request, and the text that answered it.
struct Session {
    fields: Value,
    text: Value,
}

/// Returns the first `num_tokens` tokens of a sequence that `variant` selects.
fn prompt(variant: u64, num_tokens: u64) -> Vec<u64> {
    let token = |index| (variant * 37 + index * index) % 200;
    (0..num_tokens).map(token).collect()
}

fn request_fields(prompt: &[u64], salt: &str) -> Value {
    json!({"prompt": prompt, "cache_salt": salt, "stream": false})
}

/// Returns the response's text and its number of cached tokens.
async fn complete_on(fleet: &Fleet, worker: &Node, fields: &Value) -> (Value, u64) {
    let request = fleet.request(MODEL, fields);
    let request = request.header("x-starling-worker", &format!("{}/0", worker.name));
    let (status, mut body) = request.reply().await;
    assert_eq!(status, 200, "{body}");

    let cached = body["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64();
    (body["choices"][0]["text"].take(), cached.unwrap())
}

impl Session {
    /// Runs two turns on `worker`.
    async fn start(fleet: &Fleet, worker: &Node, variant: u64) -> Self {
        let turn = |num_tokens| request_fields(&prompt(variant, num_tokens), "sessions");
        complete_on(fleet, worker, &turn(400)).await;

        let fields = turn(SESSION_TOKENS + 1);
        let (text, _) = complete_on(fleet, worker, &fields).await;
        Self { fields, text }
    }

    /// Repeats the latest turn. No other worker may have the blocks, or `worker` could pull them.
    async fn assert_cached_on(&self, fleet: &Fleet, worker: &Node) {
        let response = complete_on(fleet, worker, &self.fields).await;
        assert_eq!(response, (self.text.clone(), SESSION_TOKENS));
    }
}

async fn drain(fleet: &Fleet, worker: &Node) {
    worker.terminate();
    let elapsed = worker.exited().await;
    assert!(elapsed < DRAIN_TARGET, "the drain took {elapsed:?}");
    fleet.gateway.wait_for_workers(&worker.name, 0).await;
}

/// Starts workers that know each other, since a worker hands its sessions only to peers it knows.
async fn start_workers<const N: usize>(fleet: &Fleet, names: [&str; N]) -> [Node; N] {
    let mut workers = Vec::new();
    for name in names {
        workers.push(fleet.add_worker(name, &WORKER_FLAGS).await);
    }
    for worker in &workers {
        for name in names {
            worker.wait_for_workers(name, 1).await;
        }
    }
    workers.try_into().ok().unwrap()
}

fn num_received_sessions(worker: &Node) -> f64 {
    let name = "starling_worker_prefetched_blocks_total";
    worker.metric(name, r#"reason="handover""#) / SESSION_BLOCKS as f64
}

async fn wait_until_released(worker: &Node) {
    for name in [
        "starling_worker_kv_blocks_pinned",
        "starling_transfer_leases_open",
    ] {
        wait_until(name, WAIT_TIMEOUT, async || worker.metric(name, "") == 0.0).await;
    }
}

#[test]
fn draining_worker_spreads_its_sessions_over_its_peers() {
    simulate(async |cluster| {
        let (fleet, _) = Fleet::start(cluster, &[]).await;
        let [first, second, leaving] = start_workers(&fleet, ["a", "b", "c"]).await;
        let mut sessions = Vec::new();
        for variant in 0..8 {
            sessions.push(Session::start(&fleet, &leaving, variant).await);
        }

        drain(&fleet, &leaving).await;

        assert_eq!([&first, &second].map(num_received_sessions), [4.0, 4.0]);
        for session in sessions {
            let (_, body) = fleet.request(MODEL, &session.fields).reply().await;
            assert_eq!(body["choices"][0]["text"], session.text);
            let details = &body["usage"]["prompt_tokens_details"];
            assert_eq!(details["cached_tokens"], SESSION_TOKENS);
        }

        for peer in [&first, &second] {
            let pulls = peer.metric("starling_worker_remote_kv_requests_total", "");
            assert_eq!(pulls, 0.0, "the router finds each session on its worker");
            wait_until_released(peer).await;
        }
    });
}

#[test]
fn hung_peer_is_passed_over() {
    simulate(async |cluster| {
        let (fleet, _) = Fleet::start(cluster, &[]).await;
        let [healthy, hung, leaving] = start_workers(&fleet, ["a", "b", "c"]).await;
        // The hung peer has more room.
        Session::start(&fleet, &healthy, 9).await;
        let session = Session::start(&fleet, &leaving, 1).await;

        // Dropping the hang does not end it.
        tokio::select! {
            biased;
            () = hung.process.hang_engines(WAIT_TIMEOUT) => panic!("the drain hangs"),
            () = drain(&fleet, &leaving).boxed_local() => {}
        }

        session.assert_cached_on(&fleet, &healthy).await;
    });
}

#[test]
fn handed_over_session_is_handed_on_without_a_turn_in_between() {
    simulate(async |cluster| {
        let (fleet, _) = Fleet::start(cluster, &[]).await;
        let [last, middle, leaving] = start_workers(&fleet, ["a", "b", "c"]).await;
        // The middle peer has more room.
        Session::start(&fleet, &last, 9).await;
        let session = Session::start(&fleet, &leaving, 1).await;

        drain(&fleet, &leaving).await;
        assert_eq!(num_received_sessions(&middle), 1.0);
        drain(&fleet, &middle).await;

        session.assert_cached_on(&fleet, &last).await;
    });
}

#[test]
fn new_worker_has_the_shared_prefix_when_it_starts_serving() {
    simulate(async |cluster| {
        let (fleet, _) = Fleet::start(cluster, &[]).await;
        let old = fleet.add_worker("old", &[]).await;
        let question = |token, salt| {
            let prompt = [prompt(1, 512), vec![token; 100]].concat();
            request_fields(&prompt, salt)
        };
        let (text, _) = complete_on(&fleet, &old, &question(1, "shared")).await;
        complete_on(&fleet, &old, &question(2, "shared")).await;

        let new = fleet.add_worker("new", &[]).await;
        wait_until_released(&old).await;
        old.kill().await;

        let warm = complete_on(&fleet, &new, &question(1, "shared")).await;
        assert_eq!(warm, (text, 512));
        let (_, cached) = complete_on(&fleet, &new, &question(1, "other")).await;
        assert_eq!(cached, 0);
    });
}
