//! The API keys that a gateway accepts, replaceable while it serves.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use arc_swap::ArcSwap;
use sha2::{Digest, Sha256};

use super::identity::{Caller, is_visible_ascii};
use crate::{ApiKey, ConfigError};

const KEY_LEN: RangeInclusive<usize> = 8..=512;
/// Marks an entry that holds the SHA-256 digest of a key instead of the key.
const DIGEST_PREFIX: &str = "sha256:";

/// A shared set of API keys; clones observe [`ApiKeys::replace`]. An empty set disables
/// authentication.
#[derive(Debug, Clone, Default)]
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

    /// Returns the caller whose key is `provided`.
    pub(crate) fn find_caller(&self, provided: &[u8]) -> Option<Caller> {
        // The digest of an unset shell variable must not admit requests without a key.
        if !KEY_LEN.contains(&provided.len()) {
            return None;
        }
        let digest = hex::encode(Sha256::digest(provided));

        // Compare every key in full to avoid a timing side channel.
        let keys = self.load();
        let mut matched = None;
        for entry in keys.iter() {
            let is_match = match entry.key.strip_prefix(DIGEST_PREFIX) {
                Some(stored) => constant_time_eq(stored.as_bytes(), digest.as_bytes()),
                None => constant_time_eq(entry.key.as_bytes(), provided),
            };
            if is_match {
                matched = Some(&entry.caller);
            }
        }
        matched.cloned()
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

/// Checks every key. Errors identify a key by its position, never by its value.
pub(crate) fn validate(keys: &[ApiKey]) -> Result<(), ConfigError> {
    let mut rate_limits = HashMap::new();
    for (index, ApiKey { key, caller }) in keys.iter().enumerate() {
        let tenant_limit = rate_limits.entry(&caller.tenant);
        let violated = if !is_visible_ascii(key, KEY_LEN) {
            Some(format!("each key must have {}", ApiKeys::key_rule()))
        } else if key
            .strip_prefix(DIGEST_PREFIX)
            .is_some_and(|hex| !is_digest(hex))
        {
            Some(format!(
                "{DIGEST_PREFIX} must be followed by 64 lowercase hexadecimal digits"
            ))
        } else if has_misspelled_prefix(key) {
            Some(format!("a digest must start with {DIGEST_PREFIX}"))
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

/// Returns whether `key` is a digest with a mistyped prefix, which would be read as a plaintext key.
fn has_misspelled_prefix(key: &str) -> bool {
    let looks_like_digest = key.split_once([':', '=']).is_some_and(|(name, hex)| {
        let name = name.to_ascii_lowercase();
        (name.starts_with("sha") || name.starts_with('s') && name.ends_with("256"))
            && hex.len() >= 64
            && hex.bytes().all(|byte| byte.is_ascii_hexdigit())
    });
    looks_like_digest && !key.starts_with(DIGEST_PREFIX)
}

fn is_digest(text: &str) -> bool {
    text.len() == 64
        && text
            .bytes()
            .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Compares two keys in a time that depends only on their lengths.
fn constant_time_eq(key: &[u8], provided: &[u8]) -> bool {
    let diff = key.iter().enumerate().fold(0, |sum, (index, byte)| {
        sum | (byte ^ provided.get(index).copied().unwrap_or(0))
    });
    (std::hint::black_box(diff) == 0) & (key.len() == provided.len())
}

fn invalid(rule: &str) -> ConfigError {
    ConfigError {
        field: "api_keys",
        rule: rule.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest_entry(key: &str) -> String {
        format!("sha256:{}", hex::encode(Sha256::digest(key)))
    }

    #[test]
    fn digest_admits_its_key_and_is_not_a_key_itself() {
        let entry = digest_entry("secret-key");
        let keys = ApiKeys::from(vec![
            entry.as_str().into(),
            digest_entry("").as_str().into(),
        ]);
        assert_eq!(validate(&keys.load()), Ok(()));

        assert!(keys.find_caller(b"secret-key").is_some());
        for wrong in [&entry, &entry[DIGEST_PREFIX.len()..], "other-key", ""] {
            assert_eq!(keys.find_caller(wrong.as_bytes()), None, "{wrong}");
        }
    }

    #[test]
    fn digest_with_a_misspelled_prefix_is_not_taken_for_a_key() {
        let entry = |prefix| digest_entry("secret-key").replace(DIGEST_PREFIX, prefix);
        for prefix in ["SHA256:", "sha256=", "sha265:", "sha-256:", "sah256:"] {
            let error = validate(&[entry(prefix).as_str().into()]).unwrap_err();
            assert!(error.rule.contains("must start with sha256:"), "{error}");
        }
        assert!(validate(&[entry("sha256:").to_uppercase().as_str().into()]).is_err());
        assert!(validate(&[format!("sha512:{}", "0".repeat(128)).as_str().into()]).is_err());
        for prefix in ["team:", "shop:", "hs256:"] {
            assert_eq!(validate(&[entry(prefix).as_str().into()]), Ok(()));
        }
    }

    #[test]
    fn malformed_digest_is_rejected() {
        let error = validate(&["sha256:0123abcd".into()]).unwrap_err();
        assert!(error.rule.contains("64 lowercase"), "{error}");
    }
}
