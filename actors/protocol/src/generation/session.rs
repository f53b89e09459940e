//! Sessions: sequences of requests in which each prompt extends the previous one.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use serde::{Deserialize, Serialize};

/// How a session's turn ended, which helps to tell an agent from a person.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TurnEnding {
    /// The response called no tool, so the next turn probably waits for a person.
    #[default]
    Answer,
    /// The response was a plain completion, in which tool calls cannot be recognized.
    RawText,
    /// The response called a tool.
    ToolCall,
    /// The client declared this turn to be its last.
    SessionEnd,
}

/// Passes a [`TurnEnding`] from the gateway's output parser to the client that reports the request's
/// outcome. Clones share the value.
#[derive(Debug, Clone, Default)]
pub struct SharedTurnEnding(Arc<AtomicU8>);

impl SharedTurnEnding {
    /// Records an ending. The later variant wins, so a tool call does not undo the end of a session.
    pub fn record(&self, ending: TurnEnding) {
        self.0.fetch_max(ending as u8, Ordering::Relaxed);
    }

    /// Returns the ending recorded so far.
    pub fn get(&self) -> TurnEnding {
        let value = self.0.load(Ordering::Relaxed);
        let endings = [
            TurnEnding::RawText,
            TurnEnding::ToolCall,
            TurnEnding::SessionEnd,
        ];
        endings
            .into_iter()
            .find(|ending| *ending as u8 == value)
            .unwrap_or_default()
    }
}

/// A session as of one of its turns. Field names are part of the public JSON output.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct SessionRecord {
    /// The client's name for the session. Without one, `~` and the end of the first request's ID.
    pub name: String,
    /// The number of this turn, from 1.
    pub turn: u32,
    /// Time from the end of the previous turn to the arrival of this one.
    pub pause_ms: f64,
    /// How long this turn waited for KV memory.
    pub waited_ms: f64,
    /// How long all turns, including this one, waited for KV memory.
    pub total_waited_ms: f64,
    /// Prompt tokens of all turns, including this one.
    pub prompt_tokens: u64,
    /// The part of `prompt_tokens` that the router expected to be reused from a cache.
    pub cached_tokens: u64,
}
