//! Parse: converts output tokens into text, reasoning and tool calls.
//!
//! Invariant: text, logprobs, finish reasons and token counts do not depend on how the worker
//! groups tokens into stream messages (frames).

pub mod aggregator;
pub mod choice;
pub mod detokenize;
pub mod message_parser;
pub mod output;
pub(crate) mod parser_choice;
pub mod prompt_output;
pub mod reasoning_parser;
mod stray_tag;
mod tag_scanner;
pub mod tool_parsers;

pub use aggregator::{AggregatedOutput, ChoiceOutput, FrameDecoder, FrameError, ToolCall};
pub use choice::{ChoiceDecoder, PostprocessConfig};
pub use detokenize::Detokenizer;
pub use detokenize::token_table::TokenDecoder;
pub use message_parser::MessageParserConfig;
pub use output::delta::{ChoiceDelta, ChoiceFinishReason, LogprobEntry, PromptDetails};
pub use output::output_options::OutputOptions;
pub use output::rollout::RolloutDetails;
pub use output::usage::{RequestTiming, Usage};
pub use prompt_output::PromptOutput;
