//! The API keys that a gateway accepts, replaceable while it serves.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::RangeInclusive;
use std::sync::Arc;

use arc_swap::ArcSwap;
use sha2::{Digest, Sha256};
use tokio::sync::watch;

use super::identity::{Caller, is_visible_ascii};
use crate::{ApiKey, ConfigError};

const KEY_LEN: RangeInclusive<usize> = 8..=512;
/// Marks an entry that holds the SHA-256 digest of a key instead of the key.
const DIGEST_PREFIX: &str = "sha256:";

/// A shared set of API keys; clones observe [`ApiKeys::replace`]. A set that is created empty
/// disables authentication.
#[derive(Debug, Clone, Default)]
pub struct ApiKeys {
    keys: Arc<ArcSwap<Vec<ApiKey>>>,
    replacements: watch::Sender<()>,
    is_enabled: bool,
}

impl ApiKeys {
    /// Describes the valid keys.
    pub fn key_rule() -> String {
        let (min, max) = KEY_LEN.into_inner();
        format!("{min} to {max} visible ASCII characters")
    }

    /// The current keys.
    pub fn load(&self) -> Arc<Vec<ApiKey>> {
        self.keys.load_full()
    }

    /// Subscribes to [`Self::replace`].
    pub(crate) fn watch(&self) -> watch::Receiver<()> {
        self.replacements.subscribe()
    }

    /// Whether requests need a key. Stays true after every key is revoked.
    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled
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

    /// Returns the caller for a cluster member that names its tenant: that of the tenant's first
    /// key. Returns `None` for a name that no key has, which would escape the intended limits.
    pub(crate) fn find_tenant(&self, tenant: &str) -> Option<Caller> {
        let keys = self.load();
        if let Some(key) = keys.iter().find(|key| key.caller.tenant == tenant) {
            return Some(Caller {
                key_name: String::new(),
                ..key.caller.clone()
            });
        }

        let caller = Caller {
            tenant: tenant.to_owned(),
            ..Caller::anonymous()
        };
        let is_allowed = !self.is_enabled || tenant.is_empty();
        (is_allowed && caller.violated_constraint().is_none()).then_some(caller)
    }

    /// Replaces the keys atomically, and leaves out the invalid ones. Without any key, every request
    /// is refused. Requests that are already authenticated keep running.
    pub fn replace(&self, keys: Vec<ApiKey>) {
        let violations = Self::find_violations(&keys);
        let keys = keys.into_iter().enumerate();
        let valid = keys.filter(|(index, _)| !violations.contains_key(index));
        self.keys
            .store(Arc::new(valid.map(|(_, key)| key).collect()));
        self.replacements.send_replace(());
    }

    /// Returns the positions of the invalid keys, each with the rule that it violates.
    pub fn find_violations(keys: &[ApiKey]) -> BTreeMap<usize, String> {
        let mut violations = BTreeMap::new();
        let mut rate_limits = HashMap::new();
        for (index, entry) in keys.iter().enumerate() {
            let limit = entry.caller.tokens_per_minute;
            let rule = if let Some(rule) = violated_rule(entry) {
                rule
            } else if *rate_limits.entry(&entry.caller.tenant).or_insert(limit) != limit {
                "all keys of a tenant must have the same budget".to_owned()
            } else {
                continue;
            };
            violations.insert(index, rule);
        }
        violations
    }

    /// Returns the positions of the entries whose key is listed again with other options. The last
    /// entry of a key applies.
    pub fn find_overridden(keys: &[ApiKey]) -> BTreeSet<usize> {
        let digests = Vec::from_iter(keys.iter().map(|entry| {
            let stored = entry.key.strip_prefix(DIGEST_PREFIX);
            stored.map_or_else(|| hex::encode(Sha256::digest(&entry.key)), str::to_owned)
        }));
        let last: HashMap<&str, &ApiKey> = digests.iter().map(String::as_str).zip(keys).collect();

        (0..keys.len())
            .filter(|&index| last[digests[index].as_str()].caller != keys[index].caller)
            .collect()
    }
}

impl From<Vec<ApiKey>> for ApiKeys {
    fn from(keys: Vec<ApiKey>) -> Self {
        Self {
            is_enabled: !keys.is_empty(),
            keys: Arc::new(ArcSwap::from_pointee(keys)),
            replacements: watch::Sender::default(),
        }
    }
}

/// Checks every key. Errors identify a key by its position, never by its value.
pub(crate) fn validate(keys: &[ApiKey]) -> Result<(), ConfigError> {
    match ApiKeys::find_violations(keys).pop_first() {
        Some((index, rule)) => Err(ConfigError {
            field: "api_keys",
            rule: format!("{rule} (key number {})", index + 1),
        }),
        None => Ok(()),
    }
}

fn violated_rule(ApiKey { key, caller }: &ApiKey) -> Option<String> {
    let digest = key.strip_prefix(DIGEST_PREFIX);
    if !is_visible_ascii(key, KEY_LEN) {
        Some(format!("each key must have {}", ApiKeys::key_rule()))
    } else if digest.is_some_and(|hex| !is_digest(hex)) {
        Some(format!(
            "{DIGEST_PREFIX} must be followed by 64 lowercase hexadecimal digits"
        ))
    } else if has_misspelled_prefix(key) {
        Some(format!("a digest must start with {DIGEST_PREFIX}"))
    } else {
        caller.violated_constraint().map(str::to_owned)
    }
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
    fn last_entry_of_a_key_applies_even_as_a_digest() {
        let mut entries = ["secret-key", "second-key", "second-key"]
            .map(ApiKey::from)
            .to_vec();
        assert!(ApiKeys::find_overridden(&entries).is_empty());

        let mut last = ApiKey::from(digest_entry("secret-key").as_str());
        last.caller.tenant = "other".to_owned();
        entries.push(last);
        assert_eq!(ApiKeys::find_overridden(&entries), BTreeSet::from([0]));

        let caller = ApiKeys::from(entries).find_caller(b"secret-key");
        assert_eq!(caller.unwrap().tenant, "other");
    }

    #[test]
    fn malformed_digest_is_rejected() {
        let error = validate(&["sha256:0123abcd".into()]).unwrap_err();
        assert!(error.rule.contains("64 lowercase"), "{error}");
    }
}
