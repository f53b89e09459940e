//! Fetches a blob with hedged requests and exponential backoff.
//!
//! Hedging pays off because a packet lost during connection setup costs seconds, and all replicas
//! are equivalent. Each tier is a [`Destination`], and applies its own overall timeout.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use starling_ids::{EndpointName, Incarnation, NodeId, RequestId};
use starling_metrics::Metric;
use tokio::time::Instant;

use crate::error::StreamError;
use crate::record::NodeView;
use crate::transport::connector::Connector;
use crate::transport::stream::{Context, OpenedStream, StreamRx};

/// Takes the address of a blob. Replies with the length of each of its parts as a little-endian
/// `u64`, and then streams the parts in chunks, none of which spans two parts.
pub(crate) const BLOB_ENDPOINT: &str = "starling/blobs/get";

/// Time without progress before hedging. Well above connection setup time on a local network.
const HEDGE_DELAY: Duration = Duration::from_millis(500);
const MAX_HEDGED_REQUESTS: usize = 3;
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// One blob to fetch, and the tier that takes it.
pub(super) trait Destination: Sync {
    type Blob: Send;

    /// The limit for the transfer from one peer.
    const STREAM_TIMEOUT: Duration;
    /// The fetch fails after this many rounds in which every peer refuses.
    const MAX_REFUSED_ROUNDS: u32;

    fn address(&self) -> &[u8];

    /// Selects the peers to ask in one round, best first.
    fn rank_peers<'a>(&self, peers: Vec<&'a NodeView>) -> Vec<&'a NodeView>;

    /// Returns whether asking the same peer again is unlikely to help.
    fn is_refusal(error: &StreamError) -> bool;

    /// Reads and verifies the blob. Several calls may run at once, and all but one are dropped.
    fn receive<'a>(
        &'a self,
        download: Download<'a>,
    ) -> BoxFuture<'a, Result<Self::Blob, StreamError>>;
}

/// The stream of one blob from one peer.
pub(super) struct Download<'a> {
    /// The declared length of each part.
    pub(super) lengths: Vec<u64>,
    rx: StreamRx,
    timer: &'a HedgeTimer,
}

impl Download<'_> {
    /// Returns the next chunk of a part that has `remaining` bytes left, and subtracts its length.
    pub(super) async fn next_chunk(
        &mut self,
        remaining: &mut u64,
    ) -> Result<Option<Bytes>, StreamError> {
        if *remaining == 0 {
            return Ok(None);
        }
        let chunk = self.rx.recv().await;
        let chunk = chunk.ok_or_else(|| broken("blob is shorter than its declared length"))??;
        self.timer.reset();

        *remaining = remaining
            .checked_sub(chunk.len() as u64)
            .ok_or_else(|| broken("blob exceeds its declared length"))?;
        Ok(Some(chunk))
    }

    /// Waits for the end of the stream, and fails unless the content had the wanted digest.
    pub(super) async fn finish(mut self, has_digest: bool) -> Result<(), StreamError> {
        if self.rx.recv().await.transpose()?.is_some() {
            return Err(broken("blob exceeds its declared length"));
        }
        if !has_digest {
            metrics::counter!(Metric::BlobsFetched.name(), "outcome" => "corrupt").increment(1);
            return Err(broken("blob digest mismatch"));
        }
        Ok(())
    }
}

pub(super) fn broken(reason: impl ToString) -> StreamError {
    StreamError::Broken(reason.to_string())
}

/// Retries until the blob arrives, or returns `None` once all peers have repeatedly refused.
pub(super) async fn fetch<D: Destination>(
    connector: &Connector,
    destination: &D,
    last_error: &Mutex<String>,
) -> Option<D::Blob> {
    let digest = &hex::encode(destination.address());
    let mut refused_rounds = 0;
    for round in 0_u32.. {
        let timer = HedgeTimer::new(HEDGE_DELAY);
        let request = |(node, incarnation): Candidate, timer| async move {
            let outcome = fetch_from_peer(connector, &node, incarnation, destination, timer).await;
            outcome.map_err(|error| {
                tracing::debug!(%node, %digest, %error, "blob fetch failed");
                *last_error.lock() = format!("{node}: {error}");
                D::is_refusal(&error)
            })
        };

        let candidates = select_candidates(connector, destination);
        match first_success(candidates, request, &timer).await {
            Ok(blob) => {
                metrics::counter!(Metric::BlobsFetched.name(), "outcome" => "fetched").increment(1);
                return Some(blob);
            }
            Err(have_all_refused) => refused_rounds += u32::from(have_all_refused),
        }

        if refused_rounds >= D::MAX_REFUSED_ROUNDS {
            break;
        }
        let backoff = INITIAL_BACKOFF.saturating_mul(1 << round.min(8));
        tokio::time::sleep(backoff.min(MAX_BACKOFF)).await;
    }

    metrics::counter!(Metric::BlobsFetched.name(), "outcome" => "not_found").increment(1);
    None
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
/// timer expires. `Err(true)` means that every candidate refused.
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
    let mut have_all_refused = true;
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
                Some(Err(has_refused)) => {
                    have_all_refused &= has_refused;
                    start_next = true;
                }
                None => return Err(have_all_refused),
            },
            () = tokio::time::sleep_until(timer.deadline()), if inflight.len() < MAX_HEDGED_REQUESTS && remaining.len() > 0 => {}
        }
    }
}

fn select_candidates(connector: &Connector, destination: &impl Destination) -> Vec<Candidate> {
    let snapshot = connector.directory.snapshot();
    let nodes = snapshot.nodes.iter();
    let peers = nodes.filter(|view| view.record.node != connector.node);
    destination
        .rank_peers(peers.collect())
        .into_iter()
        .map(|view| (view.record.node.clone(), view.record.incarnation))
        .collect()
}

async fn fetch_from_peer<D: Destination>(
    connector: &Connector,
    node: &NodeId,
    incarnation: Incarnation,
    destination: &D,
    timer: &HedgeTimer,
) -> Result<D::Blob, StreamError> {
    let endpoint = EndpointName::new(BLOB_ENDPOINT).map_err(broken)?;
    let context = Context::new(RequestId::default(), D::STREAM_TIMEOUT);
    let body = Bytes::copy_from_slice(destination.address());
    let OpenedStream { reply, tx, rx } = connector
        .open(node, incarnation, &endpoint, context, body)
        .await?;
    tx.end();
    timer.reset();

    let (lengths, []) = reply.as_chunks::<8>() else {
        return Err(broken("invalid blob length header"));
    };
    let lengths = lengths.iter().copied().map(u64::from_le_bytes).collect();
    destination.receive(Download { lengths, rx, timer }).await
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
