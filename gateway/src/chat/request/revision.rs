//! The parts of a chat that its API lets the server give up, if the chat fails with them.

use serde_json::Value;

use super::extensions::{REASONING_BUDGET_FIELD, remove_extra_param};
use super::{ChatRequest, truncation};
use crate::metrics::fallback::Fallback;

/// A change to a chat for another attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Revision {
    /// For an engine that cannot enforce a budget.
    DropReasoningBudget,
    /// For an engine that cannot enforce the schemas of tools.
    DropDefaultStrict,
    /// Drops the oldest messages.
    Truncate,
}

/// The revisions that the client's API allows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RevisionPolicy {
    /// Whether the API defines the reasoning budget as a target, not as a limit.
    pub(crate) is_budget_optional: bool,
    /// The positions of the tools that are strict only because that is the API's default.
    pub(crate) strict_by_default: Vec<usize>,
    pub(crate) truncates: bool,
}

/// Returns the revisions that `chat` allows, and that would change it.
pub(super) fn list(chat: &ChatRequest) -> Vec<Revision> {
    let policy = &chat.revision_policy;
    let mut revisions = Vec::new();
    if policy.is_budget_optional && chat.params.extra.contains(REASONING_BUDGET_FIELD) {
        revisions.push(Revision::DropReasoningBudget);
    }
    if !policy.strict_by_default.is_empty() {
        revisions.push(Revision::DropDefaultStrict);
    }
    if policy.truncates && truncation::can_drop(&chat.messages) {
        revisions.push(Revision::Truncate);
    }
    revisions
}

pub(super) fn apply(chat: &mut ChatRequest, revision: Revision) {
    match revision {
        Revision::DropReasoningBudget => {
            remove_extra_param(&mut chat.params.extra, REASONING_BUDGET_FIELD);
            Fallback::ThinkingBudgetDropped.record();
        }
        Revision::DropDefaultStrict => {
            for position in std::mem::take(&mut chat.revision_policy.strict_by_default) {
                chat.tools.remove_strict(position);
            }
            Fallback::StrictDefaultDropped.record();
        }
        Revision::Truncate => {
            truncation::drop_oldest(&mut chat.messages);
            // The calls that remain are the latest ones.
            let num_dropped = chat.argument_texts.len() - count_calls(&chat.messages);
            chat.argument_texts.drain(..num_dropped);
            Fallback::HistoryTruncated.record();
        }
    }
}

fn count_calls(messages: &[Value]) -> usize {
    let lists = messages.iter().map(|message| &message["tool_calls"]);
    lists.filter_map(Value::as_array).map(Vec::len).sum()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::RequestLimits;

    fn parse(mut body: Value) -> ChatRequest {
        body["model"] = "m".into();
        if body["messages"].is_null() {
            body["messages"] = json!([{"role": "user", "content": "Hi"}]);
        }
        ChatRequest::parse(body.to_string().as_bytes(), &RequestLimits::default()).unwrap()
    }

    #[test]
    fn dropped_budget_leaves_reasoning_on_and_other_parameters_set() {
        let mut chat = parse(json!({"reasoning": {"max_tokens": 7}, "bad_words": ["a"]}));
        assert_eq!(list(&chat), [Revision::DropReasoningBudget]);

        apply(&mut chat, Revision::DropReasoningBudget);

        let expected = parse(json!({"reasoning": {"enabled": true}, "bad_words": ["a"]}));
        assert_eq!(chat.params.extra, expected.params.extra);
        assert_eq!(chat.template_kwargs, expected.template_kwargs);
        assert!(list(&chat).is_empty());
    }

    #[test]
    fn budget_that_is_also_a_limit_stays() {
        for mut body in [
            json!({"thinking_token_budget": 7}),
            json!({"nvext": {"max_thinking_tokens": 7}}),
        ] {
            body["reasoning"] = json!({"max_tokens": 7});
            assert!(list(&parse(body)).is_empty());
        }
    }

    #[test]
    fn dropped_default_leaves_a_tool_as_if_it_had_no_strict() {
        let with_strict = |strict: [Option<bool>; 2], choice| {
            let tool = |(name, strict)| json!({"type": "function", "function": {"name": name, "strict": strict}});
            let tools: Value = ["f", "g"].into_iter().zip(strict).map(tool).collect();
            parse(json!({"tools": tools, "tool_choice": choice}))
        };

        for choice in ["auto", "none"] {
            let mut chat = with_strict([Some(true); 2], choice);
            chat.revision_policy.strict_by_default = vec![1];
            apply(&mut chat, Revision::DropDefaultStrict);
            assert_eq!(chat, with_strict([Some(true), None], choice));
        }
    }

    #[test]
    fn truncation_keeps_each_call_with_its_arguments() {
        let turn = |number: u32| {
            let function = json!({"name": "f", "arguments": format!("{{\"turn\": {number}}}")});
            [
                json!({"role": "user", "content": "a"}),
                json!({"role": "assistant", "tool_calls": [{"function": function}]}),
                json!({"role": "tool", "content": "b"}),
            ]
        };
        let mut chat = parse(json!({"messages": ([turn(1), turn(2)].concat())}));
        chat.revision_policy.truncates = true;

        apply(&mut chat, Revision::Truncate);

        assert_eq!(chat.argument_texts, [r#"{"turn": 2}"#]);
        assert!(list(&chat).is_empty());
    }
}
