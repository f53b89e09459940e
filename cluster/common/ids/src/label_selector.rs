//! Selects nodes or workers by their labels.

use std::collections::BTreeMap;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// Maximum number of terms in a label selector.
const MAX_SELECTOR_TERMS: usize = 16;
/// Maximum length of a label selector.
const MAX_SELECTOR_BYTES: usize = 512;

/// An invalid label selector. The message follows the name of the header or key.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SelectorError {
    /// The selector is too long.
    #[error("has {0} bytes; the limit is {MAX_SELECTOR_BYTES}")]
    TooLong(usize),
    /// The selector has too many terms.
    #[error("has {0} terms; the limit is {MAX_SELECTOR_TERMS}")]
    TooManyTerms(usize),
    /// A term is malformed.
    #[error(
        "{0:?} is not a valid term; use KEY, !KEY, KEY=VALUE, KEY!=VALUE or KEY=A|B, separated by commas"
    )]
    InvalidTerm(String),
}

/// A conjunction of label requirements, such as `zone=north|south, gpu, !spot, tier!=dev`.
///
/// The default matches everything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabelSelector {
    terms: Vec<SelectorTerm>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct SelectorTerm {
    key: String,
    /// Accepted values; `None` only tests that the key exists.
    values: Option<Vec<String>>,
    negated: bool,
}

impl LabelSelector {
    /// Parses a comma-separated list of terms.
    pub fn parse(text: &str) -> Result<Self, SelectorError> {
        if text.len() > MAX_SELECTOR_BYTES {
            return Err(SelectorError::TooLong(text.len()));
        }

        let parse = |term: &str| {
            SelectorTerm::parse(term).ok_or_else(|| SelectorError::InvalidTerm(term.into()))
        };
        let terms = text.split(',').map(str::trim).map(parse);
        let terms: Vec<SelectorTerm> = terms.collect::<Result<_, _>>()?;
        if terms.len() > MAX_SELECTOR_TERMS {
            return Err(SelectorError::TooManyTerms(terms.len()));
        }

        Ok(Self { terms })
    }

    /// Returns whether `labels` satisfy every term.
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        self.terms.iter().all(|term| {
            let value = labels.get(&term.key);
            let is_match = match &term.values {
                None => value.is_some(),
                Some(values) => value.is_some_and(|value| values.contains(value)),
            };
            is_match != term.negated
        })
    }
}

impl FromStr for LabelSelector {
    type Err = SelectorError;

    fn from_str(text: &str) -> Result<Self, SelectorError> {
        Self::parse(text)
    }
}

impl SelectorTerm {
    fn parse(text: &str) -> Option<Self> {
        let (key, values, negated) = match text.split_once('=') {
            None => match text.strip_prefix('!') {
                Some(key) => (key, None, true),
                None => (text, None, false),
            },
            Some((key, values)) => match key.strip_suffix('!') {
                Some(key) => (key, Some(values), true),
                None => (key, Some(values), false),
            },
        };
        let key = key.trim();
        let is_valid =
            !key.is_empty() && !key.contains(['!', '|', '=']) && !key.contains(char::is_whitespace);
        let values = values.map(|list| list.split('|').map(str::trim).map(String::from).collect());
        is_valid.then(|| Self {
            key: key.to_owned(),
            values,
            negated,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn selector_supports_positive_and_negated_terms() {
        let north =
            BTreeMap::from([("zone", "north"), ("gpu", "h200")].map(|(k, v)| (k.into(), v.into())));
        let matches = |text: &str| LabelSelector::parse(text).expect(text).matches(&north);
        for matching in [
            "zone=north",
            "zone=south|north",
            "gpu",
            "!spot",
            "zone!=south",
            "gpu, zone=north,!spot",
            "x!=y",
        ] {
            assert!(matches(matching), "{matching}");
        }

        for non_matching in [
            "zone=south",
            "!gpu",
            "spot",
            "zone!=north",
            "gpu,zone=south",
            "zone=",
        ] {
            assert!(!matches(non_matching), "{non_matching}");
        }

        for invalid in ["", ",", "=north", "a b", "!!x", "!a=b", "a=b,,c"] {
            assert!(LabelSelector::parse(invalid).is_err(), "{invalid:?}");
        }
        assert!(
            LabelSelector::parse(&"a,".repeat(20)).is_err()
                && LabelSelector::parse(&"a".repeat(600)).is_err()
        );
    }

    proptest! {
        #[test]
        fn selector_parsing_never_panics(text in ".{0,40}") {
            if let Ok(selector) = LabelSelector::parse(&text) {
                prop_assert!(selector.matches(&BTreeMap::new()) || !selector.terms.is_empty());
            }
        }
    }
}
