//! Background actor that keeps the local key ring up to date.
//!
//! The actor exchanges rings with a random member periodically, with seeds while the node has no
//! peers, and with any seed or past member that gossips with an unknown key. A restart loses only
//! the timers and past member addresses; incoming exchanges are served independently.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use rand::RngExt;
use rand::seq::IteratorRandom;
use starling_ids::NodeId;
use tokio::sync::watch;

use super::protocol::{
    ExchangeError, ExchangeOutcome, exchange_with_address, exchange_with_member,
};
use crate::control::ControlPlane;
use crate::membership::Seeds;
use crate::record::{NodeRecord, Snapshot};
use crate::security::LiveKeyRing;
use crate::supervision::{ChildSpec, task_child};
use crate::transport::link::ClientError;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Mean interval between key exchanges with a random member, jittered by 50%.
const MEMBER_SYNC_INTERVAL: Duration = Duration::from_secs(30);
const MAX_SEED_BACKOFF: Duration = Duration::from_secs(16);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Seeds contacted per attempt.
const MAX_SEEDS: usize = 16;
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(60);
const MAX_KNOWN_ADDRESSES: usize = 20_000;

#[derive(Clone)]
pub(crate) struct KeySyncArgs {
    pub(crate) node: NodeId,
    pub(crate) address: SocketAddr,
    pub(crate) keys: LiveKeyRing,
    pub(crate) seeds: Seeds,
    pub(crate) control: ControlPlane,
    pub(crate) snapshots: watch::Receiver<Arc<Snapshot>>,
}

/// Fetches the latest key ring from the seeds before gossip starts, since outdated keys cannot
/// decrypt gossip. Returns after the first successful exchange or [`CATCH_UP_TIMEOUT`].
///
/// # Errors
/// Fails if no exchange succeeded and a seed runs an incompatible release.
pub(crate) async fn catch_up(
    keys: &LiveKeyRing,
    seeds: &[SocketAddr],
    local_address: SocketAddr,
) -> Result<(), IncompatibleSeed> {
    let remote_seeds = seeds
        .iter()
        .copied()
        .filter(|seed| *seed != local_address)
        .take(MAX_SEEDS);
    let exchanges: Vec<_> = remote_seeds
        .map(|seed| async move { (seed, exchange_with_address(keys, seed).await) })
        .collect();
    let mut results = futures::stream::iter(exchanges).buffer_unordered(MAX_SEEDS);

    let mut result = Ok(());
    let first_success = async {
        let mut rejections = RejectionLogger::default();
        while let Some((seed, outcome)) = results.next().await {
            if rejections.record(keys, seed, &outcome) {
                result = Ok(());
                return;
            }
            if let Err(ExchangeError::Client(ClientError::Incompatible(reason))) = outcome {
                result = Err(IncompatibleSeed { seed, reason });
            }
        }
    };

    if tokio::time::timeout(CATCH_UP_TIMEOUT, first_success)
        .await
        .is_err()
    {
        tracing::debug!("initial key sync with seeds timed out");
    }
    result
}

/// A seed that has no protocol version in common with this node.
#[derive(Debug, thiserror::Error)]
#[error("seed {seed} runs an incompatible release: {reason}")]
pub struct IncompatibleSeed {
    seed: SocketAddr,
    reason: String,
}

/// Rate-limits the error logged when peers reject this node's keys or release.
#[derive(Default)]
struct RejectionLogger(Option<Instant>);

impl RejectionLogger {
    /// Logs a failed exchange. Returns whether the exchange succeeded.
    fn record(
        &mut self,
        keys: &LiveKeyRing,
        from: SocketAddr,
        outcome: &Result<ExchangeOutcome, ExchangeError>,
    ) -> bool {
        let Err(error) = outcome else {
            self.0 = None;
            return true;
        };

        let logged_recently = self
            .0
            .is_some_and(|logged_at| logged_at.elapsed() < REJECTION_LOG_INTERVAL);
        if error.is_key_rejected() && !logged_recently {
            self.0 = Some(Instant::now());
            tracing::error!(
                seed = %from,
                keys = %keys.ring(),
                "the cluster accepts none of this node's keys; copy a member's key file to this node and restart"
            );
        } else if let ExchangeError::Client(ClientError::Incompatible(reason)) = error
            && !logged_recently
        {
            self.0 = Some(Instant::now());
            tracing::error!(peer = %from, %reason, "a peer runs an incompatible release");
        } else {
            tracing::debug!(%from, %error, "key exchange failed");
        }

        false
    }
}

