//! Finds the name that a client gives its session in a header.
//!
//! A name is only a routing hint, so no value fails a request.

use hyper::HeaderMap;

use crate::chat::request::session::normalize_name;

const DYNAMO_SESSION: &str = "x-dynamo-session-id";
/// `true` on the last request of a session, whichever header names the session.
const DYNAMO_FINAL: &str = "x-dynamo-session-final";
const CLAUDE_CODE_SESSION: &str = "x-claude-code-session-id";
/// Sent by a subagent, along with the session of its parent.
const CLAUDE_CODE_AGENT: &str = "x-claude-code-agent-id";
/// Codex's `session-id` is not listed, because a thread is the unit that has one history.
const CODEX_THREAD: &str = "thread-id";
const OPENCODE_SESSION: &str = "x-opencode-session-id";

/// Returns the session's name from the first header that has one. `configured` must be lowercase.
pub(crate) fn name_from_headers(headers: &HeaderMap, configured: &str) -> Option<String> {
    let value = |name: &str| {
        let bytes = headers.get(name)?.as_bytes();
        (!bytes.is_empty()).then_some(bytes)
    };
    let name = |header: &str| normalize_name(value(header)?);
    let claude_code = || {
        let session = value(CLAUDE_CODE_SESSION)?;
        match value(CLAUDE_CODE_AGENT) {
            Some(agent) => normalize_name(&[session, agent].join(&b'/')),
            None => normalize_name(session),
        }
    };

    name(configured)
        .or_else(|| name(DYNAMO_SESSION))
        .or_else(claude_code)
        .or_else(|| name(CODEX_THREAD))
        .or_else(|| name(OPENCODE_SESSION))
}

/// Returns whether the client marks the request as the last of its session.
pub(crate) fn is_final_turn(headers: &HeaderMap) -> bool {
    let value = headers.get(DYNAMO_FINAL);
    value.is_some_and(|value| value == "1" || value.as_bytes().eq_ignore_ascii_case(b"true"))
}
