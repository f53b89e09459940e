//! Applies ordinary changes and faults. Each returns once it has ended.

use std::net::IpAddr;
use std::time::Duration;

use futures::future::{OptionFuture, join, join_all, join3, join4};
use serde::de::DeserializeOwned;
use serde_json::json;
use starling::admin::AdminMessage;
use starling_cluster::control::Reply;
use starling_engine::simulated::faults::InjectedFault;
use starling_fake_server::Fault as ServerFault;
use starling_protocol::disagg::WorkerRole;
use tokio::time::{sleep, timeout};

use crate::cluster::{Cluster, DEREGISTRATION_DELAY, Member, eventually};
use crate::history::{self, Invariant};
use crate::http;
use crate::operator::{UpdateKind, update_weights};
use crate::os::SegmentFault;
use crate::scenario::{Change, Fault, NUM_WEIGHTS, TransferFault, pick, random_ms};
use crate::server::Server;

/// Longer than a node takes to notice that a server without the connector has other weights.
const SERVER_POLL_DELAY: Duration = Duration::from_secs(3);

/// Applies all disturbances of the scenario.
pub(crate) async fn run(cluster: &Cluster) {
    let changes = async {
        for change in &cluster.scenario.changes {
            sleep(random_ms(1_000..5_000)).await;
            apply(cluster, *change).await;
        }
    };
    let faults = cluster.scenario.faults.iter().map(async |fault| {
        sleep(random_ms(2_000..20_000)).await;
        inject(cluster, *fault).await;
    });
    let transfer_fault = async {
        if let Some(fault) = cluster.scenario.transfer_fault {
            // Most transfers happen early, while the caches are cold.
            sleep(random_ms(0..4_000)).await;
            disturb_transfers(cluster, fault).await;
        }
    };
    join4(
        changes,
        join_all(faults),
        transfer_fault,
        lose_events(cluster),
    )
    .await;
}

/// A healthy server drops KV events for a slow subscriber, so this is no fault and must fail nothing.
async fn lose_events(cluster: &Cluster) {
    let member = pick(&cluster.with_role("worker"));
    sleep(random_ms(3_000..15_000)).await;

    if let Some((_, server)) = member.server.as_ref().and_then(Server::current) {
        history::record("server DropEvents", &member.machine.name);
        server.set_lossy(true);
        // A lost removal does the most harm, and the cache may not be full yet.
        for _ in 0..4 {
            sleep(random_ms(500..2_000)).await;
            server.evict_half();
        }
        server.set_lossy(false);
    }
}

async fn apply(cluster: &Cluster, change: Change) {
    let record =
        |member: &Member| history::record(&format!("change {change:?}"), &member.machine.name);
    let update = async |kind: UpdateKind| {
        history::record(&format!("change {change:?}"), format!("{kind:?}"));
        Box::pin(update_weights(cluster, kind)).await;
    };
    let worker = pick(&cluster.with_role("worker"));
    let duration = random_ms(500..8_000);

    match change {
        Change::Restart => {
            // The only gateway has no peer to leave its clients to.
            let has_one_gateway = cluster.with_role("gateway").len() == 1;
            let mut members = cluster.wanted();
            members.retain(|member| !(has_one_gateway && member.has_role("gateway")));

            let member = pick(&members);
            record(member);
            stop_node(cluster, member).await;
            if rand::random_bool(0.5) {
                stop_server(member).await;
            }
            member.start().await;
        }
        Change::GatewayRollout => {
            let gateways = cluster.with_role("gateway");
            let keeps_disks = gateways.len() == 1 || rand::random_bool(0.3);
            for member in gateways {
                record(member);
                stop_node(cluster, member).await;
                // A fault may have left the gateway without a successor.
                if !keeps_disks && !cluster.is_faulty.get() {
                    let name = &member.machine.name;
                    history::record("gateway replaced without its disk", name);
                    std::fs::remove_dir_all(cluster.directory.join(name).join("responses"))
                        .unwrap();
                }
                member.start().await;
            }
        }
        Change::Rollout => {
            draw_weights(cluster);
            for member in cluster.with_role("worker") {
                record(member);
                stop_node(cluster, member).await;
                stop_server(member).await;
                member.start().await;
            }
        }
        Change::Reload => {
            let weights = draw_weights(cluster);
            for member in cluster.with_role("worker") {
                record(member);
                if let Some(server) = &member.server {
                    reload_server(cluster, member, server, weights).await;
                } else {
                    for worker in member.workers() {
                        reload(cluster, member, &worker, weights).await;
                    }
                }
                sleep(duration / 2).await;
            }
        }
        Change::RoleSwitch => {
            record(worker);
            command(cluster, worker, set_role(WorkerRole::Prefill)).await;
            sleep(duration).await;
            command(cluster, worker, set_role(worker.spec.worker_role)).await;
        }
        Change::Scale => {
            let spare = cluster.members.last().unwrap();
            record(spare);
            if spare.is_wanted() {
                stop_node(cluster, spare).await;
                stop_server(spare).await;
                // A gateway whose handover a fault may have prevented must return with its disk.
                if spare.has_role("gateway") && cluster.is_faulty.get() {
                    spare.start().await;
                }
            } else {
                spare.start().await;
            }
        }
        Change::Drain => {
            record(worker);
            command(cluster, worker, AdminMessage::Drain).await;
            sleep(duration).await;
            command(cluster, worker, AdminMessage::Undrain).await;
        }
        Change::Pause => {
            record(worker);
            match &worker.server {
                Some(server) => pause_server(server, duration).await,
                None => set_engine_fault(cluster, worker, InjectedFault::Pause, duration).await,
            }
        }
        Change::Update => update(UpdateKind::Checkpoint).await,
        Change::FailedUpdate => {
            let kinds = [UpdateKind::BrokenCheckpoint, UpdateKind::AbortedCheckpoint];
            update(pick(&kinds)).await;
        }
    }
}

