//! Keeps clients from making an engine fetch from the operator's own network.
//!
//! The engine fetches the media, so a redirect or a DNS answer that changes in between is beyond the
//! gateway's view. Only a network policy around the engine closes that gap.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use futures::future::try_join_all;
use starling_platform::thread::spawn_blocking;
use tokio::sync::Semaphore;
use url::{Host, Url};

use crate::AllowedHost;
use crate::openai::validate::{ValidationError, invalid_value};
use crate::tenant_capacity::Tenant;

/// Suffixes that only a local resolver answers for.
const INTERNAL_DOMAINS: [&str; 7] = [
    "localhost",
    "localdomain",
    "local",
    "internal",
    "svc",
    "lan",
    "arpa",
];
const MAX_HOSTS: usize = 32;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// A lookup cannot be canceled, so this bounds the threads that slow name servers can hold.
static LOOKUPS: Semaphore = Semaphore::const_new(128);
/// Keeps one tenant from taking all of [`LOOKUPS`].
const MAX_TENANT_LOOKUPS: usize = 16;

/// Returns the semaphore that a tenant's pending lookups share.
fn tenant_lookups(tenant: &str) -> Arc<Semaphore> {
    static TENANTS: Mutex<BTreeMap<String, Weak<Semaphore>>> = Mutex::new(BTreeMap::new());

    let mut tenants = TENANTS.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(semaphore) = tenants.get(tenant).and_then(Weak::upgrade) {
        return semaphore;
    }

    tenants.retain(|_, semaphore| semaphore.strong_count() > 0);
    let semaphore = Arc::new(Semaphore::new(MAX_TENANT_LOOKUPS));
    tenants.insert(tenant.to_owned(), Arc::downgrade(&semaphore));
    semaphore
}

/// The host of a media URL.
#[derive(Debug, Clone)]
pub(crate) struct MediaHost {
    /// The request field that has the URL.
    param: String,
    host: Host,
}

impl MediaHost {
    /// Parses an HTTP URL. Rejects the forms in which URL parsers disagree about the host.
    pub(super) fn parse(param: String, url: &str) -> Result<Self, ValidationError> {
        let rest = url.split_once("://").map_or("", |(_, rest)| rest);
        let authority = rest.split(['/', '?', '#']).next().unwrap_or("");
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:[]".contains(&byte);
        let parsed = Url::parse(url)
            .ok()
            .filter(|_| !authority.is_empty() && authority.bytes().all(is_plain));

        match parsed.as_ref().and_then(Url::host) {
            Some(host) => Ok(Self {
                param,
                host: host.to_owned(),
            }),
            None => Err(invalid_value(
                param,
                "must be a valid URL with an ASCII host and no user name",
            )),
        }
    }

    async fn check(&self, tenant: &str) -> Result<(), ValidationError> {
        let is_public = match &self.host {
            Host::Ipv4(address) => is_public_v4(*address),
            Host::Ipv6(address) => is_public_v6(*address),
            Host::Domain(name) if !is_public_name(name) => false,
            Host::Domain(name) => {
                let addresses = tokio::time::timeout(LOOKUP_TIMEOUT, resolve(name, tenant)).await;
                let rule = "names a host whose DNS lookup timed out; retry, or add the host to --allowed-media-hosts";
                let addresses = addresses.map_err(|_| invalid_value(self.param.clone(), rule))?;
                addresses
                    .into_iter()
                    .flatten()
                    .all(|address| is_public(address.ip()))
            }
        };
        let rule = "must not name a loopback, link-local or private address; send the media as a data: URL, or add the host to --allowed-media-hosts";
        is_public
            .then_some(())
            .ok_or_else(|| invalid_value(self.param.clone(), rule))
    }
}

/// Checks that every host is public or in `allowed`.
pub(crate) async fn check_media_hosts(
    hosts: &[MediaHost],
    allowed: &[AllowedHost],
    tenant: Option<&Tenant>,
) -> Result<(), ValidationError> {
    let tenant = tenant.map_or("", |tenant| &tenant.name);
    let mut distinct: Vec<&MediaHost> = Vec::new();
    for media in hosts {
        let name = media.host.to_string();
        let is_allowed = allowed.iter().any(|entry| entry.matches(&name));
        if is_allowed || distinct.iter().any(|other| other.host == media.host) {
            continue;
        }
        if distinct.len() == MAX_HOSTS {
            let rule = format!("exceeds the limit of {MAX_HOSTS} media hosts per request");
            return Err(invalid_value(media.param.clone(), rule));
        }
        distinct.push(media);
    }
    try_join_all(distinct.into_iter().map(|media| media.check(tenant))).await?;
    Ok(())
}

