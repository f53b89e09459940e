//! CORS, and protection against cross-site requests and DNS rebinding.
//!
//! CORS alone only hides responses: a browser sends a simple POST without a preflight. A request
//! from a disallowed origin is therefore rejected before its handler runs. After DNS rebinding, a
//! page is same-origin with the gateway, and only `Host` reveals the attacker's domain.

use std::net::IpAddr;
use std::time::Duration;

use hyper::Request;
use hyper::header::{HOST, ORIGIN};
use tower_http::cors::{AllowHeaders, AllowMethods, AllowOrigin, Any, CorsLayer};

use crate::GatewayConfig;
use crate::admit::auth::allowlist::{parse_authority, parse_origin};
use crate::error::HttpError;

const PREFLIGHT_MAX_AGE: Duration = Duration::from_secs(600);

/// Answers preflights and adds CORS headers. Apply it only to requests that passed [`check`].
pub(crate) fn cors_layer() -> CorsLayer {
    CorsLayer::new()
        .allow_origin(AllowOrigin::mirror_request())
        .allow_methods(AllowMethods::mirror_request())
        // A wildcard would not cover `Authorization`.
        .allow_headers(AllowHeaders::mirror_request())
        .allow_private_network(true)
        .expose_headers(Any)
        .max_age(PREFLIGHT_MAX_AGE)
}

/// Checks the host that a request addresses and the origin that sent it.
pub(crate) fn check<B>(config: &GatewayConfig, request: &Request<B>) -> Result<(), HttpError> {
    let header = |name| {
        let value = request.headers().get(name)?;
        Some(value.to_str().unwrap_or_default())
    };
    // The URI carries HTTP/2's `:authority`, which takes precedence over `Host`.
    let authority = request.uri().authority().map(|value| value.as_str());
    let host = authority.or_else(|| header(HOST));
    let is_keyless = || !config.api_keys.is_enabled();
    let restricts_hosts = !config.allowed_hosts.is_empty()
        || (config.http.ip().to_canonical().is_loopback() && is_keyless());
    if restricts_hosts
        && let Some(host) = host
        && !is_trusted_host(config, host)
    {
        return Err(HttpError::HostNotAllowed(format!("{host:.100}")));
    }

    let Some(origin) = header(ORIGIN) else {
        return Ok(());
    };
    let is_listed = config
        .allowed_origins
        .iter()
        .any(|entry| entry.matches(origin));
    let is_local = parse_origin(origin).is_some_and(|(_, source)| {
        // An origin that equals an arbitrary `Host` may be the result of DNS rebinding.
        let is_same_origin =
            |host| source == host && (!is_keyless() || is_trusted_host(config, host));
        is_loopback(source.host()) || host.is_some_and(is_same_origin)
    });
    // This header survives a proxy that rewrites `Host`. Browsers send it only to HTTPS and
    // loopback URLs, which rules out DNS rebinding.
    let fetch_site = request.headers().get("sec-fetch-site");
    if is_listed || is_local || fetch_site.is_some_and(|site| site == "same-origin") {
        Ok(())
    } else {
        Err(HttpError::OriginNotAllowed(format!("{origin:.100}")))
    }
}

/// Returns true for listed names, and for hosts that do not depend on DNS.
fn is_trusted_host(config: &GatewayConfig, authority: &str) -> bool {
    parse_authority(authority).is_some_and(|authority| {
        let host = authority.host();
        parse_ip(host).is_some()
            || is_loopback(host)
            || config.allowed_hosts.iter().any(|entry| entry.matches(host))
    })
}

/// Returns true for loopback addresses, `localhost` and its subdomains (RFC 6761).
fn is_loopback(host: &str) -> bool {
    let top_level = host.trim_end_matches('.').rsplit('.').next();
    top_level.is_some_and(|label| label.eq_ignore_ascii_case("localhost"))
        || parse_ip(host).is_some_and(|ip| ip.to_canonical().is_loopback())
}

fn parse_ip(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok()
}