/// Stops a node gracefully. A load balancer that has not learned of it opens one more connection.
async fn stop_node(cluster: &Cluster, member: &Member) {
    if !member.has_role("gateway") {
        return member.stop().await;
    }

    let send_on_new_connection = async || {
        let body = json!({"model": "simulated", "prompt": "late", "max_tokens": 1});
        let request = http::request("POST", "/v1/completions", Some(body));
        match member.http.without_connections().send(request).await {
            Ok(_) => history::count("answered on a new connection", 1),
            Err(error) => cluster.record_failure("late connection", error),
        }
    };

    // A gateway that nobody has used leaves at once.
    send_on_new_connection().await;
    join(member.stop(), async {
        sleep(DEREGISTRATION_DELAY.mul_f64(rand::random())).await;
        send_on_new_connection().await;
    })
    .await;
}

async fn stop_server(member: &Member) {
    if let Some(server) = &member.server {
        server.crash(random_ms(100..3_000)).await;
    }
}

async fn pause_server(server: &Server, duration: Duration) {
    if let Some((_, server)) = server.current() {
        server.set_paused(true);
        sleep(duration).await;
        server.set_paused(false);
    }
}

async fn drain(cluster: &Cluster, member: &Member, worker: &str) {
    eventually(Invariant::RequestsEnd, async || {
        let message = |reply| AdminMessage::Drain(worker.to_owned(), reply);
        match cluster.admin(member, message).await {
            Ok(count) if count > 0 => Err(worker),
            _ => Ok(()),
        }
    })
    .await;
}

async fn reload_server(cluster: &Cluster, member: &Member, server: &Server, weights: u32) {
    // Weights that the operator has named must change through the cluster only.
    if cluster.scenario.has_updates() {
        return;
    }

    let workers = member.workers();
    join_all(workers.iter().map(|worker| drain(cluster, member, worker))).await;
    server.reload(weights).await;
    sleep(SERVER_POLL_DELAY).await;

    for worker in &workers {
        command_to(cluster, member, worker, AdminMessage::Undrain).await;
    }
    sleep(Duration::from_secs(1)).await;
}

async fn reload(cluster: &Cluster, member: &Member, worker: &str, weights: u32) {
    // An engine finishes the streams that it runs. Only a drain also finishes those that wait.
    let must_drain = cluster.scenario.has_waiting_streams;
    if must_drain {
        drain(cluster, member, worker).await;
    }

    command_to(
        cluster,
        member,
        worker,
        set_fault(InjectedFault::Weights(weights)),
    )
    .await;
    if must_drain {
        command_to(cluster, member, worker, AdminMessage::Undrain).await;
        sleep(Duration::from_secs(1)).await;
    }
}

/// Returns weights other than those that nodes start with, and makes nodes start with them.
///
/// Adapters and weight updates apply only to the checkpoint for which they were made, so servers
/// keep their initial checkpoint in scenarios that have either.
fn draw_weights(cluster: &Cluster) -> u32 {
    let weights = (cluster.weights.get() + rand::random_range(1..NUM_WEIGHTS)) % NUM_WEIGHTS;
    if cluster.scenario.server.is_none() || !cluster.scenario.has_desired_state() {
        cluster.weights.set(weights);
    }
    weights
}

