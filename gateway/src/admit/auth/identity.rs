//! The tenant, scheduling limits and scopes associated with an API key.

use std::ops::RangeInclusive;

use hyper::HeaderMap;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use starling_protocol::routing::is_batch_priority;
use strum::{EnumString, IntoStaticStr};

use crate::chat::validate::{ValidationError, invalid_value};
use crate::error::HttpError;
use crate::limits::{MAX_PRIORITY, MIN_PRIORITY};

/// Sets a request's scheduling priority. The body's `priority` field takes precedence.
pub(crate) const PRIORITY_HEADER: &str = "x-starling-priority";

/// Reserved cache group name. API keys in this group use the unsalted prefix cache, as keys without
/// a tenant do.
const PUBLIC_CACHE_GROUP: &str = "public";

const MAX_TOKENS_PER_MINUTE: u64 = 1_000_000_000_000;

/// A permission beyond inference requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, EnumString, IntoStaticStr)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Scope {
    /// Pin a request to a worker with `x-starling-worker`.
    Pin,
    /// Select workers with `x-starling-select` and `x-starling-tolerate`.
    Select,
    /// Read cluster state through `/ui`, routing decisions through `x-starling-receipt`, and the
    /// usage of [some tenants](crate::VisibleTenants) through `/metrics`.
    View,
    /// Change adapters and weights through `/admin`.
    Admin,
}

/// The identity and permissions of an API key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Caller {
    /// Tenant name of at most 64 bytes. Keys without a tenant share the empty name.
    pub tenant: String,
    /// Fair queueing weight, 1 to 1,000.
    pub weight: u32,
    /// The lowest (most urgent) priority value allowed, [`MIN_PRIORITY`] to [`MAX_PRIORITY`].
    pub min_priority: i32,
    /// Cluster-wide rate limit on prompt plus output tokens, if any. Must be equal for all keys
    /// of a tenant.
    pub tokens_per_minute: Option<u64>,
    /// Extra permissions. Empty when authentication is disabled.
    pub scopes: Vec<Scope>,
    /// Keys of the same group share a prefix cache; `None` keeps the cache private to the tenant.
    pub cache_group: Option<String>,
    /// The key's name in request records, the access log and usage, of at most 64 bytes. May be empty.
    pub key_name: String,
}

impl Default for Caller {
    fn default() -> Self {
        Self {
            tenant: String::new(),
            weight: 1,
            min_priority: 0,
            tokens_per_minute: None,
            scopes: Vec::new(),
            cache_group: None,
            key_name: String::new(),
        }
    }
}

/// One key that clients may present. `Debug` omits the key.
#[derive(derive_more::Debug, Clone, PartialEq, Eq)]
#[debug("ApiKey({caller:?})")]
pub struct ApiKey {
    /// The bearer token of 8 to 512 visible ASCII characters, or `sha256:` and its digest in hex.
    pub key: String,
    /// The key's identity and permissions.
    pub caller: Caller,
}

impl From<&str> for ApiKey {
    fn from(key: &str) -> Self {
        Self {
            key: key.to_owned(),
            caller: Caller::default(),
        }
    }
}

/// The tenant and scheduling parameters of one request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RequestIdentity {
    /// See [`Caller::tenant`].
    pub tenant: String,
    /// See [`Caller::weight`].
    pub weight: u32,
    /// Scheduling priority; lower values run first.
    pub priority: i32,
    /// See [`Caller::tokens_per_minute`].
    pub tokens_per_minute: Option<u64>,
}

impl Caller {
    /// The caller used when authentication is disabled.
    pub(crate) fn anonymous() -> Self {
        Self {
            min_priority: MIN_PRIORITY,
            ..Self::default()
        }
    }

    /// Resolves the request's priority (the body overrides the header) and checks that the key
    /// allows it.
    pub(crate) fn request_identity(
        &self,
        header: Option<i32>,
        body: Option<i32>,
    ) -> Result<RequestIdentity, ValidationError> {
        let min = self.min_priority;
        // The lines of a batch all have its priority, whatever their bodies specify.
        let requested = body.or(header).filter(|_| !is_batch_priority(min));
        let priority = requested.unwrap_or(min.max(0));
        if priority < min {
            let param = body.map_or(PRIORITY_HEADER, |_| "priority");
            let rule = format!("must be {min} or more with this API key, not {priority}");
            return Err(invalid_value(param, rule));
        }
        Ok(RequestIdentity {
            tenant: self.tenant.clone(),
            weight: self.weight,
            priority,
            tokens_per_minute: self.tokens_per_minute,
        })
    }

    /// Checks a priority that was converted from Dynamo's hint. The error uses the hint's sign.
    pub(crate) fn check_priority_hint(&self, priority: i32) -> Result<i32, ValidationError> {
        if priority < self.min_priority && !is_batch_priority(self.min_priority) {
            let rule = format!("must be {} or less with this API key", -self.min_priority);
            return Err(invalid_value("nvext.agent_hints.priority", rule));
        }
        Ok(priority)
    }

    /// Derives the prefix cache salt from the API key's namespace (its cache group, or else its
    /// tenant) and the client's `cache_salt`.
    ///
    /// A client cannot craft a salt that hits another namespace's cache: distinct pairs are encoded
    /// differently, and SHA-256 prevents forcing a collision in the non-cryptographic block hash.
    pub(crate) fn cache_salt(&self, client_salt: Option<&str>) -> Option<String> {
        let namespace = match self.cache_group.as_deref() {
            Some(PUBLIC_CACHE_GROUP) => None,
            Some(group) => Some(format!("group:{group}")),
            None if self.tenant.is_empty() => None,
            None => Some(format!("tenant:{}", self.tenant)),
        };
        if namespace.is_none() && client_salt.is_none() {
            return None;
        }
        let mut digest = Sha256::new_with_prefix(namespace.unwrap_or_default());
        if let Some(salt) = client_salt {
            // A namespace never contains a zero byte, so this separator is unambiguous.
            digest.update([0]);
            digest.update(salt);
        }
        Some(hex::encode(&digest.finalize()[..16]))
    }

