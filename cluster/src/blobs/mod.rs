//! Content-addressed storage for model cards, tokenizer bundles, adapters and application data.
//!
//! ```text
//! let digest = mesh.blobs().put(bytes)?;                 // pinned until the node stops
//! let bytes = mesh.blobs().get(digest, timeout).await?;  // on any node
//! ```
//!
//! A node fetches a blob once, verifies its digest, caches it and then serves it to other nodes.
//!
//! [`Blobs`] keeps blobs in memory. Those that are too large for that, must outlive the process or
//! are read by another program go to [`DiskBlobs`]. Both tiers share one `server`, and one client
//! in `fetch`.

mod disk;
mod disk_layout;
mod fetch;
mod memory;
mod server;

#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
pub use disk::{DISK_RETENTION, DiskBlobs};
pub use disk_layout::DISK_DIGEST_LEN;
pub(crate) use fetch::BLOB_ENDPOINT;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rand::seq::SliceRandom;
pub(crate) use server::BlobHandler;
use starling_metrics::Metric;
use thiserror::Error;
use tokio::sync::{OnceCell, Semaphore};

use self::disk_layout::DiskLayout;
use self::fetch::{Destination, Download, broken};
use self::memory::BlobStore;
use crate::error::{RpcErrorKind, StreamError};
pub use crate::record::BlobDigest;
use crate::record::{NodeState, NodeView};
use crate::transport::connector::Connector;

/// Maximum size of one blob in memory.
pub const MAX_BLOB_BYTES: usize = 64 << 20;
/// Per-node store capacity. Blobs added with `put` are never evicted; blobs fetched from peers are
/// evicted in LRU order.
pub const MAX_STORE_BYTES: usize = 512 << 20;
/// Maximum number of outgoing blob streams of each tier. Further requests are rejected as
/// overloaded.
pub const MAX_CONCURRENT_UPLOADS: usize = 16;
/// Maximum number of concurrent fetches into memory. Further fetches wait.
pub const MAX_CONCURRENT_FETCHES: usize = 8;
/// Maximum number of peers per round to try even though they do not advertise the blob.
const MAX_FALLBACK_PEERS: usize = 8;

/// Failure to store or fetch a blob.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum BlobError {
    /// The blob exceeds [`MAX_BLOB_BYTES`].
    #[error("blob of {len} bytes exceeds the limit of {MAX_BLOB_BYTES}")]
    TooLarge {
        /// Blob size in bytes.
        len: usize,
    },
    /// Pinned blobs leave too little capacity.
    #[error("blob store ({MAX_STORE_BYTES} bytes) is full of pinned blobs")]
    Full,
    /// Every queried node responded with `NotFound`.
    #[error("blob {0} not found on any queried node")]
    NotFound(BlobDigest),
    /// The fetch timed out. The blob may still exist.
    #[error("failed to fetch blob {digest} within {timeout_ms} ms: {reason}")]
    Unavailable {
        /// Digest of the requested blob.
        digest: BlobDigest,
        /// The timeout that expired.
        timeout_ms: u64,
        /// Most recent error from a peer.
        reason: String,
    },
}

type InflightFetch = Arc<OnceCell<Bytes>>;

/// The local blob store and its concurrency limits.
#[derive(Debug)]
pub(crate) struct BlobCache {
    store: Mutex<BlobStore>,
    /// Deduplicates concurrent fetches of one digest.
    inflight: Mutex<HashMap<BlobDigest, InflightFetch>>,
    fetch_permits: Semaphore,
    upload_permits: Arc<Semaphore>,
    /// Where the disk tier keeps its blobs, if the node has one.
    disk: Mutex<Option<DiskLayout>>,
    /// Uploads from disk take minutes, so they have their own limit and delay no model card.
    disk_upload_permits: Arc<Semaphore>,
}

impl Default for BlobCache {
    fn default() -> Self {
        Self {
            store: Mutex::new(BlobStore::new(MAX_STORE_BYTES)),
            inflight: Mutex::default(),
            fetch_permits: Semaphore::new(MAX_CONCURRENT_FETCHES),
            upload_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_UPLOADS)),
            disk: Mutex::default(),
            disk_upload_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_UPLOADS)),
        }
    }
}

impl BlobCache {
    fn get(&self, digest: &BlobDigest) -> Option<Bytes> {
        self.store.lock().get(digest)
    }

    fn insert(&self, digest: BlobDigest, bytes: Bytes, pinned: bool) -> Result<(), BlobError> {
        let mut store = self.store.lock();
        let result = store.put(digest, bytes, pinned);
        #[allow(clippy::cast_precision_loss)] // the store holds at most 2^29 bytes
        metrics::gauge!(Metric::BlobBytes.name()).set(store.used_bytes() as f64);
        result
    }
}

/// Stores blobs locally and fetches them from other nodes.
#[derive(Debug, Clone)]
pub struct Blobs {
    connector: Arc<Connector>,
    cache: Arc<BlobCache>,
}