async fn inject(cluster: &Cluster, fault: Fault) {
    let mut members = match fault {
        Fault::EngineHang | Fault::SickEngine | Fault::ServerCrash | Fault::HotReload => {
            cluster.with_role("worker")
        }
        Fault::GatewayOutage | Fault::FullDisk if cluster.scenario.harms_one_worker => return,
        Fault::GatewayOutage | Fault::FullDisk => cluster.with_role("gateway"),
        _ => cluster.wanted(),
    };
    if cluster.scenario.harms_one_worker {
        members.retain(|member| member.spec.roles == "worker");
    }
    if members.is_empty() {
        return;
    }
    let member = pick(&members);
    let Some(process) = member.process() else {
        return;
    };

    cluster.is_faulty.set(true);

    // A node outlasts a short fault, and is declared down in a long one.
    let duration = random_ms(pick(&[100..4_000, 4_000..30_000]));
    history::record(
        &format!("fault {fault:?}"),
        format!("{} for {duration:?}", member.machine.name),
    );

    let network = &cluster.network;
    let ip = member.machine.ip;
    let peers = cluster.members.iter().map(|peer| peer.machine.ip);
    let mut peers: Vec<_> = peers.filter(|peer| *peer != ip).collect();
    // The application's node would otherwise bridge every partition with its indirect probes.
    peers.push(cluster.client.ip);

    match fault {
        Fault::Crash => member.crash(duration).await,
        Fault::PowerLoss => {
            join3(
                network.cut(both_ways(&[ip], &peers), duration),
                member.lose_power(duration),
                OptionFuture::from(member.server.as_ref().map(|server| server.crash(duration))),
            )
            .await;
        }
        Fault::GatewayOutage => {
            let outages = members.iter().map(async |gateway| {
                let downtime = duration + random_ms(0..8_000);
                if rand::random_bool(0.4) {
                    gateway.lose_power(downtime).await;
                } else {
                    gateway.crash(downtime).await;
                }
            });
            join_all(outages).await;
        }
        Fault::FullDisk => member.machine.disk.fill_for(duration).await,
        Fault::Freeze => {
            member.was_frozen.set(true);
            process.freeze(duration).await;
        }
        Fault::Partition => {
            let share = if cluster.scenario.harms_one_worker {
                0.0
            } else {
                0.3
            };
            let mut side: Vec<_> = peers.extract_if(.., |_| rand::random_bool(share)).collect();
            side.push(ip);
            network.cut(both_ways(&side, &peers), duration).await;
        }
        Fault::OneWayPartition => {
            let directions = pick(&[one_way(&[ip], &peers), one_way(&peers, &[ip])]);
            network.cut(directions, duration).await;
        }
        Fault::LinkOutage => {
            network
                .cut(both_ways(&[ip], &[pick(&peers)]), duration)
                .await
        }
        Fault::ConnectionReset => member.machine.reset_connections(),
        Fault::Congestion => member.machine.congest(duration).await,
        Fault::StoreOutage => cluster.application.objects.fail_for(duration).await,
        Fault::ActorPanic => {
            panic_an_actor(cluster, member, "panic", |kind| kind != "supervisor").await
        }
        Fault::EngineHang | Fault::SickEngine | Fault::ServerCrash | Fault::HotReload => {
            match &member.server {
                Some(server) => disturb_server(cluster, server, fault, duration).await,
                None if fault == Fault::EngineHang => process.hang_engines(duration).await,
                None => {
                    use InjectedFault::{Crash, Fail, Reject, Slow, WrongEvents};
                    let sickness = pick(&[Crash, Fail, Reject, Slow(10.0), WrongEvents]);
                    set_engine_fault(cluster, member, sickness, duration).await;
                }
            }
        }
    }
}

async fn disturb_server(cluster: &Cluster, server: &Server, fault: Fault, duration: Duration) {
    use ServerFault::{AbortRequests, CutStreams, EndStreams, GarbleStreams, Hang, Slow, Status};

    let Some((process, handle)) = server.current() else {
        return;
    };
    let sickness = match fault {
        Fault::ServerCrash => return server.crash(duration).await,
        // Streams on the old weights fail unless another worker has them too.
        Fault::HotReload
            if !cluster.scenario.has_updates() && !cluster.scenario.harms_one_worker =>
        {
            for _ in 0..rand::random_range(1..4) {
                history::count("server reloaded under load", 1);
                server.reload(draw_weights(cluster)).await;
                sleep(duration / 4).await;
            }
            return;
        }
        Fault::EngineHang if rand::random_bool(0.5) => return process.freeze(duration).await,
        Fault::EngineHang => Hang,
        _ => pick(&[
            Slow(10.0),
            Status(500),
            Status(503),
            AbortRequests,
            CutStreams,
            EndStreams,
            GarbleStreams,
        ]),
    };

    history::record(&format!("server {sickness:?}"), format!("for {duration:?}"));
    handle.set_fault(sickness);
    sleep(duration).await;
    handle.set_fault(ServerFault::None);
}

