//! Structured output constraints, with the size and complexity checks that run before grammar compilation.

pub(crate) mod complexity;

use serde::Deserialize;
use serde::Serialize;
use thiserror::Error;

/// Longest guide, bytes of all its texts.
pub const BYTES_MAX: usize = 64 << 10;

/// What an answer must look like, as a whole. It may end where the form is complete, and ends when nothing more can follow.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Guide {
    /// JSON by this schema, its text; properties come in the schema's order. White space between values is one space or a new line.
    Schema(String),
    /// Any JSON object.
    Object,
    /// Text that this regular expression matches from beginning to end.
    Regex(String),
    /// One of these texts.
    Choice(Vec<String>),
    /// Text by a context-free grammar in Lark's notation. `%json {…}` in a rule stands for JSON by that schema.
    Grammar(String),
}

/// Why a guide cannot be followed.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum GuideError {
    /// The request is at fault: no other engine would do better.
    #[error("{0}")]
    Wrong(String),
    /// There was no memory to compile it; another worker may have some.
    #[error("{0}")]
    NoMemory(String),
    /// Too many wait for the compiler.
    #[error("{waiting} guides wait to be compiled, the limit is {limit}")]
    Busy {
        /// Now waiting.
        waiting: usize,
        /// The bound.
        limit: usize,
    },
}

impl Guide {
    /// Checks the size and complexity limits.
    ///
    /// # Errors
    /// What is too large, or missing.
    pub fn check(&self) -> Result<(), GuideError> {
        if *self == Self::Choice(Vec::new()) {
            return Err(GuideError::Wrong("there is nothing to choose from".to_owned()));
        }
        let bytes = self.bytes();
        if bytes > BYTES_MAX {
            return Err(GuideError::Wrong(format!("it has {bytes} bytes, at most {BYTES_MAX} are possible")));
        }
        match self {
            Self::Schema(text) | Self::Regex(text) => complexity::check(text, false),
            Self::Grammar(text) => complexity::check(text, true),
            Self::Choice(_) | Self::Object => Ok(()),
        }
    }

    /// Size of the constraint text in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Self::Schema(text) | Self::Regex(text) | Self::Grammar(text) => text.len(),
            // Each choice costs something, however short.
            Self::Choice(texts) => texts.iter().map(|text| text.len() + 1).sum(),
            Self::Object => 0,
        }
    }
}
