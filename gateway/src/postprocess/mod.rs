//! From tokens to the text a client reads. Pure: no I/O, no clock, no randomness.
//!
//! One rule holds for everything here: cut the same tokens into frames in any way, and the text, the
//! log-probabilities, the finish reasons and the counts come out the same.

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

pub use delta::CallPiece;
pub use choice::ChoiceText;
pub use delta::Finish;
pub use delta::Piece;
pub use choice::TextRules;
pub use delta::TokenEntry;
pub use detokenize::Detokenizer;
pub use aggregator::Answer;
pub use aggregator::Answers;
pub use aggregator::FrameFault;
pub use aggregator::ToolCall;
pub use aggregator::Transcript;
pub use message_parser::MessageRules;
pub use token_table::Decoding;
pub use usage::Usage;

/// The name of no parser.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("there is no parser of this name")]
pub struct UnknownParser;
