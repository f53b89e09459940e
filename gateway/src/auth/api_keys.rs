//! The API keys that a gateway accepts, replaceable while it serves.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use arc_swap::ArcSwap;
use serde::Deserialize;

use super::identity::is_visible_ascii;
use crate::{ApiKey, ConfigError};

const KEY_LEN: RangeInclusive<usize> = 8..=512;

/// A shared set of API keys; clones observe [`ApiKeys::replace`]. An empty set disables
/// authentication.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(from = "Vec<ApiKey>")]
pub struct ApiKeys(Arc<ArcSwap<Vec<ApiKey>>>);

impl ApiKeys {
    /// Describes the valid keys.
    pub fn key_rule() -> String {
        let (min, max) = KEY_LEN.into_inner();
        format!("{min} to {max} visible ASCII characters")
    }

    /// The current keys.
    pub fn load(&self) -> Arc<Vec<ApiKey>> {
        self.0.load_full()
    }

    /// Replaces the keys atomically. Requests that are already authenticated keep running.
    ///
    /// # Errors
    /// Fails if the new set is invalid or empty. The current keys then remain in use.
    pub fn replace(&self, keys: Vec<ApiKey>) -> Result<(), ConfigError> {
        if keys.is_empty() {
            return Err(invalid("at least one key is required"));
        }
        validate(&keys)?;
        self.0.store(Arc::new(keys));
        Ok(())
    }
}

impl From<Vec<ApiKey>> for ApiKeys {
    fn from(keys: Vec<ApiKey>) -> Self {
        Self(Arc::new(ArcSwap::from_pointee(keys)))
    }
}

impl PartialEq for ApiKeys {
    fn eq(&self, other: &Self) -> bool {
        self.load() == other.load()
    }
}

impl Eq for ApiKeys {}

/// Checks every key. Errors identify a key by its position, never by its value.
pub(crate) fn validate(keys: &[ApiKey]) -> Result<(), ConfigError> {
    let mut rate_limits = HashMap::new();
    for (index, ApiKey { key, caller }) in keys.iter().enumerate() {
        let tenant_limit = rate_limits.entry(&caller.tenant);
        let violated = if !is_visible_ascii(key, KEY_LEN) {
            Some(format!("each key must have {}", ApiKeys::key_rule()))
        } else if *tenant_limit.or_insert(caller.tokens_per_minute) != caller.tokens_per_minute {
            Some("all keys of a tenant must have the same budget".to_owned())
        } else {
            caller.violated_constraint().map(str::to_owned)
        };
        if let Some(rule) = violated {
            return Err(invalid(&format!("{rule} (key number {})", index + 1)));
        }
    }
    Ok(())
}

fn invalid(rule: &str) -> ConfigError {
    ConfigError {
        field: "api_keys",
        rule: rule.to_owned(),
    }
}
