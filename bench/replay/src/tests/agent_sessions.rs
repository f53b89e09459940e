//! Replays of agent sessions that fit in KV memory, and of ones that do not.

use std::time::Duration;

use starling_actors::router::scheduling::mechanisms::{Mechanism, Mode};
use starling_engine::simulated::{LatencyCurve, LinearCoefficients, TimingModel};
use starling_protocol::session::TurnEnding;

use super::run_and_summarize;
use crate::agent_sessions::{
    AgentClients, AgentSession, AgentTurn, read_agent_sessions, replay_sessions,
};
use crate::config::ReplayConfig;
use crate::report::ReplaySummary;
use crate::trace::{RequestKind, ideal_cached_tokens, mix};

const DURATION: Duration = Duration::from_secs(60);

fn clients(count: usize, chat_fraction: f64) -> AgentClients {
    AgentClients {
        count,
        ramp_up: DURATION / 8,
        duration: DURATION,
        chat_fraction,
    }
}

/// Sessions that grow from 5,120 to 10,176 tokens, with one long pause in ten.
fn sessions() -> Vec<AgentSession> {
    let turn = |session: u64, number: u32| {
        let calls_tool = !mix(session, number.into()).is_multiple_of(10);
        let num_ids = 80 + number;
        AgentTurn {
            pause_s: if calls_tool { 0.5 } else { 10.0 },
            input: num_ids * 64,
            output: 8,
            stop: if calls_tool { "tool_use" } else { "end_turn" }.to_owned(),
            blocks: vec![(1, num_ids)],
        }
    };
    let session = |id| AgentSession {
        tool_tokens: 512,
        turns: (0..80).map(|number| turn(id, number)).collect(),
    };
    (0..16).map(session).collect()
}

/// Replays on two workers that each hold about eight sessions.
fn replay(clients: AgentClients, schedules_sessions: bool) -> ReplaySummary {
    replay_with(clients, schedules_sessions, |_| {})
}

fn replay_with(
    clients: AgentClients,
    schedules_sessions: bool,
    configure: fn(&mut ReplayConfig),
) -> ReplaySummary {
    let coefficients = LinearCoefficients {
        step_ms: 10.0,
        prefill_token_ms: 0.05,
        ..LinearCoefficients::default()
    };
    let mut config = ReplayConfig {
        workers: 2,
        kv_blocks: 4_096,
        max_num_batched_tokens: 2_048,
        window: Some(DURATION / 4..DURATION),
        timing: TimingModel {
            curve: LatencyCurve::Terms(coefficients),
            ..TimingModel::default()
        },
        ..ReplayConfig::default()
    };
    configure(&mut config);
    if let Some(queue) = config.queue.as_mut().filter(|_| !schedules_sessions) {
        queue.mechanisms = queue.mechanisms.with(Mechanism::Sessions, Mode::Off);
    }
    run_and_summarize(&config, &replay_sessions(&sessions(), clients, 1))
}

/// Queueing takes longer than a pause, so sessions arrive cached and are evicted while queued.
#[test]
fn session_scheduling_keeps_caches_from_thrashing() {
    let [off, on] = [false, true].map(|schedules| replay(clients(44, 0.0), schedules));

    assert_eq!(on.failed, 0);
    assert!(off.hit_rate < 0.3 && on.hit_rate > 0.6, "{off:?} {on:?}");
    assert!(on.per_second > 1.5 * off.per_second, "{off:?} {on:?}");
    assert!(on.load_cov < 0.1, "{on:?}");
}

#[test]
fn session_scheduling_keeps_disaggregated_caches_from_thrashing() {
    let disaggregate = |config: &mut ReplayConfig| {
        config.prefill_workers = 1;
        config.kv.network_bandwidth = Some(25e9);
    };
    let [off, on] =
        [false, true].map(|schedules| replay_with(clients(24, 0.0), schedules, disaggregate));

    assert_eq!(on.failed, 0);
    assert!(on.session_waits > 0.0 && on.remote_prefills > 0, "{on:?}");
    assert!(off.hit_rate < 0.5 && on.hit_rate > 0.7, "{off:?} {on:?}");
}

#[test]
fn chats_are_not_held_up_by_waiting_sessions() {
    let [off, on] = [false, true].map(|schedules| replay(clients(40, 0.2), schedules));

    assert!(on.session_waits > 0.1, "{on:?}");
    assert!(on.per_second > 1.3 * off.per_second, "{off:?} {on:?}");
    assert!(on.chat_ttft.p99 < off.chat_ttft.p99, "{off:?} {on:?}");
}

#[test]
fn no_session_waits_while_all_fit() {
    let summary = replay(clients(10, 0.0), true);

    assert_eq!(summary.session_waits, 0.0);
    assert!(summary.hit_rate > 0.9, "{summary:?}");
}

#[test]
fn recorded_turns_share_the_prefixes_that_their_blocks_describe() {
    let file = std::env::temp_dir().join(format!("starling-sessions-{}.jsonl", std::process::id()));
    let read = |text: &str| {
        std::fs::write(&file, text).unwrap();
        let sessions = read_agent_sessions(&file);
        std::fs::remove_file(&file).unwrap();
        sessions
    };
    let turn = |pause, input, blocks| {
        format!(
            r#"{{"pause_s":{pause},"input":{input},"output":5,"stop":"tool_use","blocks":{blocks}}}"#
        )
    };
    let session =
        |turns: &[String]| format!(r#"{{"tool_tokens":100,"turns":[{}]}}"#, turns.join(","));

    let turns = [
        turn(1, 650, "[[1,10]]"),
        turn(1, 800, "[[1,12]]"),
        turn(1, 900, "[[1,11],[13,3]]"),
    ];
    let trace = replay_sessions(&read(&session(&turns)).unwrap(), clients(1, 0.0), 1);

    // The first session starts at a random turn, so look at the second.
    let start = 1 + trace[1..]
        .iter()
        .position(|turn| turn.prompt_tokens == 650)
        .unwrap();
    assert_eq!(
        ideal_cached_tokens(&trace)[start..start + 3],
        [100, 640, 704]
    );
    assert_eq!(
        trace[start].kind,
        RequestKind::AgentTurn(TurnEnding::ToolCall)
    );

    let error = read(&session(&[turn(-1, 650, "[]")]))
        .unwrap_err()
        .to_string();
    assert!(error.contains("line 1: pause_s -1"), "{error}");
}
