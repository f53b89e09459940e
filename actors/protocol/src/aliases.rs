//! Further names under which a model is served.
//!
//! Aliases are a worker label and not part of the model card, so they change neither the model's
//! version nor its block hashes.

use starling_ids::ModelId;
use thiserror::Error;

/// The worker label that holds [`ModelAliases`], separated by commas.
pub const ALIASES_LABEL: &str = "aliases";
/// Maximum length of all aliases of a worker with their separators, which is that of a label.
pub const MAX_ALIASES_BYTES: usize = 1_024;

/// An alias that cannot be served.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum AliasError {
    /// The alias is malformed.
    #[error("an alias must be a model name without commas, and may have `*` only at its end")]
    Invalid,
    /// The aliases would exceed [`MAX_ALIASES_BYTES`].
    #[error("a model's aliases may have {MAX_ALIASES_BYTES} bytes in total")]
    TooLong,
}

/// A worker's aliases. One that ends in `*` is a pattern, which matches every name with its prefix.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ModelAliases(String);

impl ModelAliases {
    /// Adds an alias, unless it is already present.
    pub fn insert(&mut self, alias: &str) -> Result<(), AliasError> {
        let prefix = pattern_prefix(alias).unwrap_or(alias);
        if ModelId::new(alias).is_err() || prefix.contains([',', '*']) {
            return Err(AliasError::Invalid);
        }
        if split_label(&self.0).any(|existing| existing == alias) {
            return Ok(());
        }

        let separator = if self.0.is_empty() { "" } else { "," };
        if self.0.len() + separator.len() + alias.len() > MAX_ALIASES_BYTES {
            return Err(AliasError::TooLong);
        }
        self.0.extend([separator, alias]);
        Ok(())
    }

    /// Returns the value of [`ALIASES_LABEL`], or `None` if there are no aliases.
    pub fn label(&self) -> Option<&str> {
        (!self.0.is_empty()).then_some(self.0.as_str())
    }
}

/// Iterates over the aliases in a value of [`ALIASES_LABEL`].
pub fn split_label(label: &str) -> impl Iterator<Item = &str> {
    label.split_terminator(',')
}

/// Returns the prefix that `alias` matches, if it is a pattern.
pub fn pattern_prefix(alias: &str) -> Option<&str> {
    alias.strip_suffix('*')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aliases_are_validated_deduplicated_and_bounded() {
        let mut aliases = ModelAliases::default();
        assert_eq!(aliases.label(), None);
        for alias in ["a", "claude-*", "a", "*"] {
            aliases.insert(alias).unwrap();
        }
        for alias in ["", "a,b", "*-mini", "a**"] {
            assert_eq!(aliases.insert(alias), Err(AliasError::Invalid), "{alias}");
        }
        assert_eq!(aliases.label(), Some("a,claude-*,*"));

        let result = (0..5).try_for_each(|index| aliases.insert(&format!("{index:0250}")));
        assert_eq!(result, Err(AliasError::TooLong));
    }
}
