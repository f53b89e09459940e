//! Endpoint names of the form `namespace/component/endpoint`.

use std::str::FromStr;
use std::sync::Arc;

use derive_more::{Debug, Display};
use serde::{Deserialize, Serialize};

use crate::name::{NameError, is_label, label_rule};

/// The name of an endpoint: three labels joined by `/`, each with the format of a
/// [`NodeId`](crate::NodeId).
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Debug, Display)]
#[debug("{_0}")]
#[serde(try_from = "String", into = "String")]
pub struct EndpointName(Arc<str>);

impl EndpointName {
    /// Validates an endpoint name.
    pub fn new(name: &str) -> Result<Self, NameError> {
        if name.split('/').count() == 3 && name.split('/').all(is_label) {
            return Ok(Self(name.into()));
        }
        Err(NameError::new(
            "endpoint",
            name,
            format!("namespace/component/endpoint, each {}", label_rule()),
        ))
    }

    /// Returns the name as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for EndpointName {
    type Err = NameError;
    fn from_str(s: &str) -> Result<Self, NameError> {
        Self::new(s)
    }
}

impl TryFrom<String> for EndpointName {
    type Error = NameError;
    fn try_from(s: String) -> Result<Self, NameError> {
        Self::new(&s)
    }
}

impl From<EndpointName> for String {
    fn from(name: EndpointName) -> Self {
        name.0.as_ref().into()
    }
}