    /// Checks that the caller has `scope`, which using `header` requires.
    pub(crate) fn require_scope(
        &self,
        scope: Scope,
        header: &'static str,
    ) -> Result<(), HttpError> {
        if self.scopes.contains(&scope) {
            return Ok(());
        }
        let scope = scope.into();
        Err(HttpError::Forbidden { header, scope })
    }

    pub(crate) fn violated_constraint(&self) -> Option<&'static str> {
        if !is_visible_ascii(&self.tenant, 0..=64) {
            return Some("a tenant name must have at most 64 visible ASCII characters");
        }
        if self.key_name.len() > 64 || self.key_name.contains(char::is_control) {
            return Some("name must have at most 64 bytes, and no control characters");
        }
        if let Some(group) = &self.cache_group
            && (!is_visible_ascii(group, 1..=64) || self.tenant.is_empty())
        {
            return Some(
                "cache-group must have 1 to 64 visible ASCII characters and requires a tenant",
            );
        }
        if !(1..=1_000).contains(&self.weight) {
            return Some("weight must be 1 to 1000");
        }
        if let Some(limit) = self.tokens_per_minute
            && (!(1..=MAX_TOKENS_PER_MINUTE).contains(&limit) || self.tenant.is_empty())
        {
            return Some(
                "budget must be at most 1000000000000 tokens per minute and requires a tenant",
            );
        }
        let priority_range = MIN_PRIORITY..=MAX_PRIORITY;
        (!priority_range.contains(&self.min_priority)).then_some("priority must be -100 to 100")
    }
}

pub(crate) fn is_visible_ascii(text: &str, length: RangeInclusive<usize>) -> bool {
    length.contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Parses `x-starling-priority`.
pub(crate) fn header_priority(headers: &HeaderMap) -> Result<Option<i32>, ValidationError> {
    let Some(value) = headers.get(PRIORITY_HEADER) else {
        return Ok(None);
    };
    if let Ok(text) = value.to_str()
        && let Ok(priority @ MIN_PRIORITY..=MAX_PRIORITY) = text.trim().parse()
    {
        return Ok(Some(priority));
    }
    let rule = format!("must be between {MIN_PRIORITY} and {MAX_PRIORITY}");
    Err(invalid_value(PRIORITY_HEADER, rule))
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderValue;

    use super::*;

    fn header(value: &'static str) -> Result<Option<i32>, ValidationError> {
        let mut headers = HeaderMap::new();
        headers.insert(PRIORITY_HEADER, HeaderValue::from_static(value));
        header_priority(&headers)
    }

    #[test]
    fn body_priority_overrides_header_within_key_limit() {
        let caller = Caller {
            min_priority: -5,
            tenant: "t".into(),
            weight: 3,
            tokens_per_minute: Some(9),
            ..Caller::default()
        };

        assert_eq!(
            caller
                .request_identity(Some(7), Some(-5))
                .map(|identity| identity.priority),
            Ok(-5)
        );
        assert_eq!(
            caller
                .request_identity(Some(7), None)
                .map(|identity| identity.priority),
            Ok(7)
        );
        assert_eq!(
            caller.request_identity(None, None),
            Ok(RequestIdentity {
                tenant: "t".into(),
                weight: 3,
                priority: 0,
                tokens_per_minute: Some(9)
            })
        );

        assert_eq!(
            caller
                .request_identity(None, Some(-6))
                .expect_err("too urgent")
                .param(),
            Some("priority")
        );
        assert_eq!(
            caller
                .request_identity(Some(-6), None)
                .expect_err("too urgent")
                .param(),
            Some(PRIORITY_HEADER)
        );

        assert_eq!(
            Caller {
                min_priority: 9,
                ..Caller::default()
            }
            .request_identity(None, None)
            .map(|identity| identity.priority),
            Ok(9)
        );
        assert_eq!(
            Caller::anonymous()
                .request_identity(None, Some(MIN_PRIORITY))
                .map(|identity| identity.priority),
            Ok(MIN_PRIORITY)
        );
    }

    #[test]
    fn invalid_priority_header_is_rejected() {
        assert_eq!(header(" -100 "), Ok(Some(-100)));
        for invalid in ["", "high", "101", "1.5", "-101"] {
            assert_eq!(
                header(invalid).expect_err(invalid).param(),
                Some(PRIORITY_HEADER)
            );
        }
    }

    #[test]
    fn no_client_salt_reaches_another_cache_namespace() {
        let caller = |tenant: &str, group: Option<&str>| Caller {
            tenant: tenant.to_owned(),
            cache_group: group.map(str::to_owned),
            ..Caller::default()
        };

        let victim = caller("ab", None).cache_salt(None);
        let mut salts = std::collections::HashSet::new();
        for caller in [
            caller("", None),
            caller("a", None),
            caller("ab", None),
            caller("c", Some("ab")),
        ] {
            for salt in [
                None,
                Some(""),
                Some("b"),
                Some("\0"),
                Some("tenant:ab"),
                victim.as_deref(),
            ] {
                assert!(
                    salts.insert(caller.cache_salt(salt)),
                    "{caller:?} with {salt:?}"
                );
            }
        }

        assert_eq!(caller("", None).cache_salt(None), None);
        assert_eq!(caller("a", Some("public")).cache_salt(None), None);
    }

    #[test]
    fn debug_output_redacts_keys() {
        assert!(!format!("{:?}", ApiKey::from("secret-key")).contains("secret"));
    }
}
