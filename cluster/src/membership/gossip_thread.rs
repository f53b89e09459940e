//! Runs the SWIM driver on a dedicated OS thread, so that a busy runtime cannot delay acks.
//!
//! The thread owns the gossip socket, resolves seeds and publishes the member list. The membership
//! actor restarts it if it exits unexpectedly.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use starling_ids::{Incarnation, NodeId};
use starling_metrics::Metric;
use starling_platform::thread::Thread;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

use super::actor::{MembershipArgs, MembershipHandle, MembershipListener, MembershipMsg};
use super::driver::{Peer, TcpProbeResult};
use super::socket::{SealedSocket, count_dropped};
use super::{Identity, MembershipView, NameConflict, Seeds, SwimDriver, SwimEffect};
use crate::record::RecordDelta;

const COMMAND_QUEUE_CAPACITY: usize = 256;
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
const ISOLATED_RESOLVE_INTERVAL: Duration = Duration::from_secs(1);
const RESOLVE_INTERVAL: Duration = Duration::from_secs(30);
/// Time without peers before the first warning that no seed responds.
const ISOLATION_WARNING_DELAY: Duration = Duration::from_secs(5);
const ISOLATION_WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Clusters with more members than this publish the member list at most once per
/// [`PUBLISH_INTERVAL`]. A list of 10,000 members takes about 1 ms to build, plus the subscribers'
/// work.
const MAX_UNTHROTTLED_MEMBERS: usize = 200;
const PUBLISH_INTERVAL: Duration = Duration::from_millis(50);

pub(super) enum GossipCommand {
    AnnounceVersion(u64, Option<RecordDelta>),
    LinkFailed(NodeId, Incarnation),
    TcpProbeDone(Peer, TcpProbeResult),
    StartPushPull(oneshot::Sender<Vec<u8>>),
    /// Replies `None` if the request is malformed.
    ServePushPull(Bytes, oneshot::Sender<Option<Vec<u8>>>),
    /// Replies with the next request, or `None` if the sync has ended.
    PushPullResponse(Bytes, oneshot::Sender<Option<Vec<u8>>>),
    PushPullFailed,
    Leave(oneshot::Sender<()>),
}

/// The running thread. Dropping it ends and joins the thread.
pub(super) struct GossipThread {
    commands: mpsc::Sender<GossipCommand>,
    /// Dropped to stop the thread, since tasks may keep the command channel open.
    stop: Option<oneshot::Sender<()>>,
    thread: Thread,
}

impl GossipThread {
    /// Spawns the thread. The receiver resolves when the thread exits for any reason.
    pub(super) fn start(
        args: MembershipArgs,
        actor: MembershipHandle,
    ) -> io::Result<(Self, oneshot::Receiver<()>)> {
        let (commands, inbox) = mpsc::channel(COMMAND_QUEUE_CAPACITY);
        let (alive, ended) = oneshot::channel();
        let (stop, stopped) = oneshot::channel();

        let thread = Thread::spawn_with_runtime("gossip".into(), async move || {
            let _alive: oneshot::Sender<()> = alive;
            match GossipLoop::new(args, actor) {
                Ok(gossip) => gossip.run(inbox, stopped).await,
                Err(error) => tracing::error!(%error, "failed to open gossip socket"),
            }
        })?;

        let handle = Self {
            commands,
            stop: Some(stop),
            thread,
        };
        Ok((handle, ended))
    }

    pub(super) fn commands(&self) -> mpsc::Sender<GossipCommand> {
        self.commands.clone()
    }
}

impl Drop for GossipThread {
    fn drop(&mut self) {
        drop(self.stop.take());
        if !self.thread.join(STOP_TIMEOUT) {
            tracing::error!("abandoning an unresponsive gossip thread");
        }
    }
}

