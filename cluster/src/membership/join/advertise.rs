//! Selects the address that this node advertises to peers.
//!
//! Queries the kernel's routing table by connecting a UDP socket. No packets are sent.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use thiserror::Error;

/// No address reachable by peers was found.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum AdvertiseError {
    /// The configured address is a wildcard.
    #[error("--advertise {0} is a wildcard address; use an address of this machine")]
    Unspecified(SocketAddr),
    /// The node is bound to all interfaces, but the machine has no usable route.
    #[error(
        "--bind {0} is a wildcard address and this machine has no default route; set --advertise"
    )]
    NoRoute(SocketAddr),
    /// The node is bound to loopback, but a seed is on another machine.
    #[error(
        "--bind {0} is a loopback address but seed {1} is remote; set --bind to an address that peers can reach"
    )]
    LoopbackOnly(SocketAddr, SocketAddr),
}

/// Reserved documentation addresses, which match only the default route.
const EXTERNAL_V4: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
const EXTERNAL_V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1));

/// Returns `advertise` if set, else `bound` unless it is a wildcard, else the source address of the
/// route to a seed or of the default route.
///
/// A loopback address is selected only if every seed is on this machine.
pub fn choose(
    bound: SocketAddr,
    advertise: Option<SocketAddr>,
    seeds: &[SocketAddr],
) -> Result<SocketAddr, AdvertiseError> {
    select_address(bound, advertise, seeds, route_source)
}

/// Implements `choose` with an injectable routing table: `source` returns the local IP used to
/// reach a destination.
fn select_address(
    bound: SocketAddr,
    advertise: Option<SocketAddr>,
    seeds: &[SocketAddr],
    source: impl Fn(IpAddr) -> Option<IpAddr>,
) -> Result<SocketAddr, AdvertiseError> {
    if let Some(configured) = advertise {
        if configured.ip().is_unspecified() {
            return Err(AdvertiseError::Unspecified(configured));
        }
        let port = match configured.port() {
            0 => bound.port(),
            port => port,
        };
        return Ok(SocketAddr::new(configured.ip(), port));
    }

    if !bound.ip().is_unspecified() {
        let is_local = |ip: IpAddr| ip.is_loopback() || source(ip) == Some(ip);
        let remote_seed = seeds
            .iter()
            .find(|seed| bound.ip().is_loopback() && !is_local(seed.ip()));
        return remote_seed.map_or(Ok(bound), |seed| {
            Err(AdvertiseError::LoopbackOnly(bound, *seed))
        });
    }

    let reachable = |ip: &IpAddr| bound.is_ipv6() || ip.is_ipv4();
    let ips = seeds
        .iter()
        .map(SocketAddr::ip)
        .filter(|ip| !ip.is_loopback())
        .chain([EXTERNAL_V4, EXTERNAL_V6])
        .filter(reachable);
    let routed = ips.filter_map(source).find(is_routable);
    let all_local = !seeds.is_empty() && seeds.iter().all(|seed| seed.ip().is_loopback());
    let local = all_local.then(|| seeds[0].ip());
    routed
        .or(local)
        .map(|ip| SocketAddr::new(ip, bound.port()))
        .ok_or(AdvertiseError::NoRoute(bound))
}

/// Returns whether other machines can use `ip`. Link-local addresses are excluded because they need
/// an interface scope, which peers do not know.
fn is_routable(ip: &IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_link_local(),
        IpAddr::V6(ip) => !ip.is_loopback() && !ip.is_unicast_link_local(),
    }
}

