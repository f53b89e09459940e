//! The origins and host names that an operator allows in addition to loopback.

use std::str::FromStr;

use hyper::http::uri::Authority;

use crate::ConfigError;

const WILDCARD: &str = "*";

/// A web origin such as `https://chat.example.com`, or `*` for every origin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AllowedOrigin(String);

impl AllowedOrigin {
    pub(crate) fn matches(&self, origin: &str) -> bool {
        self.0 == WILDCARD || self.0.eq_ignore_ascii_case(origin)
    }
}

impl TryFrom<String> for AllowedOrigin {
    type Error = ConfigError;

    /// Normalizes to the form that browsers send, without a trailing slash or a default port.
    fn try_from(text: String) -> Result<Self, ConfigError> {
        if text == WILDCARD {
            return Ok(Self(text));
        }
        let origin = text.strip_suffix('/').unwrap_or(&text);
        let (scheme, _) = parse_origin(origin).ok_or_else(|| ConfigError {
            field: "allowed_origins",
            rule: "must be SCHEME://HOST[:PORT] or *".to_owned(),
        })?;
        let without_default_port = match scheme {
            "http" => origin.strip_suffix(":80"),
            "https" => origin.strip_suffix(":443"),
            _ => None,
        };
        Ok(Self(without_default_port.unwrap_or(origin).to_owned()))
    }
}

/// A host name without a port, or `*` for every name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AllowedHost(String);

impl AllowedHost {
    pub(crate) fn matches(&self, host: &str) -> bool {
        self.0 == WILDCARD || self.0.eq_ignore_ascii_case(host)
    }
}

impl TryFrom<String> for AllowedHost {
    type Error = ConfigError;

    fn try_from(text: String) -> Result<Self, ConfigError> {
        if text == WILDCARD || parse_authority(&text).is_some_and(|parsed| parsed.host() == text) {
            return Ok(Self(text));
        }
        Err(ConfigError {
            field: "allowed_hosts",
            rule: "must be a host name without a port, or *".to_owned(),
        })
    }
}

/// Splits `SCHEME://HOST[:PORT]` into the scheme and the authority.
pub(crate) fn parse_origin(text: &str) -> Option<(&str, Authority)> {
    let (scheme, authority) = text.split_once("://")?;
    let has_scheme = scheme.starts_with(|c: char| c.is_ascii_alphabetic());
    has_scheme.then_some((scheme, parse_authority(authority)?))
}

/// Parses `HOST[:PORT]`, rejecting the user information and wildcards that URIs permit.
pub(crate) fn parse_authority(text: &str) -> Option<Authority> {
    Authority::from_str(text)
        .ok()
        .filter(|_| !text.contains(['@', '*']))
}
