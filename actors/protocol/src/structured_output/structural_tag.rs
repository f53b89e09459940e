//! An engine-neutral description of a chat response, modeled on XGrammar's structural tags.
//!
//! Markers such as `<tool_call>` are matched as text, whether or not they are special tokens.

use serde::{Deserialize, Serialize};

use super::schema::JsonSchema;

/// Unconstrained reasoning, followed by output in a format.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct StructuralTag {
    /// `None` if `format` applies from the first token.
    pub reasoning: Option<ReasoningBlock>,
    /// The output after the reasoning.
    pub format: Format,
}

/// The delimiters of a model's reasoning.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ReasoningBlock {
    /// The opening marker.
    pub begin: String,
    /// The closing marker.
    pub end: String,
    /// Whether the output starts inside the block. Otherwise the model may skip the block.
    pub is_open: bool,
    /// Whether newlines may surround the block.
    pub is_padded: bool,
    /// Markers that are forbidden inside the block.
    pub excludes: Vec<String>,
}

/// A node of a [`StructuralTag`].
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Format {
    /// Exactly this text.
    Literal(String),
    /// Text that matches a regular expression.
    Regex(String),
    /// Text that matches a client's Lark or GBNF grammar.
    Grammar(String),
    /// A value that matches a schema.
    Value(JsonSchema, ValueSyntax),
    /// Any text, up to and including the first `end`.
    Until {
        /// The closing marker.
        end: String,
        /// Forbidden substrings.
        excludes: Vec<String>,
    },
    /// Any text in which each trigger is followed by its format. Extends to the end of the output.
    Triggered {
        /// Triggers and their formats. No trigger contains another.
        rules: Vec<(String, Format)>,
        /// Forbidden substrings.
        excludes: Vec<String>,
    },
    /// All formats, in order.
    Sequence(Vec<Format>),
    /// One of the formats, of which there is at least one.
    OneOf(Vec<Format>),
    /// Zero or one occurrence.
    Optional(Box<Format>),
    /// Zero or more occurrences.
    Repeated(Box<Format>),
}

/// How a model writes a value.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ValueSyntax {
    /// JSON with bounded whitespace.
    Json,
    /// An object as Python keyword arguments: `a="x", b=True`.
    Python,
    /// Gemma 4's notation: `{a:<|"|>x<|"|>,b:true}`.
    Gemma,
    /// A string without quotes or escapes, followed by this marker.
    RawString(String),
}

impl StructuralTag {
    /// Returns the format of the entire output, including the reasoning.
    pub fn full_format(&self) -> Format {
        let Some(block) = &self.reasoning else {
            return self.format.clone();
        };
        let text = Format::Until {
            end: block.end.clone(),
            excludes: block.excludes.clone(),
        };
        let mut reasoning = Format::sequence([text, block.padding()]);
        if !block.is_open {
            let begin = Format::literal(&block.begin);
            reasoning = Format::sequence([block.padding(), begin, reasoning]).optional();
        }
        Format::sequence([reasoning, self.format.clone()])
    }

    /// Returns the schema if the entire output is one JSON value.
    pub fn as_json(&self) -> Option<&JsonSchema> {
        match (&self.reasoning, &self.format) {
            (None, Format::Value(schema, ValueSyntax::Json)) => Some(schema),
            _ => None,
        }
    }

    /// Relaxes each non-strict schema by one step, after a grammar compiler has rejected the tag.
    /// Returns false if nothing is left to relax, which is the case after at most two calls.
    pub fn relax(&mut self) -> bool {
        self.format.relax()
    }
}

impl From<Format> for StructuralTag {
    fn from(format: Format) -> Self {
        Self {
            reasoning: None,
            format,
        }
    }
}

impl ReasoningBlock {
    /// Returns the whitespace allowed on either side of the block.
    pub fn padding(&self) -> Format {
        Format::sequence(self.is_padded.then(Format::newlines))
    }
}

impl Format {
    /// Matches exactly `text`.
    pub fn literal(text: impl Into<String>) -> Self {
        Self::Literal(text.into())
    }

    /// Matches any text up to and including the first `end`.
    pub fn until(end: impl Into<String>) -> Self {
        Self::Until {
            end: end.into(),
            excludes: Vec::new(),
        }
    }

    /// Matches up to two newlines.
    pub fn newlines() -> Self {
        Self::Regex(r"\n\n?".to_owned()).optional()
    }

    /// Concatenates formats, omitting empty literals.
    pub fn sequence(formats: impl IntoIterator<Item = Self>) -> Self {
        let empty = Self::literal("");
        let mut formats: Vec<_> = formats.into_iter().filter(|f| *f != empty).collect();
        match formats.len() {
            0 | 1 => formats.pop().unwrap_or(empty),
            _ => Self::Sequence(formats),
        }
    }

    /// Matches one of `formats`, which must not be empty.
    pub fn one_of(formats: Vec<Self>) -> Self {
        <[Self; 1]>::try_from(formats).map_or_else(Self::OneOf, |[only]| only)
    }

    /// Matches `self` or nothing.
    #[must_use]
    pub fn optional(self) -> Self {
        Self::Optional(Box::new(self))
    }

    /// Matches `self` any number of times.
    #[must_use]
    pub fn repeated(self) -> Self {
        Self::Repeated(Box::new(self))
    }

    /// Returns the total size of the format's text in bytes.
    pub fn size_bytes(&self) -> usize {
        let mut bytes = 0;
        // The extra byte makes nodes without text count toward the limit.
        self.for_each_text(&mut |text| bytes += text.len() + 1);
        bytes
    }

    /// Calls `visit` once for each node, with the node's text, and once for each further marker.
    pub(super) fn for_each_text(&self, visit: &mut impl FnMut(&str)) {
        match self {
            Self::Literal(text) | Self::Regex(text) | Self::Grammar(text) => visit(text),
            Self::Value(schema, _) => visit(&schema.text),
            Self::Until { end, excludes } => excludes.iter().chain([end]).for_each(|t| visit(t)),
            Self::Triggered { rules, excludes } => {
                excludes.iter().for_each(|text| visit(text));
                for (trigger, format) in rules {
                    visit(trigger);
                    format.for_each_text(visit);
                }
            }
            Self::Sequence(formats) | Self::OneOf(formats) => {
                visit("");
                formats
                    .iter()
                    .for_each(|format| format.for_each_text(visit));
            }
            Self::Optional(format) | Self::Repeated(format) => {
                visit("");
                format.for_each_text(visit);
            }
        }
    }

    fn relax(&mut self) -> bool {
        let relax_next = |changed: bool, format: &mut Self| format.relax() || changed;
        match self {
            Self::Literal(_) | Self::Regex(_) | Self::Grammar(_) | Self::Until { .. } => false,
            Self::Value(schema, _) => schema.relax(),
            Self::Triggered { rules, .. } => {
                let formats = rules.iter_mut().map(|(_, format)| format);
                formats.fold(false, relax_next)
            }
            Self::Sequence(formats) | Self::OneOf(formats) => {
                formats.iter_mut().fold(false, relax_next)
            }
            Self::Optional(format) | Self::Repeated(format) => format.relax(),
        }
    }
}
