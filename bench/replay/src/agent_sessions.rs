//! Recorded agent sessions, and the closed-loop workload that replays them.
//!
//! A file has one session per line: `tool_tokens`, the length of the tool definitions at the start of
//! every prompt, and `turns`. A turn has `pause_s` since the previous response, `input` and `output`
//! in tokens, `stop` (`tool_use` if it called a tool) and `blocks`. These are runs of
//! `[first ID, count]` with one ID per 64 tokens; equal IDs within a session mean equal tokens.

use std::path::Path;
use std::time::Duration;

use serde::Deserialize;
use starling_protocol::session::TurnEnding;

use crate::trace::{
    MAX_PROMPT_TOKENS, PromptSegment, RecordError, RequestKind, TraceError, TraceRequest, mix,
    read_lines,
};

const TOKENS_PER_ID: u32 = 64;

/// A longer pause is shortened, so that every client stays active.
const MAX_PAUSE: Duration = Duration::from_secs(300);
/// A session ends before its first longer prompt.
const MAX_INPUT_TOKENS: u32 = 200_000;
const MAX_OUTPUT_TOKENS: u32 = 4_000;

const CHAT_PROMPT_TOKENS: u32 = 500;
const CHAT_OUTPUT_TOKENS: u32 = 200;
/// A chat request arrives up to this long after the turn that it is attached to.
const MAX_CHAT_DELAY_MS: u64 = 60_000;

/// One recorded session.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct AgentSession {
    /// Sessions with the same number share that many leading tokens.
    #[serde(default)]
    pub tool_tokens: u32,
    /// The requests in order.
    pub turns: Vec<AgentTurn>,
}

/// One request of a recorded session.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct AgentTurn {
    /// Seconds since the previous response.
    pub pause_s: f64,
    /// Prompt tokens.
    pub input: u32,
    /// Output tokens.
    pub output: u32,
    /// Anthropic's stop reason.
    #[serde(default)]
    pub stop: String,
    /// The prompt as runs of `(first ID, count)`.
    pub blocks: Vec<(u32, u32)>,
}

/// Clients that each replay one session after another.
#[derive(Debug, Clone, Copy)]
pub struct AgentClients {
    /// Number of clients.
    pub count: usize,
    /// The clients start evenly over this time, each at a random turn.
    pub ramp_up: Duration,
    /// The clients have turns for at least this long.
    pub duration: Duration,
    /// The fraction of all requests, below 1, that are short chats unrelated to any session.
    pub chat_fraction: f64,
}

/// Reads recorded sessions.
///
/// # Errors
/// Fails if the file is unreadable or malformed, or has no usable turn.
pub fn read_agent_sessions(path: &Path) -> Result<Vec<AgentSession>, TraceError> {
    let parse = |_, line: &str| {
        let mut session: AgentSession = serde_json::from_str(line).map_err(RecordError::Json)?;
        for turn in &session.turns {
            if !(0.0..=1e9).contains(&turn.pause_s) {
                return Err(RecordError::Pause(turn.pause_s));
            }
            if !(1..=MAX_PROMPT_TOKENS).contains(&turn.input) {
                return Err(RecordError::InputLength(turn.input));
            }
        }

        let mut turns = session.turns.iter();
        let first_too_long = turns.position(|turn| turn.input > MAX_INPUT_TOKENS);
        session.turns.truncate(first_too_long.unwrap_or(usize::MAX));
        Ok(Some(session).filter(|session| !session.turns.is_empty()))
    };
    read_lines(
        path,
        "turns, each with pause_s, input, output and blocks",
        parse,
    )
}

/// Builds the requests of `clients`, with sessions drawn from `sessions`, which must not be empty.
pub fn replay_sessions(
    sessions: &[AgentSession],
    clients: AgentClients,
    seed: u64,
) -> Vec<TraceRequest> {
    let mut trace = Vec::new();
    for client in 0..clients.count {
        let start = clients
            .ramp_up
            .mul_f64(client as f64 / clients.count as f64);
        let mut previous = None;
        let mut elapsed = start;

        for (id, session, turn) in client_turns(sessions, mix(seed, client as u64)) {
            let pause = Duration::from_secs_f64(turn.pause_s).min(MAX_PAUSE);
            let ending = match turn.stop.as_str() {
                "tool_use" => TurnEnding::ToolCall,
                _ => TurnEnding::Answer,
            };
            trace.push(TraceRequest {
                arrival_offset: previous.map_or(start, |_| pause),
                prompt_tokens: turn.input,
                output_tokens: turn.output.clamp(1, MAX_OUTPUT_TOKENS),
                segments: prompt_segments(id, session.tool_tokens, turn),
                dependencies: previous.into_iter().collect(),
                kind: RequestKind::AgentTurn(ending),
            });

            // The floor bounds the trace of a file without pauses.
            elapsed += previous.map_or(Duration::ZERO, |_| pause.max(Duration::from_millis(100)));
            previous = Some(trace.len() - 1);
            if elapsed > clients.duration {
                break;
            }
        }
    }

    add_chats(&mut trace, clients.chat_fraction, seed);
    trace
}

/// Iterates without end over one client's turns, each with its session and a unique ID for that.
fn client_turns(
    sessions: &[AgentSession],
    seed: u64,
) -> impl Iterator<Item = (u64, &AgentSession, &AgentTurn)> {
    (0..).flat_map(move |number| {
        let id = mix(seed, number);
        let session = &sessions[(id % sessions.len() as u64) as usize];
        let skipped = match number {
            0 => mix(id, 0) % session.turns.len() as u64,
            _ => 0,
        };
        let turns = session.turns[skipped as usize..].iter();
        turns.map(move |turn| (id, session, turn))
    })
}

/// A run's tokens depend only on its first ID, so a run that grows keeps its prefix.
fn prompt_segments(session: u64, tool_tokens: u32, turn: &AgentTurn) -> Vec<PromptSegment> {
    let mut segments = Vec::new();
    let mut remaining = turn.input;
    let mut push = |id, tokens: u32| {
        let tokens = tokens.min(remaining);
        remaining -= tokens;
        segments.extend((tokens > 0).then_some(PromptSegment { id, tokens }));
    };

    for (index, &(first, count)) in turn.blocks.iter().enumerate() {
        let tokens = count.saturating_mul(TOKENS_PER_ID);
        let is_start = index == 0 && first <= 1;
        let shared = if is_start { tool_tokens.min(tokens) } else { 0 };
        push(mix(0, tool_tokens.into()), shared);
        push(mix(session, first.into()), tokens - shared);
    }
    push(mix(!session, turn.input.into()), u32::MAX);
    segments
}

/// Attaches chats to evenly spaced turns, so that their share holds at any throughput.
fn add_chats(trace: &mut Vec<TraceRequest>, fraction: f64, seed: u64) {
    let num_turns = trace.len();
    let num_chats = (num_turns as f64 * fraction / (1.0 - fraction)) as usize;
    for chat in 0..num_chats {
        let id = mix(!seed, chat as u64);
        trace.push(TraceRequest {
            arrival_offset: Duration::from_millis(id % MAX_CHAT_DELAY_MS),
            prompt_tokens: CHAT_PROMPT_TOKENS,
            output_tokens: CHAT_OUTPUT_TOKENS,
            segments: vec![PromptSegment {
                id,
                tokens: CHAT_PROMPT_TOKENS,
            }],
            dependencies: vec![chat * num_turns / num_chats],
            kind: RequestKind::Chat,
        });
    }
}
