//! Splits the deltas of one choice into consecutive blocks of reasoning, text and tool calls.
//!
//! A block cannot be reopened, and deltas do not mark the end of a tool call. Text that follows the
//! start of a call is therefore held until the next call or the end of the output.

use std::mem::take;

use starling_protocol::generate::GenerateError;
use starling_protocol::pass_through::ToolCallChunk;

use crate::chat::parse::ChoiceFinishReason::{Length, Stop};
use crate::chat::parse::output::delta::are_arguments_whole;
use crate::chat::parse::{AggregatedOutput, ChoiceDelta};
use crate::error::{ApiError, RequestError};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Block {
    Reasoning,
    Text,
    ToolCall {
        index: u32,
        id: Option<String>,
        name: String,
    },
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum BlockEvent {
    /// Ends the open block, if any, and starts another.
    Start(Block),
    /// Extends the open block.
    Append(String),
    /// Ends the open block, a call whose arguments are cut or malformed.
    Abandon,
}

#[derive(Default)]
pub(crate) struct BlockSplitter {
    open: Option<Block>,
    /// The arguments so far, until the open call has been checked.
    arguments: Option<String>,
    reasoning: String,
    text: String,
    /// Whether `text` holds more than whitespace. Whitespace around tool calls is not a block.
    has_text: bool,
    /// Whether arguments arrived for a call whose block had ended.
    interleaved: bool,
    events: Vec<BlockEvent>,
}

impl BlockSplitter {
    pub(crate) fn push(&mut self, delta: &ChoiceDelta) -> Vec<BlockEvent> {
        self.reasoning.push_str(&delta.reasoning);
        self.text.push_str(&delta.text);
        self.has_text |= !delta.text.trim().is_empty();

        for call in &delta.tool_calls {
            if let Some(name) = call.name.clone() {
                if self.arguments.take_if(|it| it.trim().is_empty()).is_some() {
                    self.append("{}".to_owned());
                }
                self.end_call(false);
                self.flush();
                self.text.clear();
                self.arguments = Some(String::new());
                self.start(Block::ToolCall {
                    index: call.index,
                    id: call.id.clone(),
                    name,
                });
            }
            let is_open = self.open_call() == Some(call.index);
            if let Some(arguments) = self.arguments.as_mut().filter(|_| is_open) {
                arguments.push_str(&call.arguments);
                self.append(call.arguments.clone());
            } else {
                // A call without arguments gets its `{}` at the end of the output.
                self.interleaved |= !matches!(call.arguments.as_str(), "" | "{}");
            }
        }

        let finished = delta.finish_reason.is_some();
        if finished {
            // An engine's parser may have closed the brackets of the call that a cut has ended.
            let is_cut = delta.finish_reason == Some(Length)
                || (delta.finish_reason == Some(Stop) && delta.stop_reason.is_some());
            self.end_call(is_cut && !self.has_text);
        }
        if finished || self.open_call().is_none() {
            self.flush();
        }

        // Clients expect at least one block.
        if finished && self.open.is_none() {
            self.has_text = true;
            self.flush();
        }

        take(&mut self.events)
    }

    /// Returns an error if the blocks do not represent the whole output.
    pub(crate) fn error(&self) -> Option<ApiError> {
        self.interleaved.then(|| {
            let message = "the engine interleaved several tool calls; retry without `stream`";
            RequestError::from(GenerateError::Internal(message.into())).to_api_error()
        })
    }

    fn open_call(&self) -> Option<u32> {
        match self.open {
            Some(Block::ToolCall { index, .. }) => Some(index),
            _ => None,
        }
    }

    fn end_call(&mut self, is_cut: bool) {
        let arguments = self.arguments.take();
        if arguments.is_some_and(|arguments| is_cut || !are_arguments_whole(&arguments)) {
            self.events.push(BlockEvent::Abandon);
        }
    }

    fn flush(&mut self) {
        if !self.reasoning.is_empty() {
            self.start(Block::Reasoning);
            let reasoning = take(&mut self.reasoning);
            self.append(reasoning);
        }
        if take(&mut self.has_text) || self.open == Some(Block::Text) {
            self.start(Block::Text);
            let text = take(&mut self.text);
            self.append(text);
        }
    }

    fn start(&mut self, block: Block) {
        if self.open.as_ref() != Some(&block) {
            self.open = Some(block.clone());
            self.events.push(BlockEvent::Start(block));
        }
    }

    fn append(&mut self, text: String) {
        if !text.is_empty() {
            self.events.push(BlockEvent::Append(text));
        }
    }
}

/// Converts the only choice of a complete output to a single delta.
pub(crate) fn into_delta(mut output: AggregatedOutput) -> ChoiceDelta {
    let choice = output.outputs.pop().unwrap_or_default();
    let calls = (0..)
        .zip(choice.tool_calls)
        .map(|(index, call)| ToolCallChunk {
            index,
            name: Some(call.name),
            arguments: call.arguments,
            id: call.id,
        });
    ChoiceDelta {
        text: choice.text,
        reasoning: choice.reasoning,
        tool_calls: calls.collect(),
        logprobs: choice.logprobs,
        finish_reason: choice.finish_reason,
        stop_reason: choice.stop_reason,
        ..ChoiceDelta::default()
    }
}

#[cfg(test)]
mod tests {
    use super::BlockEvent::{Append, Start};
    use super::*;
    use crate::chat::parse::ChoiceFinishReason;

    fn call(index: u32, name: Option<&str>, arguments: &str) -> ChoiceDelta {
        let call = ToolCallChunk {
            index,
            name: name.map(Into::into),
            arguments: arguments.into(),
            id: None,
        };
        ChoiceDelta {
            tool_calls: vec![call],
            ..ChoiceDelta::default()
        }
    }

    fn last(text: &str) -> ChoiceDelta {
        ChoiceDelta {
            text: text.into(),
            finish_reason: Some(ChoiceFinishReason::Stop),
            ..ChoiceDelta::default()
        }
    }

    #[test]
    fn text_does_not_split_a_tool_call() {
        let mut splitter = BlockSplitter::default();
        splitter.push(&call(0, Some("f"), "{"));
        let mixed = ChoiceDelta {
            text: "a".into(),
            ..call(0, None, "}")
        };
        assert_eq!(splitter.push(&mixed), [Append("}".into())]);
        assert_eq!(
            splitter.push(&last("b")),
            [Start(Block::Text), Append("ab".into())]
        );
    }

    #[test]
    fn whitespace_is_a_block_only_if_there_is_no_other() {
        let events = BlockSplitter::default().push(&last("\n"));
        assert_eq!(events, [Start(Block::Text), Append("\n".into())]);
        let mut splitter = BlockSplitter::default();
        splitter.push(&call(0, Some("f"), "{}"));
        assert_eq!(splitter.push(&last("\n")), []);
    }

    #[test]
    fn only_a_call_with_invalid_arguments_is_abandoned() {
        let mut splitter = BlockSplitter::default();
        splitter.push(&call(0, Some("f"), " "));
        assert_eq!(
            splitter.push(&call(1, Some("g"), "{"))[0],
            Append("{}".into())
        );
        assert_eq!(
            splitter.push(&call(2, Some("h"), "{}"))[0],
            BlockEvent::Abandon
        );
        assert_eq!(splitter.push(&call(0, None, "{}")), []);
        assert_eq!(splitter.push(&last("")), []);
        assert!(splitter.error().is_none());
    }

    #[test]
    fn interleaved_tool_calls_are_an_error() {
        let mut splitter = BlockSplitter::default();
        splitter.push(&call(0, Some("f"), "{"));
        splitter.push(&call(1, Some("g"), "{"));
        assert_eq!(splitter.push(&call(0, None, "}")), []);
        assert!(splitter.error().is_some());
    }
}
