//! Copies response logs between gateways.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use starling_gateway::responses::store::consensus::{Goal, MAX_VOTERS};
use starling_gateway::responses::store::{Batch, Head, LogError, ResponseId, ResponseTable};
use starling_ids::{EndpointName, NodeId};
use starling_metrics::Metric;
use starling_sdk::{Client, Endpoint, Mesh, NodeState, NodeView};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::peers::{CALL_TIMEOUT, FailedNodes, has_no_store, other_gateways, retry};
use super::voting::Voting;

const NUM_COPIES: usize = 2;
/// Bounds the copying of one response, which may be growing.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(10);

type RankHosts = dyn Fn(&str) -> Vec<NodeView> + Send + Sync;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    Head(ResponseId),
    /// Asks for the next batch for a copy at this head.
    Export(ResponseId, Option<Head>),
    Apply(ResponseId, Batch),
}

/// Describes the responding node's copy after the request.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Reply {
    head: Option<Head>,
    exported: Option<Batch>,
    error: Option<LogError>,
}

/// This node's copies, and its access to those of the other hosts.
pub(super) struct Replicas {
    pub(super) mesh: Mesh,
    pub(super) table: Arc<ResponseTable>,
    /// Notified when a response may lack a copy.
    pub(super) needs_repair: Notify,
    pub(super) voting: Voting,
    rank_hosts: Box<RankHosts>,
    client: Client<Request, Reply>,
}

impl Replicas {
    /// `rank_hosts` lists the hosts of a key, starting with its owner.
    pub(super) fn serve(
        mesh: &Mesh,
        table: Arc<ResponseTable>,
        rank_hosts: impl Fn(&str) -> Vec<NodeView> + Send + Sync + 'static,
    ) -> Arc<Self> {
        let name =
            EndpointName::new("starling/gateway/response-copies").expect("the name is valid");
        let endpoint = Endpoint::new(mesh, name);
        let served = table.clone();
        endpoint.serve_unlisted(move |request| std::future::ready(Ok(respond(&served, request))));

        Arc::new(Self {
            mesh: mesh.clone(),
            voting: Voting::serve(mesh, table.clone()),
            table,
            needs_repair: Notify::new(),
            rank_hosts: Box::new(rank_hosts),
            client: endpoint.client().deadline(CALL_TIMEOUT),
        })
    }

    pub(super) fn hosts(&self, key: &str) -> Vec<NodeView> {
        (self.rank_hosts)(key)
    }

    /// Gives a new response its voters.
    pub(super) async fn create(&self, id: ResponseId, tenant: &str) -> Result<(), LogError> {
        self.voting.create(id, tenant)?;

        // A client is waiting, so suspects and failures are left to the repair.
        let failed = FailedNodes::default();
        for host in self.peers(id) {
            if host.state != NodeState::Alive {
                failed.lock().insert(host.record.node.clone());
            }
        }
        if self.place_voters(id, &failed).await.is_err() {
            self.needs_repair.notify_one();
        }
        Ok(())
    }

