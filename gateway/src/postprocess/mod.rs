//! Converts output tokens into text, reasoning and tool calls.
//!
//! Invariant: text, logprobs, finish reasons and token counts do not depend on how the tokens are
//! split into frames.

pub mod delta;
pub mod choice;
pub mod detokenize;
pub mod aggregator;
mod tag_scanner;
pub mod message_parser;
pub mod reasoning_parser;
pub mod stop_strings;
pub mod token_table;
pub mod tool_parsers;
pub mod usage;

pub use delta::ToolCallDelta;
pub use choice::ChoiceDecoder;
pub use delta::ChoiceFinishReason;
pub use delta::ChoiceDelta;
pub use choice::PostprocessConfig;
pub use delta::LogprobEntry;
pub use detokenize::Detokenizer;
pub use aggregator::ChoiceOutput;
pub use aggregator::FrameDecoder;
pub use aggregator::FrameError;
pub use aggregator::ToolCall;
pub use aggregator::AggregatedOutput;
pub use message_parser::MessageParserConfig;
pub use token_table::TokenDecoder;
pub use usage::Usage;

/// An unrecognized tool call or reasoning parser name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("unknown parser name")]
pub struct UnknownParser;
