//! Served model names.

use std::str::FromStr;
use std::sync::Arc;

use derive_more::{Debug, Display};
use serde::{Deserialize, Serialize};

use crate::name::NameError;

/// The name a model is served under: 1 to [`ModelId::MAX_LEN`] bytes of UTF-8, without control
/// characters or leading or trailing whitespace. Compared byte for byte.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Debug, Display)]
#[debug("{_0}")]
#[serde(try_from = "String", into = "String")]
pub struct ModelId(Arc<str>);

impl ModelId {
    /// Maximum length in bytes.
    pub const MAX_LEN: usize = 256;

    /// Describes the valid names, worded to follow "must be".
    pub fn rule() -> String {
        format!(
            "1 to {} bytes, with no control characters and no leading or trailing spaces",
            Self::MAX_LEN
        )
    }

    /// Validates a model name.
    pub fn new(name: &str) -> Result<Self, NameError> {
        let valid_len = !name.is_empty() && name.len() <= Self::MAX_LEN;
        if valid_len && name.trim() == name && !name.chars().any(char::is_control) {
            return Ok(Self(name.into()));
        }
        Err(NameError::new("model", name, Self::rule()))
    }

    /// Returns the name as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for ModelId {
    type Err = NameError;
    fn from_str(s: &str) -> Result<Self, NameError> {
        Self::new(s)
    }
}

impl TryFrom<String> for ModelId {
    type Error = NameError;
    fn try_from(s: String) -> Result<Self, NameError> {
        Self::new(&s)
    }
}

impl From<ModelId> for String {
    fn from(id: ModelId) -> Self {
        id.0.as_ref().into()
    }
}
