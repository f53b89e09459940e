//! A test cluster on a virtual network.

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use super::fabric::{Fabric, TrafficStats};
use super::namespace::{Namespace, ip};
use super::observer::ClusterObserver;
use super::packet::Nat;
use super::{namespace, tun};
use crate::support::harness::{Cluster, Node, StartingNode};
use crate::support::ports::free_address;

const MESH_PORT: u16 = 7400;
const HTTP_PORT: u16 = 8000;
/// Largest gossip payload, in bytes, that avoids IP fragmentation.
const MAX_DATAGRAM_SIZE: usize = 1400;
/// Last octet of the test process's address.
const HARNESS_OCTET: u8 = 254;

/// A network namespace with one IP address.
#[derive(Debug)]
pub(crate) struct VirtualHost {
    namespace: Namespace,
    pub(crate) ip: Ipv4Addr,
}

impl VirtualHost {
    pub(crate) fn namespace(&self) -> &str {
        self.namespace.name()
    }

    pub(crate) fn mesh_address(&self) -> String {
        format!("{}:{MESH_PORT}", self.ip)
    }
}

/// Virtual hosts, the packet forwarder that connects them and the cluster's temporary directory.
/// All are removed on drop.
#[derive(Debug)]
pub(crate) struct NetworkCluster {
    // Fields drop in order: `hosts` must kill its processes before `fabric` stops forwarding their
    // packets.
    hosts: Vec<VirtualHost>,
    pub(crate) fabric: Fabric,
    pub(crate) cluster: Cluster,
    pub(crate) observer: ClusterObserver,
    subnet: [u8; 3],
    /// Distinguishes the namespaces and devices from those of concurrent tests.
    id: u16,
}

impl NetworkCluster {
    /// Creates a network of `host_count` hosts. Panics if network namespaces are unavailable.
    pub(crate) async fn new(host_count: usize) -> Self {
        Self::build(Cluster::new().await, host_count)
            .expect("this test needs network namespaces; see docs/development/testing.md")
    }

    fn build(cluster: Cluster, count: usize) -> Result<Self, String> {
        if !rustix::process::geteuid().is_root() {
            return Err("network namespaces need root".to_owned());
        }

        namespace::delete_stale();

        // A reserved port number is unique among concurrent tests, and so is this subnet.
        let id = free_address().port();
        let [high, low] = id.to_be_bytes();
        let subnet = [10, 128 + high, low];
        let [a, b, c] = subnet;
        let harness_ip = Ipv4Addr::new(a, b, c, HARNESS_OCTET);
        let seed = u64::from(id);
        eprintln!("packet loss seed: {seed}");
        let fabric = Fabric::start(harness_ip, seed);

        let name = format!("sl{id}h");
        let device = tun::open(&name).map_err(|error| format!("/dev/net/tun: {error}"))?;
        ip(&["address", "add", &format!("{harness_ip}/24"), "dev", &name])?;
        ip(&["link", "set", &name, "up"])?;
        fabric.attach(harness_ip, device);

        let observer = ClusterObserver::new(&cluster.key_path());
        let mut net = Self {
            hosts: Vec::new(),
            fabric,
            cluster,
            observer,
            subnet,
            id,
        };
        for _ in 0..count {
            net.add_host()?;
        }
        Ok(net)
    }

    /// Adds a host and returns its index.
    fn add_host(&mut self) -> Result<usize, String> {
        let index = self.hosts.len();
        let [a, b, c] = self.subnet;
        let address = Ipv4Addr::new(
            a,
            b,
            c,
            u8::try_from(index + 1).map_err(|error| error.to_string())?,
        );
        let namespace = Namespace::new(self.id, index)?;
        let device = format!("sl{}n{index}", self.id);
        let file = tun::open(&device).map_err(|error| format!("/dev/net/tun: {error}"))?;
        ip(&["link", "set", &device, "netns", namespace.name()])?;
        let add = format!("address add {address}/24 dev {device}");
        let up = format!("link set {device} up");
        let route = format!("route add default dev {device}");
        namespace.configure(&[&add, &up, &route])?;
        self.fabric.attach(address, file);
        self.hosts.push(VirtualHost {
            namespace,
            ip: address,
        });
        Ok(index)
    }

    /// Returns the address at which the hosts reach this process's machine.
    pub(crate) fn harness_ip(&self) -> Ipv4Addr {
        let [a, b, c] = self.subnet;
        Ipv4Addr::new(a, b, c, HARNESS_OCTET)
    }

    pub(crate) fn host(&self, index: usize) -> &VirtualHost {
        &self.hosts[index]
    }

    /// Returns the addresses on which the given hosts listen for cluster traffic.
    pub(crate) fn seeds(&self, indices: &[usize]) -> Vec<String> {
        indices
            .iter()
            .map(|index| self.hosts[*index].mesh_address())
            .collect()
    }