async fn disturb_transfers(cluster: &Cluster, fault: TransferFault) {
    let duration = random_ms(10_000..30_000);
    history::record(
        &format!("transfer fault {fault:?}"),
        format!("for {duration:?}"),
    );
    cluster.is_faulty.set(true);

    let faults = &cluster.network.kv_faults;
    match fault {
        TransferFault::Reset => faults.inject(SegmentFault::Reset, duration).await,
        TransferFault::Stall => faults.inject(SegmentFault::Stall, duration).await,
        TransferFault::FlipBytes => faults.inject(SegmentFault::FlipBytes, duration).await,
        // The stall keeps a transfer open until the command has arrived.
        TransferFault::ActorPanic => {
            let stall = faults.inject(SegmentFault::Stall, duration);
            join(stall, panic_during_transfer(cluster, duration)).await;
        }
    }
}

async fn panic_during_transfer(cluster: &Cluster, max_wait: Duration) {
    let Ok(ends) = timeout(max_wait, cluster.network.kv_faults.next_hit()).await else {
        return;
    };
    let ip = pick(&ends);
    let mut members = cluster.members.iter();
    let member = members.find(|member| member.machine.ip == ip).unwrap();

    let is_target = |kind: &str| matches!(kind, "transfer-agent" | "device-transfer");
    panic_an_actor(cluster, member, "mid-transfer panic", is_target).await;
}

fn one_way(from: &[IpAddr], to: &[IpAddr]) -> Vec<(IpAddr, IpAddr)> {
    itertools::iproduct!(from.iter().copied(), to.iter().copied()).collect()
}

pub(crate) fn both_ways(one: &[IpAddr], other: &[IpAddr]) -> Vec<(IpAddr, IpAddr)> {
    [one_way(one, other), one_way(other, one)].concat()
}

async fn set_engine_fault(
    cluster: &Cluster,
    member: &Member,
    fault: InjectedFault,
    duration: Duration,
) {
    history::record(&format!("engine {fault}"), &member.machine.name);
    command(cluster, member, set_fault(fault)).await;
    sleep(duration).await;
    command(cluster, member, set_fault(InjectedFault::None)).await;
}

fn set_role(role: WorkerRole) -> impl Fn(String, Reply<WorkerRole>) -> AdminMessage {
    move |worker, reply| AdminMessage::SetRole(worker, role, reply)
}

pub(crate) fn set_fault(
    fault: InjectedFault,
) -> impl Fn(String, Reply<InjectedFault>) -> AdminMessage {
    move |worker, reply| AdminMessage::InjectFault(worker, fault.clone(), reply)
}

/// Sends a command to the first worker of `member`.
async fn command<T: DeserializeOwned>(
    cluster: &Cluster,
    member: &Member,
    message: impl Fn(String, Reply<T>) -> AdminMessage,
) {
    command_to(cluster, member, &member.workers()[0], message).await;
}

/// Repeats a command until `worker` has taken it, or is gone.
pub(crate) async fn command_to<T: DeserializeOwned>(
    cluster: &Cluster,
    member: &Member,
    worker: &str,
    message: impl Fn(String, Reply<T>) -> AdminMessage,
) {
    eventually(Invariant::ServiceReturns, async || {
        let message = |reply| message(worker.to_owned(), reply);
        match cluster.admin(member, message).await {
            Err(error) if member.process().is_some() => {
                Err(format!("command to {worker}: {error}"))
            }
            _ => Ok(()),
        }
    })
    .await;
}

/// Picks among the actors whose kind satisfies `is_target`, and records the panic as `event`.
async fn panic_an_actor(
    cluster: &Cluster,
    member: &Member,
    event: &str,
    is_target: fn(&str) -> bool,
) {
    let Ok(mut actors) = cluster.admin(member, AdminMessage::LocalActors).await else {
        return;
    };
    actors.retain(|actor| is_target(&actor.kind));
    // A node has many inboxes, which all run the same actor. They count as one, so that they do not
    // crowd out the others.
    let (inboxes, mut actors): (Vec<_>, Vec<_>) =
        actors.into_iter().partition(|actor| actor.kind == "inbox");
    if !inboxes.is_empty() {
        actors.push(pick(&inboxes));
    }
    if actors.is_empty() {
        return;
    }

    let actor = pick(&actors);
    history::record(&format!("{event} of {}", actor.kind), &actor.path);
    // The panic may close the connection that asked for it.
    let message = |reply| AdminMessage::Panic(actor.path.clone(), reply);
    cluster.admin(member, message).await.ok();
}
