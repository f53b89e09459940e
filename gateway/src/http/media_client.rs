//! An HTTP client that cannot reach the operator's own network (server-side request forgery).
//!
//! The resolver checks the very addresses that the client connects to, which defeats DNS rebinding.
//! A URL with an address bypasses the resolver, so it is checked before each request and redirect.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, ToSocketAddrs};
use std::sync::Arc;

use axum::BoxError;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::redirect::Policy;
use reqwest::{Client, ClientBuilder, Response};
use starling_platform::thread::spawn_blocking;
use tokio::sync::Semaphore;
use url::{Host, Url};

use crate::AllowedHost;

const MAX_URL_BYTES: usize = 16 << 10;
const MAX_REDIRECTS: usize = 5;
const MAX_TENANT_DOWNLOADS: usize = 64;
/// A lookup cannot be canceled, so this bounds the threads that slow name servers can hold.
static LOOKUPS: Semaphore = Semaphore::const_new(128);
/// Keeps one tenant from taking all of [`LOOKUPS`].
const MAX_TENANT_LOOKUPS: usize = 16;

/// Also covers unknown names, so that clients cannot find out which internal names exist.
#[derive(Debug, thiserror::Error)]
#[error(
    "the host has no public address; send a data: URL, or add the host to --allowed-media-hosts"
)]
struct HostRefused;

/// The client of one tenant, whose slow servers therefore delay no other tenant.
pub(crate) struct MediaClient {
    http: Client,
    filter: HostFilter,
    pub(crate) downloads: Semaphore,
}

impl MediaClient {
    /// Blocks while it loads the system's CA certificates.
    pub(crate) fn new(allowed: Vec<AllowedHost>) -> reqwest::Result<Self> {
        let filter = HostFilter {
            allowed,
            lookups: Arc::new(Semaphore::new(MAX_TENANT_LOOKUPS)),
        };
        // Plain HTTP must work on a machine without CA certificates.
        let http = filter.clone().into_builder().build().or_else(|error| {
            tracing::warn!(?error, "no CA certificates; HTTPS media URLs will fail");
            filter.clone().into_builder().tls_certs_only([]).build()
        })?;
        Ok(Self {
            http,
            filter,
            downloads: Semaphore::new(MAX_TENANT_DOWNLOADS),
        })
    }

    pub(crate) async fn get(&self, url: &str) -> Result<Response, BoxError> {
        if url.len() > MAX_URL_BYTES {
            return Err(format!("the URL is longer than {MAX_URL_BYTES} bytes").into());
        }
        let url = Url::parse(url)?;
        self.filter.check_address(&url)?;

        let response = self.http.get(url).send().await?;
        if !response.status().is_success() {
            return Err(format!("the server responded with {}", response.status()).into());
        }
        Ok(response)
    }
}

#[derive(Clone)]
struct HostFilter {
    allowed: Vec<AllowedHost>,
    lookups: Arc<Semaphore>,
}

impl HostFilter {
    fn into_builder(self) -> ClientBuilder {
        Client::builder()
            // A proxy would resolve names itself.
            .no_proxy()
            .referer(false)
            .user_agent("starling")
            .pool_max_idle_per_host(0)
            .dns_resolver(self.clone())
            .redirect(Policy::custom(move |attempt| {
                match self.check_address(attempt.url()) {
                    Ok(()) => Policy::limited(MAX_REDIRECTS).redirect(attempt),
                    Err(error) => attempt.error(error),
                }
            }))
    }

    fn check_address(&self, url: &Url) -> Result<(), HostRefused> {
        match url.host().ok_or(HostRefused)? {
            Host::Domain(_) => Ok(()),
            Host::Ipv4(address) if is_public_v4(address) => Ok(()),
            Host::Ipv6(address) if is_public_v6(address) => Ok(()),
            host if self.is_allowed(&host.to_string()) => Ok(()),
            _ => Err(HostRefused),
        }
    }

    fn is_allowed(&self, host: &str) -> bool {
        self.allowed.iter().any(|entry| entry.matches(host))
    }

    async fn look_up(self, name: Name) -> Result<Addrs, BoxError> {
        let is_allowed = self.is_allowed(name.as_str());
        let tenant_permit = self.lookups.acquire_owned().await?;
        let permit = LOOKUPS.acquire().await?;
        let resolve = move || {
            let _permits = (tenant_permit, permit);
            (name.as_str(), 0_u16).to_socket_addrs()
        };

        match spawn_blocking(resolve).await? {
            found if is_allowed => Ok(Box::new(found?)),
            Ok(found) if found.clone().all(|address| is_public(address.ip())) => {
                Ok(Box::new(found))
            }
            _ => Err(HostRefused.into()),
        }
    }
}

impl Resolve for HostFilter {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(self.clone().look_up(name))
    }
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

    fn filter(allowed: &[&str]) -> HostFilter {
        let allowed = allowed
            .iter()
            .map(|host| (*host).to_owned().try_into().unwrap());
        MediaClient::new(allowed.collect()).unwrap().filter
    }

    async fn is_accepted(host: &str, filter: &HostFilter) -> bool {
        let url = Url::parse(&format!("http://{host}/a.png")).unwrap();
        match url.domain() {
            Some(name) => filter.resolve(name.parse().unwrap()).await.is_ok(),
            None => filter.check_address(&url).is_ok(),
        }
    }

    #[tokio::test]
    async fn internal_address_is_refused_in_any_spelling() {
        let hosts = r"127.0.0.1:9 127.1 2130706433 0x7f.0.0.1 0177.0.0.1 0 127.0.0.1. 192.0.2.1 10.0.0.1 172.16.0.1
            192.168.0.1 169.254.169.254 100.100.100.200 [::1] [::] [::ffff:127.0.0.1] [::ffff:a9fe:a9fe]
            [::127.0.0.1] [64:ff9b::a00:1] [2002:7f00:1::] [fe80::1] [fd00:ec2::254] localhost LOCALHOST
            8.8.8.8@127.0.0.1 127.0.0.1\@8.8.8.8 %31%32%37.0.0.1 １２７.0.0.1 /127.0.0.1";
        let filter = filter(&[]);
        for host in hosts.split_whitespace() {
            assert!(!is_accepted(host, &filter).await, "{host}");
        }
    }

    #[tokio::test]
    async fn slow_lookups_of_one_tenant_do_not_delay_another() {
        let slow = filter(&["*"]);
        let all = slow.lookups.acquire_many(MAX_TENANT_LOOKUPS as u32);
        let _held = all.await.unwrap();

        assert!(is_accepted("localhost", &slow).now_or_never().is_none());
        assert!(is_accepted("localhost", &filter(&["*"])).await);
    }

    #[tokio::test]
    async fn public_and_allowed_hosts_are_accepted() {
        for host in ["8.8.8.8", "[2606:4700::1111]:8443", "[::ffff:8.8.8.8]"] {
            assert!(is_accepted(host, &filter(&[])).await, "{host}");
        }
        assert!(is_accepted("localhost:9000", &filter(&["localhost"])).await);
        assert!(is_accepted("10.0.0.1", &filter(&["*"])).await);
        assert!(!is_accepted("10.0.0.2", &filter(&["10.0.0.1"])).await);
    }
}