    /// Starts a node on a host without waiting for readiness. `args` may override the bind
    /// addresses.
    pub(crate) fn launch(
        &self,
        host_index: usize,
        name: &str,
        seeds: &[usize],
        args: &[&str],
    ) -> StartingNode {
        let seeds = self.seeds(seeds);
        let seeds: Vec<&str> = seeds.iter().map(String::as_str).collect();
        self.launch_with_seed_addresses(host_index, name, &seeds, args)
    }

    pub(crate) fn launch_with_seed_addresses(
        &self,
        host_index: usize,
        name: &str,
        seeds: &[&str],
        args: &[&str],
    ) -> StartingNode {
        let host = &self.hosts[host_index];
        let mesh_address = host.mesh_address();
        let http = format!("{}:{HTTP_PORT}", host.ip);

        let mut subcommand = if seeds.is_empty() {
            vec!["up"]
        } else {
            vec!["join"]
        };
        subcommand.extend(seeds);
        if !args.contains(&"--bind") {
            subcommand.extend(["--bind", &mesh_address]);
        }
        if !args.contains(&"--http") {
            subcommand.extend(["--http", &http, "--allow-unauthenticated"]);
        }
        // Shared memory works across network namespaces, and would bypass the virtual network.
        if !args.contains(&"--kv-transport") {
            subcommand.extend(["--kv-transport", "tcp"]);
        }

        self.cluster
            .launch_in(Some(host.namespace.name()), name, &subcommand, args)
    }

    /// Starts a node and waits until it is ready.
    pub(crate) async fn start(
        &self,
        host_index: usize,
        name: &str,
        seeds: &[usize],
        args: &[&str],
    ) -> Node {
        self.launch(host_index, name, seeds, args).ready().await
    }

    /// Runs a subcommand on a host.
    pub(crate) async fn run(&self, host_index: usize, args: &[&str]) -> std::process::Output {
        self.cluster
            .run_in(Some(self.hosts[host_index].namespace.name()), args)
            .await
    }

    /// Blocks or unblocks traffic in one direction between two groups of hosts.
    pub(crate) fn set_blocked(&self, from: &[usize], to: &[usize], blocked: bool) {
        let pairs: Vec<_> = from
            .iter()
            .flat_map(|a| to.iter().map(|b| (self.hosts[*a].ip, self.hosts[*b].ip)))
            .collect();
        self.fabric.with_state(|state| {
            for pair in pairs.into_iter().filter(|(a, b)| a != b) {
                if blocked {
                    state.blocked_pairs.insert(pair)
                } else {
                    state.blocked_pairs.remove(&pair)
                };
            }
        });
    }

    /// Blocks traffic in both directions between two groups of hosts.
    pub(crate) fn partition(&self, left: &[usize], right: &[usize]) {
        self.set_blocked(left, right, true);
        self.set_blocked(right, left, true);
    }

    /// Removes all partitions.
    pub(crate) fn heal(&self) {
        self.fabric.with_state(|state| state.blocked_pairs.clear());
    }

    /// Drops the fraction `loss` of all packets and delays the rest.
    pub(crate) fn set_loss_and_delay(&self, loss: f64, delay: Duration) {
        self.fabric
            .with_state(|state| (state.loss, state.delay) = (loss, delay));
    }

    /// Puts a host behind a NAT that maps `outer_port` to `inner_port`. Returns the external IP.
    pub(crate) fn add_nat(&self, host_index: usize, inner_port: u16, outer_port: u16) -> Ipv4Addr {
        let ip = self.hosts[host_index].ip;
        let [a, b, c, d] = ip.octets();
        let outer = Ipv4Addr::new(a, b, c, d + 100);
        let nat = Nat {
            inner: std::net::SocketAddrV4::new(ip, inner_port),
            outer: std::net::SocketAddrV4::new(outer, outer_port),
        };
        self.fabric.with_state(|state| state.nats.push(nat));
        outer
    }

    /// Takes a host's interface down, leaving only loopback.
    pub(crate) fn disconnect(&self, host_index: usize) {
        let device = format!("sl{}n{host_index}", self.id);
        let down = self.hosts[host_index]
            .namespace
            .configure(&[&format!("link set {device} down")]);
        assert_eq!(down, Ok(()));
    }

    /// Asserts that no datagram was oversized or fragmented and returns the traffic statistics.
    pub(crate) fn finish(&self) -> TrafficStats {
        let stats = self.fabric.stats();
        let passed = stats.delivered;
        let dropped = stats.dropped;
        eprintln!(
            "{passed} packets passed, {dropped} lost, largest datagram {} bytes",
            stats.max_datagram_size
        );
        assert!(
            stats.max_datagram_size <= MAX_DATAGRAM_SIZE,
            "oversized datagram of {} bytes",
            stats.max_datagram_size
        );
        assert_eq!(stats.fragments, 0, "packets were fragmented");
        assert!(
            Path::new("/proc").exists() && passed > 0,
            "nothing crossed the network"
        );
        stats
    }
}