impl Blobs {
    pub(crate) const fn new(connector: Arc<Connector>, cache: Arc<BlobCache>) -> Self {
        Self { connector, cache }
    }

    /// Stores a blob and keeps it until the node stops. To advertise it to peers, publish its
    /// digest in the `card` or `bundle` field of an `Instance` in this node's discovery record.
    pub fn put(&self, bytes: impl Into<Bytes>) -> Result<BlobDigest, BlobError> {
        let bytes = bytes.into();
        let digest = BlobDigest::compute(&bytes);
        self.cache.insert(digest, bytes, true)?;
        Ok(digest)
    }

    /// Returns the blob if it is stored locally.
    pub fn get_local(&self, digest: BlobDigest) -> Option<Bytes> {
        self.cache.get(&digest)
    }

    /// Returns the blob, fetching it on a cache miss. Concurrent calls for one digest share a
    /// fetch; if the fetching call is canceled, a waiting call restarts the fetch.
    pub async fn get(&self, digest: BlobDigest, timeout: Duration) -> Result<Bytes, BlobError> {
        if let Some(bytes) = self.get_local(digest) {
            return Ok(bytes);
        }
        let pending = self
            .cache
            .inflight
            .lock()
            .entry(digest)
            .or_default()
            .clone();
        let last_error = Mutex::new("no peer responded".to_owned());
        let fetched = pending.get_or_try_init(|| self.fetch(digest, &last_error));
        let outcome = match tokio::time::timeout(timeout, fetched).await {
            Ok(outcome) => outcome.cloned(),
            Err(_) => Err(BlobError::Unavailable {
                digest,
                timeout_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
                reason: last_error.lock().clone(),
            }),
        };
        self.finish_fetch(digest, pending);
        outcome
    }

    async fn fetch(
        &self,
        digest: BlobDigest,
        last_error: &Mutex<String>,
    ) -> Result<Bytes, BlobError> {
        let _permit = self.cache.fetch_permits.acquire().await;
        let fetched = fetch::fetch(&self.connector, &ToMemory(digest), last_error).await;
        let bytes = fetched.ok_or(BlobError::NotFound(digest))?;

        // The caller gets the blob even if the cache is full.
        if let Err(error) = self.cache.insert(digest, bytes.clone(), false) {
            tracing::warn!(%digest, %error, "failed to cache fetched blob");
        }
        Ok(bytes)
    }

    /// Removes the in-flight entry once its last waiter is done.
    fn finish_fetch(&self, digest: BlobDigest, pending: InflightFetch) {
        drop(pending);
        let mut inflight = self.cache.inflight.lock();
        if inflight
            .get(&digest)
            .is_some_and(|pending| Arc::strong_count(pending) == 1)
        {
            inflight.remove(&digest);
        }
    }
}

/// A fetch into the memory tier.
struct ToMemory(BlobDigest);

impl Destination for ToMemory {
    type Blob = Bytes;

    const STREAM_TIMEOUT: Duration = Duration::from_secs(15);
    // One round is not enough, because this node may not have discovered the blob's publisher yet.
    const MAX_REFUSED_ROUNDS: u32 = 3;

    fn address(&self) -> &[u8] {
        &self.0.0
    }

    /// Prefers the nodes that advertise the digest, in random order, to a few that may have cached
    /// the blob.
    fn rank_peers<'a>(&self, mut peers: Vec<&'a NodeView>) -> Vec<&'a NodeView> {
        let digest = Some(self.0);
        let advertises_blob = |view: &&NodeView| {
            let mut instances = view.record.instances.iter();
            instances.any(|instance| instance.card == digest || instance.bundle == digest)
        };
        peers.retain(|view| view.state != NodeState::Unreachable);
        let (mut advertisers, mut fallbacks): (Vec<&NodeView>, Vec<&NodeView>) =
            peers.into_iter().partition(advertises_blob);

        advertisers.shuffle(&mut rand::rng());
        fallbacks.shuffle(&mut rand::rng());
        // Try nodes that the failure detector suspects last, because they may not respond.
        advertisers.sort_by_key(|view| view.state);
        fallbacks.truncate(MAX_FALLBACK_PEERS);
        advertisers.extend(fallbacks);
        advertisers
    }

    fn is_refusal(error: &StreamError) -> bool {
        matches!(error, StreamError::Rejected(rejection) if rejection.kind == RpcErrorKind::NotFound)
    }

    fn receive<'a>(
        &'a self,
        mut download: Download<'a>,
    ) -> BoxFuture<'a, Result<Bytes, StreamError>> {
        async move {
            let mut remaining = match download.lengths[..] {
                [length] if length <= MAX_BLOB_BYTES as u64 => length,
                _ => return Err(broken("blob exceeds the size limit")),
            };
            let mut bytes = Vec::new();
            while let Some(chunk) = download.next_chunk(&mut remaining).await? {
                bytes.extend_from_slice(&chunk);
            }

            let digest = BlobDigest::compute(&bytes);
            download.finish(digest == self.0).await?;
            Ok(Bytes::from(bytes))
        }
        .boxed()
    }
}
