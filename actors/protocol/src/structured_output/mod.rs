//! Structured output constraints, with the size and complexity checks that run before grammar
//! compilation.

mod complexity;
pub mod conjunction;
pub mod format_pattern;
mod keywords;
pub mod recognizer;
pub(crate) mod regex_limits;
pub mod schema;
mod structural_tag;
pub mod xgrammar;

use std::collections::HashSet;

use complexity::{Budget, ComplexityError};
use serde::{Deserialize, Serialize};
pub use structural_tag::{Format, ReasoningBlock, StructuralTag, ValueSyntax};
use thiserror::Error;

/// Maximum total size of a constraint's text.
pub const MAX_CONSTRAINT_BYTES: usize = 64 << 10;

/// A constraint on the entire output. Generation may stop once the constraint is satisfied, and
/// must stop when no token can follow.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum StructuredOutput {
    /// JSON matching this JSON Schema, with properties in schema order. Whitespace between values
    /// is one space or a newline.
    Schema(String),
    /// Any JSON object.
    Object,
    /// Text that this regular expression matches from beginning to end.
    Regex(String),
    /// Exactly one of these strings.
    Choice(Vec<String>),
    /// Text matching this Lark grammar. `%json {…}` in a rule embeds a JSON Schema.
    Grammar(String),
    /// A combination of reasoning, tool calls and content, or a schema that is not strict.
    Tag(Box<StructuralTag>),
}

/// Why a structured output constraint was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum StructuredOutputError {
    /// The constraint is invalid; retrying on another worker would not help.
    #[error("{0}")]
    Invalid(String),
    /// Compilation ran out of memory; another worker may succeed.
    #[error("{0}")]
    OutOfMemory(String),
    /// The compilation queue is full.
    #[error("{waiting} grammars are queued for compilation; the limit is {limit}")]
    Busy {
        /// Current queue length.
        waiting: usize,
        /// Maximum queue length.
        limit: usize,
    },
}

impl StructuredOutputError {
    /// Returns the error for schemas that expand beyond the size limit.
    pub fn too_large() -> Self {
        Self::Invalid(format!(
            "the constraint exceeds the limit of {MAX_CONSTRAINT_BYTES} bytes; use fewer or smaller schemas"
        ))
    }
}

impl From<Format> for StructuredOutput {
    fn from(format: Format) -> Self {
        Self::Tag(Box::new(format.into()))
    }
}

impl StructuredOutput {
    /// Checks the size and complexity limits.
    ///
    /// # Errors
    /// Fails if a limit is exceeded or the choice list is empty.
    pub fn validate(&self) -> Result<(), StructuredOutputError> {
        if *self == Self::Choice(Vec::new()) {
            return Err(StructuredOutputError::Invalid(
                "the list of choices is empty".to_owned(),
            ));
        }
        let bytes = self.size_bytes();
        if bytes > MAX_CONSTRAINT_BYTES {
            return Err(StructuredOutputError::Invalid(format!(
                "the constraint has {bytes} bytes; the limit is {MAX_CONSTRAINT_BYTES}"
            )));
        }
        match self {
            Self::Schema(text) | Self::Regex(text) => regex_limits::check(text, false),
            Self::Grammar(text) => regex_limits::check(text, true),
            Self::Choice(_) | Self::Object => Ok(()),
            Self::Tag(tag) => {
                let mut texts = String::new();
                tag.format
                    .for_each_text(&mut |text| texts.extend([text, "\n"]));
                regex_limits::check(&texts, true)
            }
        }?;
        self.check_complexity()
            .map_err(|error| StructuredOutputError::Invalid(error.to_string()))
    }

    fn check_complexity(&self) -> Result<(), ComplexityError> {
        let mut budget = Budget::default();
        match self {
            Self::Schema(text) => complexity::check_schema(text, &mut budget),
            Self::Regex(pattern) => complexity::check_regex(pattern, &mut budget),
            Self::Grammar(text) => complexity::check_grammar(text, &mut budget),
            Self::Tag(tag) => charge_format(&tag.format, &mut budget),
            Self::Choice(_) | Self::Object => Ok(()),
        }
    }

    /// Size of the constraint text in bytes.
    pub fn size_bytes(&self) -> usize {
        match self {
            Self::Schema(text) | Self::Regex(text) | Self::Grammar(text) => text.len(),
            // The extra byte makes empty choices count toward the limit.
            Self::Choice(texts) => texts.iter().map(|text| text.len() + 1).sum(),
            Self::Object => 0,
            Self::Tag(tag) => tag.format.size_bytes(),
        }
    }

    /// Estimates the heap memory held.
    pub fn heap_bytes(&self) -> usize {
        let mut bytes = self.size_bytes();
        match self {
            Self::Choice(texts) => bytes += size_of_val(texts.as_slice()),
            Self::Tag(tag) => tag
                .format
                .for_each_text(&mut |_| bytes += size_of::<Format>()),
            _ => {}
        }
        bytes
    }
}

/// Checks the schema of a tool that only belongs in the prompt. It may be larger than a constraint,
/// but must not crash an engine that compiles every tool, as llama.cpp does.
///
/// # Errors
/// Fails if a limit is exceeded.
pub fn validate_unenforced(schema: &serde_json::Value) -> Result<(), StructuredOutputError> {
    let patterns = complexity::check_unenforced(schema)
        .map_err(|error| StructuredOutputError::Invalid(error.to_string()))?;
    let text = patterns.join("\n");
    if text.len() > MAX_CONSTRAINT_BYTES {
        return Err(StructuredOutputError::too_large());
    }
    regex_limits::check(&text, false)
}

fn charge_format(root: &Format, budget: &mut Budget) -> Result<(), ComplexityError> {
    // A tag repeats the format of a tool call wherever a call may start.
    let mut seen = HashSet::new();
    let mut pending = vec![root];
    while let Some(format) = pending.pop() {
        match format {
            Format::Value(schema, _) if seen.insert(format) => {
                complexity::check_schema(&schema.text, budget)?
            }
            Format::Regex(pattern) if seen.insert(format) => {
                complexity::check_regex(pattern, budget)?
            }
            Format::Grammar(text) if seen.insert(format) => {
                complexity::check_grammar(text, budget)?
            }
            Format::Triggered { rules, .. } => pending.extend(rules.iter().map(|(_, rule)| rule)),
            Format::Sequence(formats) | Format::OneOf(formats) => pending.extend(formats),
            Format::Optional(format) | Format::Repeated(format) => pending.push(format),
            _ => {}
        }
    }
    Ok(())
}
