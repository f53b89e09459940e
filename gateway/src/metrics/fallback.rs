//! Counts and logs the cases in which the gateway adapts a request or repairs a model's output.

use std::cell::Cell;

use starling_metrics::Metric;

thread_local! {
    static IS_MUTED: Cell<bool> = const { Cell::new(false) };
}

/// Keeps the current thread from recording fallbacks until it is dropped.
pub(crate) struct MuteGuard(());

impl MuteGuard {
    pub(crate) fn new() -> Self {
        IS_MUTED.set(true);
        Self(())
    }
}

impl Drop for MuteGuard {
    fn drop(&mut self) {
        IS_MUTED.set(false);
    }
}

/// The `kind` label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum Fallback {
    /// An error in the syntax of a tool call was corrected.
    ToolCallRepaired,
    /// A call that had already started was left with incomplete arguments.
    ToolCallMalformed,
    /// A call of a tool that the request does not declare was returned as content.
    ToolUndeclared,
    /// A closing reasoning tag was removed from the content.
    ReasoningTagRemoved,
    /// The engine processed a chat because the gateway has no parser for its reasoning.
    ReasoningPassThrough,
    /// The engine processed a chat because its media cannot take the token path.
    MediaPassThrough,
    /// The arguments of a past call were not a JSON object and became `{}`.
    HistoryArgumentsReplaced,
    /// Past messages were rewritten into a form that the chat template accepts.
    HistoryAdapted,
    /// The chat template rejects the requested reasoning effort.
    ReasoningEffortMapped,
    /// The engine cannot enforce a thinking budget.
    ThinkingBudgetDropped,
    /// A non-strict schema exceeded a limit, so some of its keywords are not enforced.
    SchemaRelaxed,
    /// The tools that were strict only by default could not be enforced.
    StrictDefaultDropped,
    /// A built-in tool, which no engine can run, was not offered to the model.
    BuiltInToolOmitted,
    /// Old messages were dropped for `truncation: auto`.
    HistoryTruncated,
    /// The output limit exceeded the remaining context.
    MaxTokensLowered,
    /// A response was returned with `"store": false`, although the request asked to store it.
    ResponseNotStored,
}

impl Fallback {
    pub(crate) fn record(self) {
        if IS_MUTED.get() {
            return;
        }

        let kind: &'static str = self.into();
        metrics::counter!(Metric::GatewayFallbacks.name(), "kind" => kind).increment(1);

        // The other kinds can recur on every request of a conversation.
        if matches!(self, Self::ToolCallMalformed | Self::ToolUndeclared) {
            tracing::warn!(kind, "the model generated an invalid tool call");
        } else {
            tracing::debug!(kind, "the gateway applied a fallback");
        }
    }
}
