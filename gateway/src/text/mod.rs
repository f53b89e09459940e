//! From tokens to the text a client reads. Pure: no I/O, no clock, no randomness.
//!
//! One rule holds for everything here: cut the same tokens into frames in any way, and the text, the
//! log-probabilities, the finish reasons and the counts come out the same.

pub mod choice;
pub mod detokenize;
pub mod fold;
mod marks;
pub mod message;
pub mod reasoning;
pub mod stop;
pub mod table;
pub mod tools;
pub mod usage;

pub use choice::CallPiece;
pub use choice::ChoiceText;
pub use choice::Finish;
pub use choice::Piece;
pub use choice::TextRules;
pub use choice::TokenEntry;
pub use detokenize::Detokenizer;
pub use fold::Answer;
pub use fold::Answers;
pub use fold::FrameFault;
pub use fold::ToolCall;
pub use fold::Transcript;
pub use message::MessageRules;
pub use table::Decoding;
pub use usage::Usage;

/// The name of no parser.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("there is no parser of this name")]
pub struct UnknownParser;
