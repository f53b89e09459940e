//! Splits the deltas of one choice into consecutive blocks of reasoning, text and tool calls.
//!
//! A block cannot be reopened, and deltas do not mark the end of a tool call. Text that follows the
//! start of a call is therefore held until the next call or the end of the output.

use std::mem::take;

use starling_protocol::generate::GenerateError;
use starling_protocol::pass_through::ToolCallChunk;

use crate::error::{ApiError, RequestError};
use crate::postprocess::{AggregatedOutput, ChoiceDelta};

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
}

#[derive(Default)]
pub(crate) struct BlockSplitter {
    open: Option<Block>,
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
                self.flush();
                self.text.clear();
                self.start(Block::ToolCall {
                    index: call.index,
                    id: call.id.clone(),
                    name,
                });
            }
            if self.open_call() == Some(call.index) {
                self.append(call.arguments.clone());
            } else {
                self.interleaved |= !call.arguments.is_empty();
            }
        }

        let finished = delta.finish_reason.is_some();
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
    use crate::postprocess::ChoiceFinishReason;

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
    fn interleaved_tool_calls_are_an_error() {
        let mut splitter = BlockSplitter::default();
        splitter.push(&call(0, Some("f"), "{"));
        splitter.push(&call(1, Some("g"), "{"));
        assert_eq!(splitter.push(&call(0, None, "}")), []);
        assert!(splitter.error().is_some());
    }
}
