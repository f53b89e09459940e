//! Copies response logs between gateways.

use std::sync::Arc;
use std::time::Instant;

use crate::consensus::{Goal, MAX_VOTERS};
use crate::{Batch, Head, LogError, LogWrite, Position, ResponseId, ResponseTable};
use futures::future::join_all;
use starling_ids::NodeId;
use starling_metrics::Metric;
use starling_sdk::{Mesh, NodeState, NodeView};
use tokio::sync::Notify;

use super::peers::{Calls, Peers, other_gateways, retry};
use super::repair::Progress;
use super::responder::{Purpose, Request};
use super::voting::{FirstCopy, Voting};

const NUM_COPIES: usize = 2;
/// A shorter input is sent even if the receiver may have it, since asking takes a round trip.
const MIN_ADOPTED_BYTES: usize = 8 << 10;

/// What a pushed copy is to the response, which decides how much space the receiver must free.
#[derive(Clone, Copy)]
enum CopyKind {
    /// Another gateway keeps a copy too.
    Additional,
    /// The response would otherwise be lost.
    Last,
}

type RankHosts = dyn Fn(&str) -> Vec<NodeView> + Send + Sync;

/// This node's copies, and its access to those of the other hosts.
pub(super) struct Replicas {
    pub(super) mesh: Mesh,
    pub(super) table: Arc<ResponseTable>,
    /// Notified when a response may lack a copy.
    pub(super) needs_repair: Notify,
    pub(super) voting: Voting,
    pub(super) progress: Progress,
    peers: Arc<Peers>,
    rank_hosts: Box<RankHosts>,
}

impl Replicas {
    /// `rank_hosts` lists the hosts of a key, starting with its owner.
    pub(super) fn serve(
        mesh: &Mesh,
        table: Arc<ResponseTable>,
        rank_hosts: impl Fn(&str) -> Vec<NodeView> + Send + Sync + 'static,
    ) -> Arc<Self> {
        let peers = Arc::new(Peers::serve(mesh, table.clone()));
        Arc::new(Self {
            mesh: mesh.clone(),
            table,
            needs_repair: Notify::new(),
            voting: Voting::new(peers.clone()),
            progress: Progress::default(),
            peers,
            rank_hosts: Box::new(rank_hosts),
        })
    }