    /// Makes the first hosts that respond the response's voters.
    ///
    /// # Errors
    /// `NotFound` if the response is lost. After any other, this node may still be a voter.
    pub(super) async fn place_voters(
        &self,
        id: ResponseId,
        failed: &FailedNodes,
    ) -> Result<(), LogError> {
        let hosts = self.hosts(&id.to_string());
        let mut candidates = hosts.clone();
        candidates.retain(|host| {
            host.state != NodeState::Unreachable && !failed.lock().contains(&host.record.node)
        });
        // A suspect may still answer. One more host is asked in case it does not.
        let suspects = candidates
            .iter()
            .filter(|host| host.state == NodeState::Suspect);
        candidates.truncate(MAX_VOTERS + suspects.take(MAX_VOTERS).count());

        let result = self.voting.reconfigure(id, &candidates, failed).await;
        if result == Err(LogError::NotFound) && self.table.is_running(id) {
            // Without voters the response cannot end, and would await a takeover until it expires.
            self.table.release(id);
        }

        let mut wanted = hosts.iter().take(MAX_VOTERS).map(|host| &host.record.node);
        let should_retry_soon = match &result {
            Ok(voters) => wanted.ne(voters.iter().map(|voter| &voter.node)),
            Err(LogError::Conflict) => true,
            Err(_) => wanted.any(|node| failed.lock().contains(node)),
        };
        if should_retry_soon {
            self.needs_repair.notify_one();
        }
        result.map(drop)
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

        let mut result = Ok(());
        for (index, peer) in peers.iter().take(NUM_COPIES).enumerate() {
            let node = &peer.record.node;
            match self
                .call(node, Request::Apply(id, batch.clone()))
                .await
                .map(|reply| (reply.error, reply.head))
            {
                Ok((None, _)) if index == 0 => return Ok(()),
                Ok((None, _)) => {
                    self.needs_repair.notify_one();
                    return Ok(());
                }
                Ok((Some(LogError::Full), _)) => {}
                Ok((Some(_), head)) => match self.synchronize(id, node, head).await {
                    Ok(()) => return Err(LogError::Conflict),
                    Err(LogError::Full) => {}
                    Err(_) => result = Err(LogError::Unreachable),
                },
                Err(error) => result = Err(error),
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
        let query = async |peer: NodeView| {
            if peer.state == NodeState::Unreachable {
                return Err(LogError::Unreachable);
            }
            let node = peer.record.node.clone();
            Ok((self.call(&node, Request::Head(id)).await?.head, node))
        };
        let heads = join_all(other_gateways(&self.mesh).into_iter().map(query)).await;

        if let Some((head, node)) = heads.iter().flatten().max()
            && *head > self.table.head(id)
        {
            self.synchronize(id, node, *head).await?;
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

    /// Makes the first two hosts that are not in `failed` hold the response, and drops this node's
    /// copy unless it is one of them. Adds the hosts that do not respond to `failed`.
    pub(super) async fn repair(&self, id: ResponseId, failed: &FailedNodes) {
        if self.table.head(id).is_none() {
            return;
        }

        let update = async |node: NodeId| {
            let synchronized = async {
                let head = self.call(&node, Request::Head(id)).await?.head;
                self.synchronize(id, &node, head).await
            };
            let result = timeout(REPAIR_TIMEOUT, synchronized).await;
            let result = result.unwrap_or(Err(LogError::Unreachable));
            if result == Err(LogError::Unreachable) {
                failed.lock().insert(node);
                self.needs_repair.notify_one();
            }
            result
        };

        loop {
            let hosts = self.hosts(&id.to_string()).into_iter();
            let nodes = hosts.map(|host| host.record.node.clone());
            let holders = nodes
                .filter(|node| !failed.lock().contains(node))
                .take(NUM_COPIES);
            let others: Vec<_> = holders.filter(|node| node != self.mesh.node()).collect();

            let results = join_all(others.into_iter().map(update)).await;
            if results == [Ok(()); NUM_COPIES] {
                self.table.release(id);
            }
            if !results.contains(&Err(LogError::Unreachable)) {
                return;
            }
        }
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
    ) -> Result<(), LogError> {
        loop {
            let local = self.table.head(id);
            if local == head {
                return Ok(());
            }

            let request = match self.table.export(id, head, Instant::now()) {
                Some(batch) => Request::Apply(id, batch),
                None => Request::Export(id, local),
            };
            let reply = self.call(node, request).await?;
            let applied = reply
                .exported
                .map(|batch| self.table.apply(batch, Instant::now()));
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

    async fn call(&self, node: &NodeId, request: Request) -> Result<Reply, LogError> {
        match self.client.clone().on_node(node).unary(&request).await {
            Ok(reply) => Ok(reply),
            Err(error) if has_no_store(&error) && matches!(request, Request::Head(_)) => {
                Ok(Reply::default())
            }
            Err(error) => {
                tracing::debug!(%node, %error, "failed to reach a copy of a response");
                Err(LogError::Unreachable)
            }
        }
    }
}

fn respond(table: &ResponseTable, request: Request) -> Reply {
    let now = Instant::now();
    let (id, exported, error) = match request {
        Request::Head(id) => (id, None, None),
        Request::Export(id, other) => (id, table.export(id, other, now), None),
        Request::Apply(id, batch) => (id, None, table.apply(batch, now).err()),
    };
    Reply {
        head: table.head(id),
        exported,
        error,
    }
}
