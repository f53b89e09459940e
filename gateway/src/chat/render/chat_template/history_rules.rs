//! Detects the past turns that a chat template rejects although a model or a client produces them,
//! and rewrites such turns.

use std::collections::{HashMap, VecDeque};

use serde_json::{Value as Json, json};
use twox_hash::XxHash3_64;

use crate::metrics::fallback::Fallback;

const SHORT_ID_LENGTH: usize = 9;
const PROBE_TEXT: &str = "starling late instruction";

/// The restrictions of one template. The default has none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct HistoryRules {
    /// Call IDs must have nine characters, as in Mistral's templates.
    needs_short_ids: bool,
    /// A message may have only one call, as in Llama 3's templates.
    needs_single_calls: bool,
    /// A user message may not follow a call directly.
    needs_tool_results: bool,
    /// An assistant message without calls may not be empty.
    needs_assistant_text: bool,
    /// The template drops or rejects a system message that is not the first.
    needs_leading_system: bool,
}

impl HistoryRules {
    /// `render` returns the prompt for normalized messages, or `None` if the template rejects them.
    pub(crate) fn probe(render: impl Fn(Vec<Json>) -> Option<String>) -> Self {
        let message = |role: &str, text: &str| json!({"role": role, "content": text});
        let user = || message("user", "text");
        let calls = |ids: &[&str]| {
            let function = json!({"name": "f", "arguments": {}});
            let call = |id: &&str| json!({"id": id, "type": "function", "function": function});
            let calls: Vec<_> = ids.iter().map(call).collect();
            json!({"role": "assistant", "content": null, "tool_calls": calls})
        };
        let accepts = |messages: Vec<Json>| render(messages).is_some();
        let accepts_ids = |ids: &[&str]| {
            let results = ids.iter().map(|id| tool_result(&json!(id), "text"));
            accepts([user(), calls(ids)].into_iter().chain(results).collect())
        };
        let accepts_answer = |text| accepts(vec![user(), message("assistant", text), user()]);

        let ids = ["a1b2c3d4e", "f5g6h7i8j"];
        let accepts_call = accepts_ids(&ids[..1]);
        let late_system = vec![
            user(),
            message("assistant", "text"),
            message("system", PROBE_TEXT),
            user(),
        ];
        Self {
            needs_short_ids: accepts_call && !accepts_ids(&["call_0123456789"]),
            needs_single_calls: accepts_call && !accepts_ids(&ids),
            needs_tool_results: accepts_call && !accepts(vec![user(), calls(&ids[..1]), user()]),
            needs_assistant_text: !accepts_answer("") && accepts_answer(" "),
            needs_leading_system: !render(late_system)
                .is_some_and(|text| text.contains(PROBE_TEXT)),
        }
    }

    /// Rewrites the messages that break a rule.
    pub(crate) fn apply(self, messages: &mut Vec<Json>) {
        if self == Self::default() {
            return;
        }

        let mut is_adapted = false;
        let mut rest = VecDeque::from(std::mem::take(messages));
        messages.reserve(rest.len());
        while let Some(mut message) = rest.pop_front() {
            if self.needs_leading_system && message["role"] == "system" && !messages.is_empty() {
                is_adapted = true;
                append_instruction(messages, message);
                continue;
            }

            if self.needs_single_calls {
                is_adapted |= split_calls(&mut message, &mut rest);
            }
            if self.needs_tool_results {
                is_adapted |= add_missing_results(&message, &mut rest);
            }
            if self.needs_short_ids {
                is_adapted |= shorten_ids(&mut message);
            }
            if self.needs_assistant_text && is_empty_answer(&message) {
                is_adapted = true;
                message["content"] = " ".into();
            }
            messages.push(message);
        }

        if is_adapted {
            Fallback::HistoryAdapted.record();
        }
    }
}

fn tool_result(id: &Json, text: &str) -> Json {
    json!({"role": "tool", "content": text, "tool_call_id": id})
}

fn is_empty_answer(message: &Json) -> bool {
    message["role"] == "assistant"
        && message["tool_calls"].is_null()
        && message["content"].as_str().is_none_or(str::is_empty)
}

/// Adds a late system message to the message before it. A new user turn would make some templates
/// drop the reasoning of the tool calls before it.
fn append_instruction(messages: &mut Vec<Json>, mut instruction: Json) {
    let previous = messages
        .last_mut()
        .filter(|last| last["role"] != "assistant");
    if let Some(Json::String(text)) = previous.map(|last| &mut last["content"]) {
        text.extend(["\n\n", instruction["content"].as_str().unwrap_or_default()]);
    } else {
        instruction["role"] = "user".into();
        messages.push(instruction);
    }
}

/// Moves each call after the first to a message of its own, so that calls and results alternate.
fn split_calls(message: &mut Json, rest: &mut VecDeque<Json>) -> bool {
    let calls = message.get_mut("tool_calls").and_then(Json::as_array_mut);
    let Some(calls) = calls.filter(|calls| calls.len() > 1) else {
        return false;
    };
    let later_calls = calls.split_off(1);

    // Results are matched to calls by ID, and otherwise stay in order.
    let num_results = rest
        .iter()
        .take_while(|next| next["role"] == "tool")
        .count();
    let mut results: Vec<_> = rest.drain(..num_results).collect();
    let ids = calls
        .iter()
        .chain(&later_calls)
        .map(|call| call["id"].as_str());
    let positions: HashMap<_, usize> = ids.zip(0..).collect();
    results.sort_by_cached_key(|result| positions.get(&result["tool_call_id"].as_str()).copied());

    let mut results = results.into_iter();
    let mut turns = Vec::from_iter(results.next());
    for call in later_calls {
        turns.push(json!({"role": "assistant", "content": null, "tool_calls": [call]}));
        turns.extend(results.next());
    }
    for turn in turns.into_iter().chain(results).rev() {
        rest.push_front(turn);
    }
    true
}

/// Adds empty results for calls that the client did not run, such as a truncated one.
fn add_missing_results(message: &Json, rest: &mut VecDeque<Json>) -> bool {
    let is_before_user = rest.front().is_some_and(|next| next["role"] == "user");
    let Some(calls) = message["tool_calls"].as_array().filter(|_| is_before_user) else {
        return false;
    };
    for call in calls.iter().rev() {
        rest.push_front(tool_result(&call["id"], ""));
    }
    true
}

/// Replaces IDs with a hash, so that a call and its result still match.
fn shorten_ids(message: &mut Json) -> bool {
    let mut is_changed = false;
    let mut shorten = |id: &mut Json| {
        let text = id.as_str().unwrap_or_default();
        if text.len() != SHORT_ID_LENGTH || !text.is_ascii() {
            let hash = format!("{:016x}", XxHash3_64::oneshot(text.as_bytes()));
            *id = hash[..SHORT_ID_LENGTH].into();
            is_changed = true;
        }
    };

    if message["role"] == "tool" {
        shorten(&mut message["tool_call_id"]);
    }
    let calls = message.get_mut("tool_calls").and_then(Json::as_array_mut);
    for call in calls.into_iter().flatten() {
        shorten(&mut call["id"]);
    }
    is_changed
}
