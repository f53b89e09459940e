//! Discovery tests with in-process nodes over loopback sockets.

mod fuzz;
mod scale;
mod state_machine;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use starling_ids::{Incarnation, NodeId};
use starling_platform::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::*;
use crate::control::{ControlPlane, SessionDialer, SessionStream, sessions_child};
use crate::membership::{
    MembershipArgs, MembershipHandle, MembershipView, NameClaim, NameClaimError, Seeds,
    TcpProbeResult, TcpProber, bind_pair, claim, membership_child, view_watch,
};
use crate::security::{ClusterKey, LiveKeyRing};
use crate::supervision::{ActorRegistry, RestartPolicy, SupervisorHandle};

const TIMEOUT: Duration = Duration::from_secs(60);
const CLUSTER: &str = "test";

struct TestNode {
    node: NodeId,
    incarnation: Incarnation,
    address: SocketAddr,
    directory: DirectoryHandle,
    membership: MembershipHandle,
    view: Arc<tokio::sync::watch::Sender<Arc<MembershipView>>>,
    registry: ActorRegistry,
    root: SupervisorHandle,
    _accept_tasks: JoinSet<()>,
}

struct TestNodeConfig<'a> {
    name: &'a str,
    seeds: Vec<String>,
    data_dir: PathBuf,
    key: u8,
    /// Whether to advertise a forwarded port instead of the bound one.
    forwarded: bool,
}

impl TestNodeConfig<'_> {
    fn keys(&self) -> LiveKeyRing {
        LiveKeyRing::from(&ClusterKey::from_bytes([self.key; 32]))
    }
}

fn config<'a>(
    name: &'a str,
    seeds: &[&TestNode],
    data_dir: &tempfile::TempDir,
) -> TestNodeConfig<'a> {
    let seeds = seeds.iter().map(|seed| seed.address.to_string()).collect();
    TestNodeConfig {
        name,
        seeds,
        data_dir: data_dir.path().join(name),
        key: 7,
        forwarded: false,
    }
}

async fn start(config: TestNodeConfig<'_>) -> Result<TestNode, NameClaimError> {
    let node = NodeId::new(config.name).unwrap();
    let (listener, socket) = bind_pair("127.0.0.1:0".parse().unwrap())?;
    let mut accept_tasks = JoinSet::new();
    let bound = listener.local_addr()?;
    let address = if config.forwarded {
        forward(bound, &mut accept_tasks)
    } else {
        bound
    };

    let sources = Seeds::new(&config.seeds).unwrap();
    let seeds = sources.resolve().await;
    let keys = config.keys();
    let incarnation = claim(NameClaim {
        socket: &socket,
        keys: &keys,
        cluster: CLUSTER,
        seeds: &seeds,
        node: &node,
        address,
        data_dir: &config.data_dir,
    })
    .await?;

    let registry = ActorRegistry::default();
    let membership = MembershipHandle::default();
    let view = view_watch();
    let root = SupervisorHandle::root(registry.clone(), RestartPolicy::default())
        .await
        .unwrap();

    let directory = DirectoryHandle::new(initial_record(&node, incarnation, address));
    let control = ControlPlane::start(&root, node.clone(), incarnation, directory.watch())
        .await
        .unwrap();
    root.add(sessions_child(&control, "cookie".to_owned(), dial()))
        .await
        .unwrap();
    control.expose(directory.clone()).await.unwrap();
    control.expose(membership.inbox(address)).await.unwrap();

    let directory_membership = membership.clone();
    let args = DirectoryArgs {
        view: view.subscribe(),
        membership: directory_membership,
        control: control.clone(),
    };
    root.add(directory_child(&directory, args)).await.unwrap();

    let args = MembershipArgs {
        node: node.clone(),
        incarnation,
        address,
        socket,
        keys,
        cluster: CLUSTER.into(),
        seeds: sources,
        view: view.clone(),
        listener: Arc::new(directory.clone()),
        control: control.clone(),
        tcp_prober: tcp_probe(),
    };
    root.add(membership_child(&membership, args)).await.unwrap();

    accept(listener, control, &mut accept_tasks);

    Ok(TestNode {
        node,
        incarnation,
        address,
        directory,
        membership,
        view,
        registry,
        root,
        _accept_tasks: accept_tasks,
    })
}

