//! Checks the listen addresses, the advertised address and the seeds.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use futures::future::join_all;
use starling_cluster::membership::{Seeds, advertise, bind_pair};
use starling_cluster::security::{KeyRing, TlsError};
use starling_cluster::transport::link::{ClientError, ControlClient};
use starling_kv_transport::TransportKind;

use super::finding::{Finding, Status};
use crate::admin::{AdminMessage, NodeRow};
use crate::config::Config;
use crate::node::default_bind_address;

/// A DNS name can stand for every node of a large cluster, so only this many are contacted.
const MAX_SEEDS: usize = 16;
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Without `keys`, the seeds are resolved but not contacted.
pub(super) async fn check(config: &Config, keys: Option<&KeyRing>) -> Vec<Finding> {
    let mut seeds = Vec::new();
    let mut unreachable = Vec::new();
    for seed in &config.seeds {
        let addresses = match Seeds::new(std::slice::from_ref(seed)) {
            Ok(seed) => seed.resolve().await,
            Err(_) => Vec::new(),
        };
        if addresses.is_empty() {
            unreachable.push(format!(
                "{seed} resolves to no address; check the DNS name or the seed file"
            ));
        }
        seeds.extend(addresses);
    }

    seeds.sort_unstable();
    seeds.dedup();

    let bind = config.bind.unwrap_or_else(|| default_bind_address(&seeds));

    let mut findings = check_ports(config, bind);
    match advertise(bind, config.advertise, &seeds) {
        Ok(address) => {
            seeds.retain(|seed| *seed != address);
            let message = format!("peers will connect to {}", address.ip());
            findings.push(Finding::ok("advertise", message));
        }
        Err(error) => findings.push(Finding::error("advertise", error)),
    }

    if let Some(keys) = keys {
        seeds.truncate(MAX_SEEDS);
        let results = join_all(seeds.iter().map(|seed| check_seed(config, *seed, keys))).await;
        for (seed, result) in seeds.iter().zip(results) {
            match result {
                Ok(finding) => findings.push(finding),
                Err(error) => unreachable.push(format!(
                    "no node responds at {seed}: {error}; use the seed's --bind address, and allow its port for TCP and UDP"
                )),
            }
        }
    }

    // One seed is enough to join, and `starling up` serves without any.
    let is_joinable = |finding: &Finding| finding.check == "seeds" && finding.status == Status::Ok;
    let status = if config.join && !findings.iter().any(is_joinable) {
        Status::Error
    } else {
        Status::Warning
    };
    findings.extend(
        unreachable
            .iter()
            .map(|reason| Finding::new(status, "seeds", reason)),
    );

    findings
}

/// Holds every port until the last one is bound, which detects two flags with the same port.
fn check_ports(config: &Config, bind: SocketAddr) -> Vec<Finding> {
    let uses_tcp = config.kv_transport.is_none_or(TransportKind::is_tcp);
    let has_kv_port = config.roles.worker && uses_tcp && config.kv_port != 0;
    let kv_address = has_kv_port.then(|| SocketAddr::new(bind.ip(), config.kv_port));
    let tcp_ports = [("--http", config.http), ("--kv-port", kv_address)];
    let cluster_sockets = bind_pair(bind);
    let mut findings = vec![port_finding("--bind", bind, cluster_sockets.as_ref().err())];
    let mut listeners = Vec::new();
    for (flag, address) in tcp_ports {
        let Some(address) = address else { continue };
        let listener = TcpListener::bind(address);
        findings.push(port_finding(flag, address, listener.as_ref().err()));
        listeners.push(listener);
    }
    findings
}

fn port_finding(flag: &str, address: SocketAddr, error: Option<&io::Error>) -> Finding {
    let Some(error) = error else {
        return Finding::ok("ports", format!("{flag} {address} is available"));
    };
    let remedy = match error.kind() {
        ErrorKind::AddrInUse => "stop the process that uses the port, or choose another one",
        ErrorKind::PermissionDenied => "choose a port above 1023",
        _ => "use an address of this machine, or 0.0.0.0",
    };
    let message = format!("cannot listen on {flag} {address}: {error}; {remedy}");
    Finding::error("ports", message)
}

/// Connects as the CLI does, which verifies the key and the protocol version. Fails if no node
/// responds at `seed`.
async fn check_seed(
    config: &Config,
    seed: SocketAddr,
    keys: &KeyRing,
) -> Result<Finding, ClientError> {
    let client = match ControlClient::connect(seed, keys).await {
        Ok(client) => client,
        Err(ClientError::Tls(TlsError::NoSharedKey(_))) => {
            let message = format!(
                "{seed} uses another cluster key; pass --key-file with a copy of the file that `starling keys path` shows there"
            );
            return Ok(Finding::error("seeds", message));
        }
        Err(ClientError::Incompatible(reason)) => {
            let message = format!("{seed} runs an incompatible release: {reason}");
            return Ok(Finding::error("seeds", message));
        }
        Err(error) => return Err(error),
    };

    let response = client.call(AdminMessage::Nodes, CALL_TIMEOUT).await;
    // Nodes that are built on the SDK do not serve the member list.
    let members: Vec<NodeRow> = response.unwrap_or_default();
    let find = |name: &str| members.iter().find(|member| member.name == name);

    if let Some(owner) = config.name.as_ref().and_then(|name| find(name.as_str())) {
        let message = format!(
            "{seed} knows a node named {} at {}; stop it or choose another --name",
            owner.name, owner.address
        );
        return Ok(Finding::error("seeds", message));
    }

    let node = client.node();
    let software = find(node.as_str()).map_or("a compatible release", |member| &member.software);
    let message = format!("{node} at {seed} accepts the key and runs {software}");
    Ok(Finding::ok("seeds", message))
}