struct GossipLoop {
    driver: SwimDriver,
    socket: SealedSocket,
    epoch: Instant,
    seeds: Seeds,
    resolving: JoinSet<Vec<SocketAddr>>,
    next_resolve: Instant,
    next_warning: Instant,
    actor: MembershipHandle,
    view: Arc<watch::Sender<Arc<MembershipView>>>,
    listener: Arc<dyn MembershipListener>,
    /// Whether a member change is waiting to be published.
    unpublished: bool,
    next_publish: Instant,
    name_conflict: Option<NameConflict>,
    duplicate: Option<Identity>,
    finished: bool,
}

impl GossipLoop {
    fn new(args: MembershipArgs, actor: MembershipHandle) -> io::Result<Self> {
        let socket = SealedSocket::new(
            &args.socket,
            &args.keys,
            &args.cluster,
            &args.node,
            args.incarnation,
        )?;
        let identity = Identity::new(args.node, args.address, args.incarnation)
            .with_generation(actor.generation.load(Ordering::Relaxed));

        Ok(Self {
            driver: SwimDriver::new(identity, rand::random(), Duration::ZERO),
            socket,
            epoch: Instant::now(),
            seeds: args.seeds,
            resolving: JoinSet::new(),
            next_resolve: Instant::now(),
            next_warning: Instant::now() + ISOLATION_WARNING_DELAY,
            actor,
            view: args.view,
            listener: args.listener,
            unpublished: false,
            next_publish: Instant::now(),
            name_conflict: None,
            duplicate: None,
            finished: false,
        })
    }

    /// Runs until the node leaves, another process takes over its name, or the actor stops.
    async fn run(
        mut self,
        mut inbox: mpsc::Receiver<GossipCommand>,
        mut stopped: oneshot::Receiver<()>,
    ) {
        // Report this node in the gauge even before it has peers.
        set_member_gauge(self.driver.member_count());

        while !self.finished {
            let mut tick_at = self.epoch + self.driver.next_tick();
            if self.unpublished {
                tick_at = tick_at.min(self.next_publish);
            }

            tokio::select! {
                biased;
                _ended = &mut stopped => break,
                command = inbox.recv() => match command {
                    Some(command) => self.handle_command(command),
                    None => break,
                },
                (from, payload) = self.socket.receive() => {
                    let now = self.epoch.elapsed();
                    if let Err(dropped) = self.driver.receive(from, &payload, now) {
                        count_dropped(dropped);
                    }
                }
                Some(resolved) = self.resolving.join_next() => self.on_seeds_resolved(resolved),
                () = tokio::time::sleep_until(tick_at.into()) => {}
            }

            let now = self.epoch.elapsed();
            self.driver.tick(now);
            self.resolve_when_due();
            self.warn_if_isolated();
            self.apply_effects();
        }

        self.resolving.abort_all();
    }

    fn handle_command(&mut self, command: GossipCommand) {
        let now = self.epoch.elapsed();

        match command {
            GossipCommand::AnnounceVersion(version, delta) => {
                self.driver.announce_version(version, delta)
            }
            GossipCommand::LinkFailed(node, incarnation) => {
                self.driver.suspect_hint(&node, incarnation, now)
            }
            GossipCommand::TcpProbeDone(peer, result) => {
                self.driver
                    .on_tcp_probe_result(&peer.node, peer.incarnation, result, now)
            }
            GossipCommand::StartPushPull(reply) => {
                reply.send(self.driver.start_push_pull()).ok();
            }
            GossipCommand::ServePushPull(request, reply) => {
                let response = self.driver.serve_push_pull(&request, now);
                reply.send(response.map_err(count_dropped).ok()).ok();
            }
            GossipCommand::PushPullResponse(response, reply) => {
                let next = self.driver.on_push_pull_response(&response, now);
                reply.send(next.map_err(count_dropped).unwrap_or(None)).ok();
            }
            GossipCommand::PushPullFailed => self.driver.on_push_pull_failed(now),
            GossipCommand::Leave(reply) => {
                self.driver.leave(now);
                self.apply_effects();
                self.finished = true;
                reply.send(()).ok();
            }
        }
    }

