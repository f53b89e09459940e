//! Further names under which a model is served.
//!
//! Aliases are part of a worker's status or of the desired state, and not of the model card, so they
//! change neither the model's version nor its block hashes.

use serde::{Deserialize, Serialize};
use starling_ids::ModelId;
use thiserror::Error;

/// Maximum length of all aliases of a worker, with a comma between each two.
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
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ModelAliases(Vec<String>);

impl ModelAliases {
    /// Adds an alias, unless it is already present.
    pub fn insert(&mut self, alias: &str) -> Result<(), AliasError> {
        validate(alias)?;
        if self.iter().any(|existing| existing == alias) {
            return Ok(());
        }

        let num_bytes: usize = self.iter().map(|existing| existing.len() + 1).sum();
        if num_bytes + alias.len() > MAX_ALIASES_BYTES {
            return Err(AliasError::TooLong);
        }
        self.0.push(alias.to_owned());
        Ok(())
    }

    /// Iterates over the aliases in the order of their insertion.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str)
    }
}

/// Checks the form of an alias or a pattern.
pub fn validate(alias: &str) -> Result<(), AliasError> {
    let prefix = pattern_prefix(alias).unwrap_or(alias);
    if ModelId::new(alias).is_err() || prefix.contains([',', '*']) {
        return Err(AliasError::Invalid);
    }
    Ok(())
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
        assert_eq!(aliases.iter().next(), None);
        for alias in ["a", "claude-*", "a", "*"] {
            aliases.insert(alias).unwrap();
        }
        for alias in ["", "a,b", "*-mini", "a**"] {
            assert_eq!(aliases.insert(alias), Err(AliasError::Invalid), "{alias}");
        }
        assert_eq!(Vec::from_iter(aliases.iter()), ["a", "claude-*", "*"]);

        let result = (0..5).try_for_each(|index| aliases.insert(&format!("{index:0250}")));
        assert_eq!(result, Err(AliasError::TooLong));
    }
}
