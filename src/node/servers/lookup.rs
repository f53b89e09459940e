//! Looks up the servers behind a DNS name.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use starling_backend_remote::ServerUrl;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::config::HostResolver;

/// The system's resolver reports no time to live.
const INTERVAL: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(10);

/// Why a name lists no server.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LookupError {
    #[error(transparent)]
    Resolver(#[from] std::io::Error),
    #[error("no DNS response within {TIMEOUT:?}")]
    Timeout,
    #[error("the name has no addresses")]
    Empty,
}

/// The outcome of looking up the host of `name`.
pub(super) struct Lookup {
    pub(super) name: ServerUrl,
    pub(super) addresses: Result<BTreeSet<IpAddr>, LookupError>,
}

/// Returns one address per server. Prefers IPv4, because a dual-stack name lists each server twice.
pub(crate) async fn look_up(
    name: &ServerUrl,
    resolve: HostResolver,
) -> Result<BTreeSet<IpAddr>, LookupError> {
    let response = timeout(TIMEOUT, resolve(name.host_name().unwrap_or_default())).await;
    let addresses = response.map_err(|_| LookupError::Timeout)??;
    if addresses.is_empty() {
        return Err(LookupError::Empty);
    }

    let has_v4 = addresses.iter().any(IpAddr::is_ipv4);
    let addresses = addresses.into_iter();
    Ok(addresses.filter(|it| it.is_ipv4() == has_v4).collect())
}

/// Sends lookups until their receiver is dropped.
pub(super) async fn look_up_periodically(
    name: ServerUrl,
    resolve: HostResolver,
    lookups: mpsc::Sender<Lookup>,
) {
    loop {
        let lookup = Lookup {
            addresses: look_up(&name, resolve).await,
            name: name.clone(),
        };
        if lookups.send(lookup).await.is_err() {
            return;
        }
        sleep(INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use super::*;

    const V4: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
    const V6: IpAddr = IpAddr::V6(Ipv6Addr::LOCALHOST);

    #[tokio::test]
    async fn each_server_has_one_address() {
        let name = "http://pool:1".parse().unwrap();
        let both = look_up(&name, |_| Box::pin(async { Ok(vec![V6, V4, V4]) })).await;
        assert_eq!(both.unwrap(), [V4].into());

        let only_v6 = look_up(&name, |_| Box::pin(async { Ok(vec![V6]) })).await;
        assert_eq!(only_v6.unwrap(), [V6].into());

        let none = look_up(&name, |_| Box::pin(async { Ok(Vec::new()) })).await;
        assert!(matches!(none, Err(LookupError::Empty)));
    }
}