/// Returns the supervisor spec of the key sync actor.
pub(crate) fn key_sync_child(args: KeySyncArgs) -> ChildSpec {
    task_child("keys", move || KeySyncLoop::new(args.clone()).run())
}

struct KeySyncLoop {
    args: KeySyncArgs,
    /// Addresses of current and past members.
    addresses: BTreeSet<SocketAddr>,
    rejections: RejectionLogger,
    next_member_sync: Instant,
    next_seed_sync: Instant,
    seed_backoff: Duration,
}

impl KeySyncLoop {
    fn new(args: KeySyncArgs) -> Self {
        let now = Instant::now();
        Self {
            args,
            addresses: BTreeSet::new(),
            rejections: RejectionLogger::default(),
            next_member_sync: now + MEMBER_SYNC_INTERVAL.mul_f64(rand::random()),
            next_seed_sync: now + POLL_INTERVAL,
            seed_backoff: POLL_INTERVAL,
        }
    }

    async fn run(mut self) {
        let mut unknown_key_senders = self.args.keys.unknown_key_senders();
        loop {
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => self.tick().await,
                // This task keeps the sender alive, so the channel cannot close.
                Ok(()) = unknown_key_senders.changed() => {
                    let from = *unknown_key_senders.borrow_and_update();
                    if let Some(from) = from {
                        self.on_unknown_key(from).await;
                    }
                }
            }
        }
    }

    async fn tick(&mut self) {
        let snapshot = self.args.snapshots.borrow().clone();
        self.record_addresses(&snapshot);

        let now = Instant::now();
        let records = snapshot.nodes.iter().map(|view| &view.record);
        let peers = records.filter(|record| record.node != self.args.node);
        let peer = peers.choose(&mut rand::rng());
        match peer {
            Some(peer) if now >= self.next_member_sync => {
                self.next_member_sync =
                    now + MEMBER_SYNC_INTERVAL.mul_f64(rand::rng().random_range(0.5..1.5));
                self.sync_with_member(peer).await;
            }
            Some(_) => self.seed_backoff = POLL_INTERVAL,
            None if now >= self.next_seed_sync && !self.args.seeds.is_empty() => {
                self.next_seed_sync = now + self.seed_backoff;
                self.seed_backoff = (self.seed_backoff * 2).min(MAX_SEED_BACKOFF);
                self.sync_with_seeds().await;
            }
            None => {}
        }
    }

    async fn sync_with_member(&mut self, peer: &NodeRecord) {
        let KeySyncArgs { keys, control, .. } = &self.args;
        let Err(error) = exchange_with_member(keys, control, &peer.node, false).await else {
            return;
        };
        tracing::debug!(peer = %peer.node, %error, "key exchange failed");

        // A member of an incompatible release may gossip, and yet be unable to deliver the record
        // that states its protocol. The handshake of a link then names both releases.
        if peer.protocol.is_none() {
            let outcome = exchange_with_address(keys, peer.address).await;
            self.rejections.record(keys, peer.address, &outcome);
        }
    }

    /// Exchanges key rings with the seeds, in case a ring mismatch is why this node has no peers.
    async fn sync_with_seeds(&mut self) {
        let resolved = self.args.seeds.resolve().await;
        let remote_seeds = resolved
            .into_iter()
            .filter(|seed| *seed != self.args.address);
        let chosen = remote_seeds.sample(&mut rand::rng(), MAX_SEEDS);
        for seed in chosen {
            let outcome = exchange_with_address(&self.args.keys, seed).await;
            if self.rejections.record(&self.args.keys, seed, &outcome) {
                return;
            }
        }
    }

    /// Exchanges key rings with a peer whose gossip used an unknown key. Only seeds and current or
    /// past members are contacted, because UDP source addresses can be spoofed.
    async fn on_unknown_key(&mut self, from: SocketAddr) {
        let snapshot = self.args.snapshots.borrow().clone();
        self.record_addresses(&snapshot);
        let known =
            self.addresses.contains(&from) || self.args.seeds.resolve().await.contains(&from);
        if known {
            let outcome = exchange_with_address(&self.args.keys, from).await;
            self.rejections.record(&self.args.keys, from, &outcome);
        }
        // Pause, so that a flood of gossip packets cannot trigger a flood of exchanges.
        tokio::time::sleep(POLL_INTERVAL / 4).await;
    }

    fn record_addresses(&mut self, snapshot: &Snapshot) {
        if self.addresses.len() < MAX_KNOWN_ADDRESSES {
            self.addresses
                .extend(snapshot.nodes.iter().map(|view| view.record.address));
        }
    }
}