    pub(super) fn calls(&self, purpose: Purpose) -> Calls<'_> {
        self.peers.calls(purpose)
    }

    pub(super) fn begin_leaving(&self) {
        self.peers.local.begin_leaving();
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.peers.local.is_leaving()
    }

    pub(super) fn hosts(&self, key: &str) -> Vec<NodeView> {
        (self.rank_hosts)(key)
    }

    /// Gives a new response its voters, given its first write. Returns the end of the log if that
    /// has also performed the write.
    ///
    /// Creation takes two round trips: one enlists the voters, and one sends them the decision that
    /// names them. A whole log has no competing writer and so needs no actor. It travels with the
    /// first round trip, and this node writes it in the same transaction as the decision.
    pub(super) async fn create(
        &self,
        id: ResponseId,
        write: &LogWrite,
    ) -> Result<Option<Position>, LogError> {
        // A repeated write finds voters, whose further votes would have to be flushed.
        let purpose = match self.table.acceptor(id, Instant::now()) {
            Some(_) => Purpose::Request,
            None => Purpose::Creation,
        };
        let mut copy = None;
        if purpose == Purpose::Creation {
            self.voting.create(id, &write.tenant)?;
            copy = self.prepare_first_copy(id, write);
        }

        // A client is waiting, so suspects and failures are left to the repair.
        let calls = self.calls(purpose);
        for host in self.peers(id) {
            if host.state != NodeState::Alive {
                calls.mark_failed(&host.record.node);
            }
        }
        if self.place_voters(id, copy.as_ref(), &calls).await.is_err() {
            self.needs_repair.notify_one();
        }

        // If either copy failed, the actor repeats the write and tries the other hosts.
        match copy.map(|copy| copy.batch.end()) {
            Some(end) if self.table.has_prefix(id, end) => {
                self.table.flush(id).await?;
                Ok(Some(end))
            }
            _ => Ok(None),
        }
    }

    /// Returns `None` unless `write` is a whole log that belongs on this node and a live other one.
    fn prepare_first_copy(&self, id: ResponseId, write: &LogWrite) -> Option<FirstCopy> {
        if !write.is_whole_log() || !self.is_holder(id) {
            return None;
        }
        let peers = self.peers(id);
        let backup = peers
            .first()
            .filter(|peer| peer.state == NodeState::Alive)?;
        Some(FirstCopy {
            backup: backup.record.node.clone(),
            batch: self.table.prepare(id, write, Instant::now()).ok()?,
        })
    }

    /// Makes the first hosts that respond the response's voters, and tries to store `copy` on the way.
    ///
    /// # Errors
    /// `NotFound` if the response is lost. After any other, this node may still be a voter.
    pub(super) async fn place_voters(
        &self,
        id: ResponseId,
        copy: Option<&FirstCopy>,
        calls: &Calls<'_>,
    ) -> Result<(), LogError> {
        let hosts = self.hosts(&id.to_string());
        let mut candidates = hosts.clone();
        candidates.retain(|host| {
            host.state != NodeState::Unreachable && !calls.has_failed(&host.record.node)
        });
        // A suspect may still answer. One more host is asked in case it does not.
        let suspects = candidates
            .iter()
            .filter(|host| host.state == NodeState::Suspect);
        candidates.truncate(MAX_VOTERS + suspects.take(MAX_VOTERS).count());

        let placed = async {
            let enlistment = self.voting.enlist(id, &candidates, copy, calls).await?;
            // Readers use this node's copy, so it is written after the backup's.
            if let Some(copy) = copy.filter(|_| enlistment.is_backed_up) {
                self.table.apply(copy.batch.clone(), Instant::now()).ok();
            }
            self.voting.reconfigure(id, enlistment, calls).await
        };
        let result = placed.await;
        let voters = result.inspect_err(|error| self.handle_failed_vote(id, *error, calls))?;

        let wanted = hosts.iter().take(MAX_VOTERS).map(|host| &host.record.node);
        if wanted.ne(voters.iter().map(|voter| &voter.node)) {
            self.needs_repair.notify_one();
        }
        Ok(())
    }

    /// Asks for another repair if that may help.
    pub(super) fn handle_failed_vote(&self, id: ResponseId, error: LogError, calls: &Calls<'_>) {
        if error == LogError::NotFound && self.table.is_running(id) {
            // Without voters the response cannot end, and would await a takeover until it expires.
            self.table.release(id);
        }

        let hosts = self.hosts(&id.to_string());
        let mut wanted = hosts.iter().take(MAX_VOTERS);
        if error == LogError::Conflict || wanted.any(|host| calls.has_failed(&host.record.node)) {
            self.needs_repair.notify_one();
        }
    }

    /// Writes `batch` to the next host that responds, if there is one.
    ///
    /// # Errors
    /// `Conflict` if that host's copy differed. The two are then equal, and the write must be
    /// prepared again. `Unreachable` only for a running background response.
    pub(super) async fn back_up(&self, id: ResponseId, batch: &Batch) -> Result<(), LogError> {
        let mut peers = self.peers(id);
        let has_peers = !peers.is_empty();
        // Events must not get ahead of the backup, which would continue from an earlier point. Other
        // writes can be copied later. A failed connection usually means a dead process.
        let must_wait = self.table.is_running(id);
        peers.retain(|peer| {
            peer.state == NodeState::Alive || (must_wait && peer.state == NodeState::Suspect)
        });
        peers.sort_by_key(|peer| peer.state);

        let calls = self.calls(Purpose::Request);
        let mut result = Ok(());
        for (index, peer) in peers.iter().take(NUM_COPIES).enumerate() {
            let node = &peer.record.node;
            match calls
                .call(node, id, Request::Apply(batch.clone()))
                .await
                .map(|reply| (reply.error, reply.head))
            {
                Ok((None, _)) if index == 0 => return Ok(()),
                Ok((None, _)) => {
                    self.needs_repair.notify_one();
                    return Ok(());
                }
                Ok((Some(LogError::Full), _)) => {}
                Ok((Some(_), head)) => match self.synchronize(id, node, head, &calls).await {
                    Ok(()) => return Err(LogError::Conflict),
                    Err(LogError::Full) => {}
                    Err(_) => result = Err(LogError::Unreachable),
                },
                Err(error) => result = Err(error.into()),
            }
        }

        if must_wait {
            result?;
        }
        if has_peers {
            self.needs_repair.notify_one();
            metrics::counter!(Metric::GatewayResponseStoreUnreplicated.name()).increment(1);
        }
        Ok(())
    }

    /// Brings this node's copy up to the latest one on any gateway.
    ///
    /// # Errors
    /// `Unreachable` if there is no readable copy here, and a gateway did not respond. `NotFound`
    /// if the response is unknown or lost.
    pub(super) async fn fetch_latest(&self, id: ResponseId) -> Result<(), LogError> {
        retry(|| self.try_fetch_latest(id)).await?;

        // Gateways beyond a partition are no longer listed, but may still serve their copies.
        if self.table.head(id).is_none() {
            self.voting.decide(id, &Goal::CheckQuorum).await?;
        }
        Ok(())
    }

    async fn try_fetch_latest(&self, id: ResponseId) -> Result<(), LogError> {
        let calls = &self.calls(Purpose::Request);
        let query = |peer: NodeView| async move {
            let node = peer.record.node.clone();
            let reply = calls.call(&node, id, Request::Head).await;
            reply.map(|reply| (reply.head, node))
        };
        let heads = join_all(other_gateways(&self.mesh).into_iter().map(query)).await;

        if let Some((head, node)) = heads.iter().flatten().max()
            && *head > self.table.head(id)
        {
            self.synchronize(id, node, *head, calls).await?;
            // The copy may have moved on before it was fetched.
            if self.table.head(id) < *head {
                return Err(LogError::Unreachable);
            }
        }
        if !self.table.is_readable(id) && heads.iter().any(Result::is_err) {
            return Err(LogError::Unreachable);
        }
        Ok(())
    }

    /// Makes the first two hosts that respond hold the response, and drops this node's copy unless it
    /// is one of them. Returns false if this node may have the only copy.
    pub(super) async fn place_copies(&self, id: ResponseId, calls: &Calls<'_>) -> bool {
        let mut hosts = self.hosts(&id.to_string());
        while self.table.head(id).is_some() {
            hosts.retain(|host| !calls.has_failed(&host.record.node));
            let holders = hosts.iter().take(NUM_COPIES).map(|host| &host.record.node);
            let others: Vec<_> = holders.filter(|node| *node != self.mesh.node()).collect();

            let pushes = others.iter();
            let pushes = pushes.map(|node| self.push(id, node, CopyKind::Additional, calls));
            let results = join_all(pushes).await;
            if results == [Ok(()); NUM_COPIES] {
                self.table.release(id);
            }
            if results.contains(&Err(LogError::Unreachable)) {
                continue;
            }

            return match others.first() {
                _ if results.contains(&Ok(())) => true,
                Some(node) if self.is_leaving() => {
                    let moved = self.push(id, node, CopyKind::Last, calls).await;
                    moved.is_ok()
                }
                _ => false,
            };
        }
        true
    }

    /// Brings the copy on `node` up to this one. A copy that is ahead is left to that node's repair.
    async fn push(
        &self,
        id: ResponseId,
        node: &NodeId,
        kind: CopyKind,
        calls: &Calls<'_>,
    ) -> Result<(), LogError> {
        // The log may be growing, and its writer backs up the rest.
        let wanted = self.table.head(id);
        let pushed = async {
            let mut head = calls.call(node, id, Request::Head).await?.head;

            // Each turn of a conversation holds all earlier ones, so sending every log whole would
            // take quadratic time.
            let mut _permit = None;
            if head.is_none()
                && let Some(input) = self.table.outline_input(id)
                && input.num_bytes >= MIN_ADOPTED_BYTES
            {
                _permit = calls.reserve_input(input.num_bytes).await;
                let min_free_bytes = match kind {
                    CopyKind::Additional => input.final_size,
                    CopyKind::Last => 0,
                };
                let request = Request::AdoptInput {
                    prefixes: input.prefixes,
                    min_free_bytes,
                };
                head = calls.call(node, id, request).await?.head;
            }

            while head < wanted
                && let Some(batch) = self.table.export(id, head, Instant::now())
            {
                let request = match kind {
                    CopyKind::Additional => Request::AddCopy(batch),
                    CopyKind::Last => Request::MoveLastCopy(batch),
                };
                let reply = calls.call(node, id, request).await?;
                // Another error means that the copy has changed meanwhile, or awaits a decision.
                match reply.error {
                    Some(LogError::Full) => return Err(LogError::Full),
                    _ if reply.head == head => return Err(LogError::Conflict),
                    _ => head = reply.head,
                }
            }
            Ok(())
        };

        let result = pushed.await;
        if result == Err(LogError::Unreachable) {
            calls.mark_failed(node);
        }
        if matches!(result, Err(LogError::Unreachable | LogError::Conflict)) {
            self.needs_repair.notify_one();
        }
        result
    }

    /// Waits until this node and the holders that respond have overwritten a deleted response.
    ///
    /// # Errors
    /// `Unreachable` if a reader of one of their files, such as a backup, postpones that.
    pub(super) async fn confirm_erasure(
        &self,
        id: ResponseId,
        calls: &Calls<'_>,
    ) -> Result<(), LogError> {
        let hosts = self.hosts(&id.to_string());
        let mut nodes: Vec<NodeId> = hosts.iter().map(|host| host.record.node.clone()).collect();
        nodes.retain(|node| !calls.has_failed(node));
        nodes.truncate(NUM_COPIES);
        if !nodes.contains(self.mesh.node()) {
            nodes.push(self.mesh.node().clone());
        }

        let check = || async {
            let checks = nodes.iter();
            let checks = checks.map(|node| calls.call(node, id, Request::CheckErasure));
            let replies = join_all(checks).await;
            if replies.iter().flatten().any(|reply| reply.error.is_some()) {
                return Err(LogError::Unreachable);
            }
            Ok(())
        };
        retry(check).await
    }

    /// Returns whether this node is one of the two that should have a copy.
    pub(super) fn is_holder(&self, id: ResponseId) -> bool {
        let mut holders = self.hosts(&id.to_string()).into_iter().take(NUM_COPIES);
        holders.any(|host| host.record.node == *self.mesh.node())
    }

    /// Copies in whichever direction makes the two copies equal. `head` is that of `node`.
    async fn synchronize(
        &self,
        id: ResponseId,
        node: &NodeId,
        mut head: Option<Head>,
        calls: &Calls<'_>,
    ) -> Result<(), LogError> {
        loop {
            let local = self.table.head(id);
            if local == head {
                return Ok(());
            }

            let request = match self.table.export(id, head, Instant::now()) {
                Some(batch) => Request::Apply(batch),
                None => Request::Export(local),
            };
            let reply = calls.call(node, id, request).await?;
            let applied = reply
                .exported
                .map(|batch| self.table.apply_moved(batch, Instant::now()));
            // Another error means that a copy has changed meanwhile, which the next round sees.
            if reply.error.or(applied.and_then(Result::err)) == Some(LogError::Full) {
                return Err(LogError::Full);
            }
            if reply.head == head && self.table.head(id) == local {
                return Err(LogError::Unreachable);
            }
            head = reply.head;
        }
    }

    fn peers(&self, id: ResponseId) -> Vec<NodeView> {
        let mut hosts = self.hosts(&id.to_string());
        hosts.retain(|host| host.record.node != *self.mesh.node());
        hosts
    }
}