fn initial_record(node: &NodeId, incarnation: Incarnation, address: SocketAddr) -> NodeRecord {
    let roles = vec!["worker".into()];
    let software = "test".into();
    NodeRecord {
        roles,
        software,
        ..NodeRecord::new(node.clone(), incarnation, address)
    }
}

fn dial() -> SessionDialer {
    Arc::new(|_node, address| {
        Box::pin(async move { Ok(Box::new(TcpStream::connect(address).await?) as SessionStream) })
    })
}

/// Returns a prober that treats any accepted connection as proof that the member is alive, since
/// these tests have no TLS to verify its identity.
fn tcp_probe() -> TcpProber {
    Arc::new(|peer, _probe| {
        Box::pin(async move {
            match TcpStream::connect(peer.address).await {
                Ok(_) => Some(TcpProbeResult::Alive),
                Err(error) if error.kind() == std::io::ErrorKind::ConnectionRefused => {
                    Some(TcpProbeResult::Refused)
                }
                Err(_) => Some(TcpProbeResult::NoResponse),
            }
        })
    })
}

fn accept(listener: TcpListener, control: ControlPlane, tasks: &mut JoinSet<()>) {
    tasks.spawn(async move {
        while let Ok((stream, from)) = listener.accept().await {
            control.accept(Box::new(stream), from);
        }
    });
}

/// Forwards UDP and TCP to `inner`, like a NAT, and returns the external address.
fn forward(inner: SocketAddr, tasks: &mut JoinSet<()>) -> SocketAddr {
    let (listener, socket) = bind_pair("127.0.0.1:0".parse().unwrap()).unwrap();
    let outer = listener.local_addr().unwrap();
    let receiver = socket.receiver().unwrap();
    tasks.spawn(async move {
        let mut buffer = [0; 2000];
        while let Ok((length, _)) = receiver.recv_from(&mut buffer).await {
            socket.try_send_to(&buffer[..length], inner).unwrap();
        }
    });
    tasks.spawn(async move {
        let mut pipes = JoinSet::new();
        while let Ok((mut outside, _)) = listener.accept().await {
            let mut inside = TcpStream::connect(inner).await.unwrap();
            pipes.spawn(async move {
                tokio::io::copy_bidirectional(&mut outside, &mut inside)
                    .await
                    .is_ok()
            });
        }
    });
    outer
}

/// Waits until the snapshot satisfies `condition` and returns the elapsed time.
async fn wait_for(
    member: &TestNode,
    description: &str,
    condition: impl FnMut(&Arc<Snapshot>) -> bool,
) -> Duration {
    let started = tokio::time::Instant::now();
    let mut watch = member.directory.watch();
    let outcome = tokio::time::timeout(TIMEOUT, watch.wait_for(condition))
        .await
        .map(|result| result.is_ok());
    assert_eq!(
        outcome,
        Ok(true),
        "{}: {description}: {:?}",
        member.node,
        member.directory.snapshot()
    );
    started.elapsed()
}

/// Returns whether exactly `nodes` are listed, all alive and with their records.
fn has_exact_members(snapshot: &Snapshot, nodes: &[&TestNode]) -> bool {
    snapshot.nodes.len() == nodes.len()
        && nodes.iter().all(|member| {
            snapshot.node(&member.node).is_some_and(|view| {
                view.record.incarnation == member.incarnation
                    && view.record.version > 0
                    && view.state == NodeState::Alive
            })
        })
}

