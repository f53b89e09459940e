//! Converts output tokens into text, reasoning and tool calls.
//!
//! Invariant: text, logprobs, finish reasons and token counts do not depend on how the worker
//! groups tokens into stream messages (frames).

pub mod aggregator;
pub mod choice;
pub mod delta;
pub mod detokenize;
pub mod message_parser;
pub mod output_options;
pub mod prompt_output;
pub mod reasoning_parser;
pub mod rollout;
pub mod stop_strings;
mod stray_tag;
mod tag_scanner;
pub mod token_table;
pub mod tool_parsers;
pub mod usage;

pub use aggregator::{AggregatedOutput, ChoiceOutput, FrameDecoder, FrameError, ToolCall};
pub use choice::{ChoiceDecoder, PostprocessConfig};
pub use delta::{ChoiceDelta, ChoiceFinishReason, LogprobEntry, PromptDetails};
pub use detokenize::Detokenizer;
pub use message_parser::MessageParserConfig;
pub use output_options::OutputOptions;
pub use prompt_output::PromptOutput;
pub use rollout::RolloutDetails;
pub use token_table::TokenDecoder;
pub use usage::{RequestTiming, Usage};
