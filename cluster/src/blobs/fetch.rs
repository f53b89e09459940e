//! Fetches a blob with hedged requests and exponential backoff.
//!
//! Nodes that advertise the digest are tried first, in random order, then a few that may have
//! cached the blob. Hedging pays off because a packet lost during connection setup costs seconds
//! and all replicas are equivalent. [`Blobs::get`] applies the overall timeout.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use rand::seq::SliceRandom;
use starling_ids::{EndpointName, Incarnation, NodeId, RequestId};
use starling_metrics::Metric;
use tokio::time::Instant;

use super::{BLOB_ENDPOINT, BlobDigest, BlobError, Blobs, MAX_BLOB_BYTES};
use crate::error::{RpcErrorKind, StreamError};
use crate::record::{NodeState, NodeView};
use crate::transport::stream::{Context, OpenedStream};

const PEER_FETCH_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of peers per round to try even though they do not advertise the blob.
const MAX_FALLBACK_PEERS: usize = 8;
/// Number of rounds in which every peer reports `NotFound` before the fetch fails. One round is not
/// conclusive, because this node may not have discovered the blob's publisher yet.
const MAX_NOT_FOUND_ROUNDS: u32 = 3;
/// Time without progress before hedging. Well above connection setup time on a local network.
const HEDGE_DELAY: Duration = Duration::from_millis(500);
const MAX_HEDGED_REQUESTS: usize = 3;
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// Retries until the blob arrives or all peers repeatedly report `NotFound`.
pub(super) async fn fetch(
    blobs: &Blobs,
    digest: BlobDigest,
    last_error: &Mutex<String>,
) -> Result<Bytes, BlobError> {
    let _permit = blobs.cache.fetch_permits.acquire().await;
    let mut not_found_rounds = 0;
    for round in 0_u32.. {
        let timer = HedgeTimer::new(HEDGE_DELAY);
        let request = |(node, incarnation): Candidate, timer| async move {
            let outcome = fetch_from_peer(blobs, &node, incarnation, digest, timer).await;
            outcome.map_err(|error| {
                tracing::debug!(%node, %digest, %error, "blob fetch failed");
                *last_error.lock() = format!("{node}: {error}");
                matches!(&error, StreamError::Rejected(rejection) if rejection.kind == RpcErrorKind::NotFound)
            })
        };

        match first_success(select_candidates(blobs, digest), request, &timer).await {
            Ok(bytes) => {
                metrics::counter!(Metric::BlobsFetched.name(), "outcome" => "fetched").increment(1);
                // The caller gets the blob even if the cache is full.
                if let Err(error) = blobs.cache.insert(digest, bytes.clone(), false) {
                    tracing::warn!(%digest, %error, "failed to cache fetched blob");
                }
                return Ok(bytes);
            }
            Err(all_not_found) => not_found_rounds += u32::from(all_not_found),
        }

        if not_found_rounds >= MAX_NOT_FOUND_ROUNDS {
            break;
        }
        let backoff = INITIAL_BACKOFF.saturating_mul(1 << round.min(8));
        tokio::time::sleep(backoff.min(MAX_BACKOFF)).await;
    }

    metrics::counter!(Metric::BlobsFetched.name(), "outcome" => "not_found").increment(1);
    Err(BlobError::NotFound(digest))
}

/// A node that may store the blob.
type Candidate = (NodeId, Incarnation);

/// Expires when no in-flight request has made progress for `delay`.
#[derive(Debug)]
struct HedgeTimer {
    last_progress: Mutex<Instant>,
    delay: Duration,
}

impl HedgeTimer {
    fn new(delay: Duration) -> Self {
        Self {
            last_progress: Mutex::new(Instant::now()),
            delay,
        }
    }

    fn reset(&self) {
        *self.last_progress.lock() = Instant::now();
    }

    fn deadline(&self) -> Instant {
        *self.last_progress.lock() + self.delay
    }
}

/// Returns the first successful response, trying the next candidate whenever a request fails or the
/// timer expires. `Err(true)` means that every candidate reported `NotFound`.
async fn first_success<'a, T, F>(
    candidates: Vec<Candidate>,
    request: impl Fn(Candidate, &'a HedgeTimer) -> F,
    timer: &'a HedgeTimer,
) -> Result<T, bool>
where
    F: Future<Output = Result<T, bool>>,
{
    let mut remaining = candidates.into_iter();
    let mut inflight = FuturesUnordered::new();
    let mut all_not_found = true;
    let mut start_next = true;

    loop {
        let should_hedge =
            Instant::now() >= timer.deadline() && inflight.len() < MAX_HEDGED_REQUESTS;
        if (std::mem::take(&mut start_next) || should_hedge)
            && let Some(candidate) = remaining.next()
        {
            timer.reset();
            inflight.push(request(candidate, timer));
        }

        tokio::select! {
            result = inflight.next() => match result {
                Some(Ok(blob)) => return Ok(blob),
                Some(Err(not_found)) => {
                    all_not_found &= not_found;
                    start_next = true;
                }
                None => return Err(all_not_found),
            },
            () = tokio::time::sleep_until(timer.deadline()), if inflight.len() < MAX_HEDGED_REQUESTS && remaining.len() > 0 => {}
        }
    }
}