async fn wait_for_convergence(members: &[&TestNode]) {
    for member in members {
        wait_for(member, "all members", |snapshot| {
            has_exact_members(snapshot, members)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn published_instance_reaches_all_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let a = start(config("da", &[], &dir)).await.unwrap();
    let b = start(config("db", &[&a], &dir)).await.unwrap();
    let c = start(config("dc", &[&a], &dir)).await.unwrap();
    let members = [&a, &b, &c];
    wait_for_convergence(&members).await;

    let mut slowest = Duration::ZERO;
    for round in 0..3 {
        let endpoint = format!("test/worker/{round}").parse().unwrap();
        let instance = Instance::new(endpoint, InstanceKind::Worker, Lifecycle::Serving);
        c.directory
            .publish(|record| record.instances.push(instance))
            .unwrap();

        for member in &members {
            let is_visible = |snapshot: &Arc<Snapshot>| {
                snapshot.instances(InstanceKind::Worker).count() == round + 1
            };
            slowest = slowest.max(wait_for(member, "the instance", is_visible).await);
        }
    }
    println!("an instance is seen by all within {slowest:?}");

    c.membership.leave().await.unwrap();
    for member in &members[..2] {
        let latency = wait_for(member, "graceful leave", |snapshot| {
            has_exact_members(snapshot, &members[..2])
        })
        .await;
        println!("leave propagated in {latency:?}");
    }
}

/// The latency target is 1 s. Latency depends on machine load, so it is printed, not asserted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lifecycle_transitions_reach_five_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let first = start(config("ga", &[], &dir)).await.unwrap();
    let mut members = vec![first];
    for name in ["gb", "gc", "gd", "ge"] {
        let member = start(config(name, &[&members[0]], &dir)).await.unwrap();
        members.push(member);
    }
    wait_for_convergence(&members.iter().collect::<Vec<_>>()).await;

    let endpoint: starling_ids::EndpointName = "test/worker/run".parse().unwrap();
    let instance = Instance::new(endpoint.clone(), InstanceKind::Worker, Lifecycle::Joining);
    members[4]
        .directory
        .publish(|record| record.instances.push(instance))
        .unwrap();

    let mut slowest = Duration::ZERO;
    for lifecycle in [
        Lifecycle::Warming,
        Lifecycle::Serving,
        Lifecycle::Draining,
        Lifecycle::Drained,
        Lifecycle::Gone,
    ] {
        let published = tokio::time::Instant::now();
        members[4]
            .directory
            .publish(|record| record.instances[0].lifecycle = lifecycle)
            .unwrap();

        for member in &members {
            let is_visible = |snapshot: &Arc<Snapshot>| {
                let mut instances = snapshot.instances(InstanceKind::Worker);
                instances.any(|(_, instance)| {
                    instance.endpoint == endpoint && instance.lifecycle == lifecycle
                })
            };
            wait_for(member, lifecycle.label(), is_visible).await;
        }
        slowest = slowest.max(published.elapsed());
    }
    println!("lifecycle transition reached five nodes within {slowest:?}");

    let rejected = members[4]
        .directory
        .publish(|record| record.instances[0].lifecycle = Lifecycle::Serving);
    assert!(
        matches!(rejected, Err(PublishError::InvalidTransition { .. })),
        "{rejected:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_node_record_is_removed_permanently() {
    let dir = tempfile::tempdir().unwrap();
    let a = start(config("va", &[], &dir)).await.unwrap();
    let b = start(config("vb", &[&a], &dir)).await.unwrap();
    let dead = start(config("vc", &[&a], &dir)).await.unwrap();
    wait_for_convergence(&[&a, &b, &dead]).await;
    assert_eq!(a.directory.down_for(&dead.node), None);

    dead.root.stop_all().await.unwrap();
    let node = dead.node.clone();
    let incarnation = dead.incarnation;
    drop(dead);

    // A node that joins after the failure must not list the dead node either.
    let late = start(config("vd", &[&b], &dir)).await.unwrap();
    let all = [&a, &b, &late];
    for member in all {
        wait_for(member, "dead node removed", |snapshot| {
            has_exact_members(snapshot, &all)
        })
        .await;
    }
    assert!(
        a.directory.down_for(&node).is_some(),
        "dead node should have a tombstone"
    );

    // Two rounds of updates from every node must not resurrect the record.
    for round in 0..2 {
        for member in all {
            member
                .directory
                .publish(|record| record.software = format!("round {round}"))
                .unwrap();
        }

        for member in all {
            let is_updated = |snapshot: &Arc<Snapshot>| {
                has_exact_members(snapshot, &all)
                    && snapshot
                        .nodes
                        .iter()
                        .all(|view| view.record.software.ends_with(&round.to_string()))
            };
            wait_for(member, "record updates from all nodes", is_updated).await;
        }
    }

    assert!(
        all.iter()
            .all(|member| member.directory.snapshot().node(&node).is_none()),
        "dead node {node} (incarnation {incarnation}) reappeared"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_node_rejoins_on_new_port_with_next_incarnation() {
    let dir = tempfile::tempdir().unwrap();
    let a = start(config("ka", &[], &dir)).await.unwrap();
    let b = start(config("kb", &[&a], &dir)).await.unwrap();
    wait_for_convergence(&[&a, &b]).await;
    b.root.stop_all().await.unwrap();
    drop(b);
    let restarted = start(config("kb", &[&a], &dir)).await.unwrap();
    assert_eq!(restarted.incarnation, Incarnation(2));
    wait_for_convergence(&[&a, &restarted]).await;
}

#[tokio::test]
async fn incarnation_increases_after_data_directory_loss() {
    crate::test_clock::install();
    let dir = tempfile::tempdir().unwrap();
    let empty_dir = tempfile::tempdir().unwrap();
    let a = start(config("la", &[], &dir)).await.unwrap();
    for expected in 1..4 {
        let b = start(config("lb", &[&a], &dir)).await.unwrap();
        assert_eq!(b.incarnation, Incarnation(expected));
        wait_for_convergence(&[&a, &b]).await;
        b.membership.leave().await.unwrap();
        b.root.stop_all().await.unwrap();
    }
    let b = start(config("lb", &[&a], &empty_dir)).await.unwrap();
    assert_eq!(
        b.incarnation,
        Incarnation(4),
        "must exceed every incarnation known to the cluster"
    );
    wait_for_convergence(&[&a, &b]).await;
}

#[tokio::test]
async fn duplicate_name_is_rejected_without_affecting_owner() {
    crate::test_clock::install();
    let dir = tempfile::tempdir().unwrap();
    let other = tempfile::tempdir().unwrap();
    let a = start(config("na", &[], &dir)).await.unwrap();
    let b = start(config("nb", &[&a], &dir)).await.unwrap();
    wait_for_convergence(&[&a, &b]).await;

    // The claim waits eight seconds for the owner to go down.
    let skip_wait = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        tokio::time::advance(Duration::from_secs(7)).await;
    };
    let (claimed, ()) = tokio::join!(start(config("nb", &[&a], &other)), skip_wait);

    let rejected = claimed
        .map(|member| member.address)
        .expect_err("the name is taken");
    assert!(rejected.to_string().contains("--name"), "{rejected}");
    assert!(has_exact_members(&a.directory.snapshot(), &[&a, &b]));
    assert!(a.view.borrow().name_conflict.is_none() && b.view.borrow().name_conflict.is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn membership_and_directory_actors_recover_from_panic() {
    let dir = tempfile::tempdir().unwrap();
    let a = start(config("pa", &[], &dir)).await.unwrap();
    let b = start(config("pb", &[&a], &dir)).await.unwrap();
    wait_for_convergence(&[&a, &b]).await;

    for path in ["membership", "directory"] {
        assert!(b.registry.inject_panic(path).await);
        let restarted = || {
            b.registry
                .snapshot()
                .iter()
                .any(|row| row.path == path && row.restarts > 0)
        };
        let waiting = async {
            while !restarted() {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, waiting)
            .await
            .expect("restarted");

        b.directory
            .publish(|record| record.software = path.into())
            .unwrap();
        let is_updated = |snapshot: &Arc<Snapshot>| {
            snapshot
                .node(&b.node)
                .is_some_and(|view| view.record.software == path)
        };
        let latency = wait_for(&a, "update after the restart", is_updated).await;
        println!("{path}: update after a panic propagated in {latency:?}");
        wait_for_convergence(&[&a, &b]).await;
    }

    assert_eq!(
        a.directory
            .snapshot()
            .node(&b.node)
            .map(|view| view.record.incarnation),
        Some(b.incarnation)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_wrong_key_stays_isolated() {
    let dir = tempfile::tempdir().unwrap();
    let a = start(config("xa", &[], &dir)).await.unwrap();
    let outsider = start(TestNodeConfig {
        key: 8,
        ..config("xs", &[&a], &dir)
    })
    .await
    .unwrap();
    let b = start(config("xb", &[&a], &dir)).await.unwrap();
    wait_for_convergence(&[&a, &b]).await;
    assert_eq!(outsider.directory.snapshot().nodes.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn advertised_address_is_used_for_gossip_and_sessions() {
    let dir = tempfile::tempdir().unwrap();
    let a = start(TestNodeConfig {
        forwarded: true,
        ..config("fwa", &[], &dir)
    })
    .await
    .unwrap();
    let b = start(TestNodeConfig {
        forwarded: true,
        ..config("fwb", &[&a], &dir)
    })
    .await
    .unwrap();
    wait_for_convergence(&[&a, &b]).await;
    let advertised = a
        .directory
        .snapshot()
        .node(&b.node)
        .map(|view| view.record.address);
    assert_eq!(advertised, Some(b.address));
}