/// Returns the source address of the route to `ip`.
fn route_source(ip: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = if ip.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((ip, 9)).ok()?;
    let source = socket.local_addr().ok()?.ip();
    (!source.is_unspecified()).then_some(source)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(text: &str) -> SocketAddr {
        text.parse().expect("address")
    }

    #[test]
    fn never_advertises_wildcard_address() {
        for bound in ["0.0.0.0:7", "[::]:7"] {
            match choose(addr(bound), None, &[]) {
                Ok(chosen) => assert!(
                    !chosen.ip().is_unspecified() && !chosen.ip().is_loopback(),
                    "{chosen}"
                ),
                Err(error) => assert!(error.to_string().contains("--advertise"), "{error}"),
            }
            assert!(choose(addr(bound), Some(addr("0.0.0.0:7")), &[]).is_err());
        }
        let local = choose(addr("0.0.0.0:7"), None, &[addr("127.0.0.1:9")])
            .expect("a loopback seed should yield an address");
        assert!(!local.ip().is_unspecified());
        assert_eq!(local.port(), 7);
    }

    /// Routing table that uses the first of `addresses` in each family as the source.
    fn fake_routes(addresses: &'static [&'static str]) -> impl Fn(IpAddr) -> Option<IpAddr> {
        move |to| {
            let local: Vec<IpAddr> = addresses
                .iter()
                .map(|text| text.parse().expect("ip"))
                .collect();
            if to.is_loopback() || local.contains(&to) {
                return Some(to);
            }
            local.into_iter().find(|ip| ip.is_ipv4() == to.is_ipv4())
        }
    }

    #[test]
    fn wildcard_bind_requires_routable_address() {
        let wildcard = addr("0.0.0.0:7");
        let wildcard_v6 = addr("[::]:7");
        let ipv4_only = || fake_routes(&["10.0.0.5"]);

        assert_eq!(
            select_address(wildcard, None, &[], ipv4_only()),
            Ok(addr("10.0.0.5:7"))
        );
        assert_eq!(
            select_address(wildcard_v6, None, &[], ipv4_only()),
            Ok(addr("10.0.0.5:7")),
            "[::] takes IPv4 too"
        );
        assert_eq!(
            select_address(wildcard_v6, None, &[], fake_routes(&["fd00::5"])),
            Ok(addr("[fd00::5]:7"))
        );
        assert_eq!(
            select_address(
                wildcard_v6,
                None,
                &[addr("[fd00::9]:7")],
                fake_routes(&["10.0.0.5", "fd00::5"])
            ),
            Ok(addr("[fd00::5]:7"))
        );
        assert_eq!(
            select_address(
                wildcard,
                None,
                &[addr("[fd00::9]:7")],
                fake_routes(&["10.0.0.5", "fd00::5"])
            ),
            Ok(addr("10.0.0.5:7"))
        );

        // Hosts with only loopback or link-local addresses.
        for unroutable in [fake_routes(&[]), fake_routes(&["fe80::5"])] {
            for bound in [wildcard, wildcard_v6] {
                assert_eq!(
                    select_address(bound, None, &[], &unroutable),
                    Err(AdvertiseError::NoRoute(bound))
                );
                assert_eq!(
                    select_address(bound, None, &[addr("10.0.0.9:7")], &unroutable),
                    Err(AdvertiseError::NoRoute(bound))
                );
                let port = bound.port();
                let local = SocketAddr::new(addr("127.0.0.1:1").ip(), port);
                assert_eq!(
                    select_address(bound, None, &[addr("127.0.0.1:9")], &unroutable),
                    Ok(local)
                );
            }
        }
    }

    #[test]
    fn loopback_bind_rejects_remote_seeds() {
        let bound = addr("127.0.0.1:7");
        let local = addr("10.0.0.5:9");
        let other = addr("10.0.0.9:9");
        let select_address =
            |seeds: &[SocketAddr]| select_address(bound, None, seeds, fake_routes(&["10.0.0.5"]));
        assert_eq!(select_address(&[]), Ok(bound));
        assert_eq!(
            select_address(&[addr("127.0.0.1:9"), local]),
            Ok(bound),
            "both on this machine"
        );
        let error = select_address(&[addr("127.0.0.1:9"), other]).expect_err("rejected");
        assert_eq!(error, AdvertiseError::LoopbackOnly(bound, other));
        assert!(error.to_string().contains("--bind"), "{error}");
    }

    #[test]
    fn advertised_port_defaults_to_bound_port() {
        assert_eq!(
            choose(addr("127.0.0.1:7"), Some(addr("10.0.0.9:8")), &[]),
            Ok(addr("10.0.0.9:8"))
        );
        assert_eq!(
            choose(addr("127.0.0.1:7"), Some(addr("10.0.0.9:0")), &[]),
            Ok(addr("10.0.0.9:7"))
        );
        assert_eq!(
            choose(addr("127.0.0.1:7"), None, &[]),
            Ok(addr("127.0.0.1:7"))
        );
    }
}