fn select_candidates(blobs: &Blobs, digest: BlobDigest) -> Vec<Candidate> {
    let snapshot = blobs.connector.directory.snapshot();
    let local_node = &blobs.connector.node;
    let is_reachable_peer =
        |view: &&NodeView| view.record.node != *local_node && view.state != NodeState::Unreachable;
    let peers = snapshot.nodes.iter().filter(is_reachable_peer);
    let advertises_blob = |view: &&NodeView| {
        let mut instances = view.record.instances.iter();
        instances.any(|instance| instance.card == Some(digest) || instance.bundle == Some(digest))
    };
    let (mut advertisers, mut fallbacks): (Vec<&NodeView>, Vec<&NodeView>) =
        peers.partition(advertises_blob);
    advertisers.shuffle(&mut rand::rng());
    fallbacks.shuffle(&mut rand::rng());
    // Try nodes that the failure detector suspects last, because they may not respond.
    advertisers.sort_by_key(|view| view.state);
    fallbacks.truncate(MAX_FALLBACK_PEERS);
    advertisers
        .into_iter()
        .chain(fallbacks)
        .map(|view| (view.record.node.clone(), view.record.incarnation))
        .collect()
}

async fn fetch_from_peer(
    blobs: &Blobs,
    node: &NodeId,
    incarnation: Incarnation,
    digest: BlobDigest,
    timer: &HedgeTimer,
) -> Result<Bytes, StreamError> {
    let broken = |reason: &str| StreamError::Broken(reason.to_owned());
    let endpoint = EndpointName::new(BLOB_ENDPOINT).map_err(|error| broken(&error.to_string()))?;
    let context = Context::new(RequestId::default(), PEER_FETCH_TIMEOUT);
    let body = Bytes::copy_from_slice(&digest.0);
    let OpenedStream { reply, tx, mut rx } = blobs
        .connector
        .open(node, incarnation, &endpoint, context, body)
        .await?;
    tx.end();
    timer.reset();

    let length = <[u8; 8]>::try_from(reply.as_ref())
        .map(u64::from_le_bytes)
        .map_err(|_| broken("invalid blob length header"))?;
    let length = usize::try_from(length)
        .ok()
        .filter(|length| *length <= MAX_BLOB_BYTES);
    let length = length.ok_or_else(|| broken("blob exceeds the size limit"))?;

    let mut bytes = Vec::new();
    while let Some(chunk) = rx.recv().await {
        let chunk = chunk?;
        timer.reset();
        if bytes.len() + chunk.len() > length {
            return Err(broken("blob exceeds its declared length"));
        }
        bytes.extend_from_slice(&chunk);
    }

    if BlobDigest::compute(&bytes) != digest {
        metrics::counter!(Metric::BlobsFetched.name(), "outcome" => "corrupt").increment(1);
        return Err(broken("blob digest mismatch"));
    }
    Ok(bytes.into())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    fn nodes(count: usize) -> Vec<Candidate> {
        (0..count)
            .map(|n| (NodeId::new(&format!("n{n}")).unwrap(), Incarnation(1)))
            .collect()
    }

    const SHORT_DELAY: Duration = Duration::from_millis(1);
    const LONG_DELAY: Duration = Duration::from_secs(3_600);

    /// Regression test: one stalled model card fetch made all workers unusable for seconds.
    #[tokio::test(start_paused = true)]
    async fn hedges_when_peer_stalls() {
        let timer = HedgeTimer::new(SHORT_DELAY);
        let request = |(node, _): Candidate, _: &HedgeTimer| async move {
            if node.as_str() == "n0" {
                std::future::pending::<()>().await;
            }
            Ok::<_, bool>(node)
        };
        assert_eq!(
            first_success(nodes(3), request, &timer)
                .await
                .unwrap()
                .as_str(),
            "n1"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn hedged_requests_are_bounded() {
        let timer = HedgeTimer::new(SHORT_DELAY);
        let inflight = AtomicUsize::new(0);
        let peak = AtomicUsize::new(0);

        let request = |(node, _): Candidate, _: &HedgeTimer| {
            peak.fetch_max(
                inflight.fetch_add(1, Ordering::Relaxed) + 1,
                Ordering::Relaxed,
            );
            let inflight = &inflight;
            async move {
                match node.as_str() {
                    "n0" | "n1" => std::future::pending().await,
                    "n8" => Ok(()),
                    _ => {
                        inflight.fetch_sub(1, Ordering::Relaxed);
                        Err(true)
                    }
                }
            }
        };

        // Two peers stall while the next ones fail in sequence.
        first_success(nodes(9), request, &timer).await.unwrap();
        assert_eq!(peak.into_inner(), MAX_HEDGED_REQUESTS);
    }

    #[tokio::test(start_paused = true)]
    async fn does_not_hedge_while_making_progress() {
        let timer = HedgeTimer::new(LONG_DELAY);
        let num_requests = AtomicUsize::new(0);
        let request = |_: Candidate, timer: &HedgeTimer| {
            num_requests.fetch_add(1, Ordering::Relaxed);
            timer.reset();
            async {
                for _ in 0..50 {
                    tokio::task::yield_now().await;
                }
                Ok::<_, bool>(())
            }
        };
        first_success(nodes(9), request, &timer).await.unwrap();
        assert_eq!(num_requests.into_inner(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn not_found_requires_all_peers_to_agree() {
        let timer = HedgeTimer::new(LONG_DELAY);
        let all_missing = |_: Candidate, _: &HedgeTimer| async { Err::<(), _>(true) };
        assert_eq!(
            first_success(nodes(4), all_missing, &timer).await,
            Err(true)
        );
        let one_failing = |(node, _): Candidate, _: &HedgeTimer| async move {
            Err::<(), _>(node.as_str() != "n2")
        };
        assert_eq!(
            first_success(nodes(4), one_failing, &timer).await,
            Err(false)
        );
        assert_eq!(
            first_success(Vec::new(), one_failing, &timer).await,
            Err(true)
        );
    }
}
