//! Drops the oldest messages of a conversation, for `truncation: auto`.
//!
//! The system message and the last turn stay. A cut never separates a call from its results, and a
//! turn that loses its first calls keeps its user message, without which templates fail.

use serde_json::Value;

use crate::chat::validate::json_parser::heap_bytes;

/// Returns whether [`drop_oldest`] would drop anything.
pub(super) fn can_drop(messages: &[Value]) -> bool {
    (first_droppable(messages) + 1..messages.len()).any(|index| may_cut_before(messages, index))
}

/// Drops at least an eighth of `messages`, or as much as it may.
///
/// The amount is a power of two, so that a growing conversation is cut at the same places for many
/// turns, and its prefix stays cached.
pub(super) fn drop_oldest(messages: &mut Vec<Value>) {
    let start = first_droppable(messages);
    let total: usize = messages[start..].iter().map(heap_bytes).sum();
    let target = (total / 8).next_power_of_two();

    // The first message that stays, and the earlier user message that stays with it.
    let mut cut = None;
    let mut last_user = None;
    let mut bytes = 0;
    for (index, message) in messages.iter().enumerate().skip(start) {
        let is_user = message["role"] == "user";
        if index > start && may_cut_before(messages, index) {
            let kept = last_user.filter(|_| !is_user);
            cut = Some((index, kept));
            if bytes - kept.map_or(0, |user: usize| heap_bytes(&messages[user])) >= target {
                break;
            }
        }
        if is_user {
            last_user = Some(index);
        }
        bytes += heap_bytes(message);
    }

    if let Some((end, kept)) = cut {
        let user = kept.map(|user| messages[user].take());
        messages.splice(start..end, user);
    }
}

fn first_droppable(messages: &[Value]) -> usize {
    usize::from(
        messages
            .first()
            .is_some_and(|first| first["role"] == "system"),
    )
}

/// Returns whether the message at `index`, which is not the first, starts a turn or a step of one.
fn may_cut_before(messages: &[Value], index: usize) -> bool {
    let role = &messages[index]["role"];
    role == "user" || (role == "assistant" && messages[index - 1]["role"] == "tool")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns each stage of a conversation whose messages are named by their role's initial and a digit.
    fn stages(names: &str) -> Vec<String> {
        let roles = ["system", "user", "assistant", "tool"];
        let message = |name: &str| {
            let role = roles.iter().find(|role| role.starts_with(&name[..1]));
            json!({"role": role, "name": name, "content": "a".repeat(3_000)})
        };
        let mut messages: Vec<_> = names.split(' ').map(message).collect();

        let mut stages = Vec::new();
        while can_drop(&messages) {
            drop_oldest(&mut messages);
            let names: Vec<_> = messages
                .iter()
                .filter_map(|it| it["name"].as_str())
                .collect();
            stages.push(names.join(" "));
        }
        stages
    }

    #[test]
    fn whole_turns_go_first_to_last() {
        assert_eq!(stages("s0 u1 a1 u2 a2 u3"), ["s0 u2 a2 u3", "s0 u3"]);
        assert!(stages("s0 u1").is_empty());
        assert!(stages("s0").is_empty());
    }

    #[test]
    fn tool_loop_keeps_its_task_and_each_calls_results() {
        assert_eq!(
            stages("u1 a1 t1 t2 a2 t3 a3 t4"),
            ["u1 a2 t3 a3 t4", "u1 a3 t4"]
        );
    }
}
