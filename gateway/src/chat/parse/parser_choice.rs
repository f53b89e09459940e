//! The setting that selects an output parser.

use std::str::FromStr;

/// Selects a tool call or reasoning parser.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ParserChoice<F> {
    /// Detect the format from the model's chat template.
    #[default]
    Auto,
    /// Disable parsing and leave the text in the content.
    None,
    /// Use this format.
    Fixed(F),
}

impl<F> ParserChoice<F> {
    /// Replaces [`Self::Auto`] with `default`.
    #[must_use]
    pub fn or(self, default: Self) -> Self {
        match self {
            Self::Auto => default,
            choice => choice,
        }
    }

    /// Replaces [`Self::Auto`] with the parser `name`, if there is such a parser.
    #[must_use]
    pub fn or_named(self, name: Option<String>) -> Self
    where
        F: FromStr,
    {
        self.or(name
            .and_then(|name| name.parse().ok())
            .unwrap_or(Self::Auto))
    }

    /// Returns the name that parses to this choice, or `None` for [`Self::Auto`].
    pub fn explicit_name(&self) -> Option<String>
    where
        F: ToString,
    {
        match self {
            Self::Auto => None,
            Self::None => Some("none".to_owned()),
            Self::Fixed(format) => Some(format.to_string()),
        }
    }

    /// Returns the format to use, given the one detected from the template.
    pub fn resolve(self, detected: Option<F>) -> Option<F> {
        match self {
            Self::Auto => detected,
            Self::None => None,
            Self::Fixed(format) => Some(format),
        }
    }
}

impl<F: FromStr> FromStr for ParserChoice<F> {
    type Err = F::Err;

    fn from_str(text: &str) -> Result<Self, F::Err> {
        match text {
            "auto" => Ok(Self::Auto),
            "none" => Ok(Self::None),
            name => name.parse().map(Self::Fixed),
        }
    }
}