/// Returns `None` if the lookup fails: a gateway may have no DNS although its engines do.
async fn resolve(name: &str, tenant: &str) -> Option<impl Iterator<Item = SocketAddr> + use<>> {
    let target = (name.to_owned(), 0);
    let tenant_permit = tenant_lookups(tenant).acquire_owned().await.ok()?;
    let permit = LOOKUPS.acquire().await.ok()?;
    let resolve = move || {
        let _permits = (tenant_permit, permit);
        target.to_socket_addrs()
    };
    spawn_blocking(resolve).await.ok()?.ok()
}

/// A name without a dot is completed with the resolver's search domains.
fn is_public_name(name: &str) -> bool {
    let top_level = name.trim_end_matches('.').rsplit_once('.');
    top_level.is_some_and(|(_, domain)| {
        domain.starts_with(char::is_alphabetic) && !INTERNAL_DOMAINS.contains(&domain)
    })
}

fn is_public(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => is_public_v4(address),
        IpAddr::V6(address) => is_public_v6(address),
    }
}

/// Follows IANA's registry of special-purpose addresses (RFC 6890).
fn is_public_v4(address: Ipv4Addr) -> bool {
    let is_reserved = matches!(
        address.octets(),
        [0 | 224.., ..] | [100, 64..128, ..] | [192, 0, 0, _] | [198, 18 | 19, ..]
    );
    !(is_reserved
        || address.is_documentation()
        || address.is_loopback()
        || address.is_link_local()
        || address.is_private())
}

fn is_public_v6(address: Ipv6Addr) -> bool {
    let embedded =
        |high: u16, low: u16| is_public_v4(Ipv4Addr::from(u32::from(high) << 16 | u32::from(low)));
    match address.segments() {
        // IPv4-mapped, NAT64 and 6to4 addresses lead to the IPv4 address that they contain.
        [0, 0, 0, 0, 0, 0xffff, high, low]
        | [0x64, 0xff9b, 0, 0, 0, 0, high, low]
        | [0x2002, high, low, ..] => embedded(high, low),
        // Teredo.
        [0x2001, 0, ..] => false,
        [first, ..] => (0x2000..0x4000).contains(&first),
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    async fn is_accepted(host: &str, allowed: &[&str]) -> bool {
        let allowed = allowed
            .iter()
            .map(|host| (*host).to_owned().try_into().unwrap());
        let allowed: Vec<_> = allowed.collect();
        match MediaHost::parse("url".to_owned(), &format!("http://{host}/a.png")) {
            Ok(host) => check_media_hosts(&[host], &allowed, None).await.is_ok(),
            Err(_) => false,
        }
    }

    #[tokio::test]
    async fn internal_address_is_refused_in_any_spelling() {
        let hosts = r"127.0.0.1:9 127.1 2130706433 0x7f.0.0.1 0177.0.0.1 0 127.0.0.1. 127.0.0.1.. 192.0.2.1 10.0.0.1 172.16.0.1
            192.168.0.1 169.254.169.254 100.100.100.200 [::1] [::] [::ffff:127.0.0.1] [::ffff:a9fe:a9fe]
            [::127.0.0.1] [64:ff9b::a00:1] [2002:7f00:1::] [fe80::1] [fd00:ec2::254] localhost LOCALHOST.
            a.localhost metadata metadata.google.internal vllm.default.svc 8.8.8.8@127.0.0.1
            8.8.8.8\@127.0.0.1 %31%32%37.0.0.1 １２７.0.0.1 /127.0.0.1";
        for host in hosts.split_whitespace() {
            assert!(!is_accepted(host, &[]).await, "{host}");
        }
    }

    #[tokio::test]
    async fn slow_lookups_of_one_tenant_do_not_delay_another() {
        let all = tenant_lookups("slow").acquire_many_owned(MAX_TENANT_LOOKUPS as u32);
        let _held = all.await.unwrap();

        assert!(resolve("127.0.0.1", "slow").now_or_never().is_none());
        assert_eq!(tenant_lookups("slow").available_permits(), 0);
        assert!(resolve("127.0.0.1", "other").await.is_some());
    }

    #[tokio::test]
    async fn public_and_allowed_hosts_are_accepted() {
        for host in ["8.8.8.8", "[2606:4700::1111]:8443", "[::ffff:8.8.8.8]"] {
            assert!(is_accepted(host, &[]).await, "{host}");
        }
        assert!(is_accepted("minio:9000", &["minio"]).await);
        assert!(is_accepted("10.0.0.1", &["*"]).await);
        assert!(!is_accepted("10.0.0.2", &["10.0.0.1"]).await);
    }
}