    fn resolve_when_due(&mut self) {
        let now = Instant::now();
        if now < self.next_resolve || self.seeds.is_empty() || !self.resolving.is_empty() {
            return;
        }
        let alone = self.driver.member_count() == 0;
        self.next_resolve = now
            + if alone {
                ISOLATED_RESOLVE_INTERVAL
            } else {
                RESOLVE_INTERVAL
            };
        let seeds = self.seeds.clone();
        self.resolving.spawn(async move { seeds.resolve().await });
    }

    fn warn_if_isolated(&mut self) {
        let now = Instant::now();
        if self.seeds.is_empty() || self.driver.member_count() > 0 {
            self.next_warning = now + ISOLATION_WARNING_DELAY;
        } else if now >= self.next_warning {
            self.next_warning = now + ISOLATION_WARNING_INTERVAL;
            tracing::warn!(
                seeds = %self.seeds,
                "no seed responds; check that the seeds are running, reachable over UDP and use the same cluster key"
            );
        }
    }

    fn on_seeds_resolved(&mut self, result: Result<Vec<SocketAddr>, tokio::task::JoinError>) {
        match result {
            Ok(mut addresses) if !addresses.is_empty() => {
                let local_address = self.driver.identity().address();
                addresses.retain(|seed| *seed != local_address);
                self.driver.set_seeds(addresses);
            }
            // Keep the previous addresses until the seeds resolve again.
            Ok(_) => {}
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(error) => tracing::warn!(%error, "the resolver task failed"),
        }
    }

    fn apply_effects(&mut self) {
        for effect in self.driver.take_effects() {
            match effect {
                SwimEffect::Send { to, payload } => self.socket.send(to, &payload),
                SwimEffect::MembersChanged(_) => self.unpublished = true,
                SwimEffect::RecordBroadcast(broadcast) => {
                    self.listener.on_record_broadcast(broadcast)
                }
                SwimEffect::PushPull(peer) => self.actor.notify(MembershipMsg::PushPull(peer)),
                SwimEffect::TcpProbe(peer, kind) => {
                    self.actor.notify(MembershipMsg::TcpProbe(peer, kind))
                }
                SwimEffect::DuplicateName(duplicate) => self.on_duplicate_name(duplicate),
                SwimEffect::NameConflict(conflict) => {
                    self.name_conflict = Some(conflict);
                    self.publish();
                    self.finished = true;
                }
            }
        }

        let is_small_cluster = self.driver.member_count() <= MAX_UNTHROTTLED_MEMBERS;
        if self.unpublished && (is_small_cluster || Instant::now() >= self.next_publish) {
            self.publish();
        }

        // Save the next rejoin counter, so that a restarted thread's identity supersedes the one
        // that peers know.
        let next = self.driver.identity().generation.saturating_add(1);
        self.actor.generation.fetch_max(next, Ordering::Relaxed);
    }

    /// Records that another process was rejected for using this node's name. Warns once for each
    /// such process.
    fn on_duplicate_name(&mut self, duplicate: Identity) {
        metrics::counter!(Metric::NameConflicts.name()).increment(1);
        if self
            .duplicate
            .as_ref()
            .is_some_and(|previous| previous.same_process(&duplicate))
        {
            return;
        }
        let address = duplicate.address();
        let incarnation = duplicate.incarnation;
        tracing::warn!(
            %address, %incarnation,
            "rejected another process using this node's name; stop it or change its --name"
        );
        self.duplicate = Some(duplicate);
        self.publish();
    }

    fn publish(&mut self) {
        self.unpublished = false;
        self.next_publish = Instant::now() + PUBLISH_INTERVAL;
        let members = self.driver.members();
        set_member_gauge(members.len());
        let view = MembershipView {
            members,
            name_conflict: self.name_conflict.clone(),
            duplicate: self.duplicate.clone(),
        };
        self.view.send_replace(Arc::new(view));
        self.listener.on_members_changed();
    }
}

fn set_member_gauge(num_peers: usize) {
    let alive = u32::try_from(num_peers + 1).unwrap_or(u32::MAX);
    metrics::gauge!(Metric::GossipMembers.name()).set(f64::from(alive));
}
