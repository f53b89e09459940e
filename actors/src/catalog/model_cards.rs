//! Publishes model cards as content-addressed blobs and caches the decoded cards.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use starling_cluster::blobs::{BlobDigest, Blobs};
use starling_cluster::mesh::Mesh;

use super::builder::CardState;

/// The cache is cleared at this size and refilled from the blob store.
const MAX_CACHED_CARDS: usize = 4_096;

/// Stores `value` as a blob that other nodes can fetch. Logs and returns `None` on failure.
pub(crate) fn publish_blob<T: serde::Serialize>(mesh: &Mesh, value: &T) -> Option<BlobDigest> {
    let encoded = rmp_serde::to_vec(value).map_err(|error| error.to_string());
    encoded
        .and_then(|bytes| mesh.blobs().put(bytes).map_err(|error| error.to_string()))
        .inspect_err(|error| {
            tracing::error!(error, "failed to publish model card or tokenizer blob")
        })
        .ok()
}

#[derive(Debug, Default)]
pub(crate) struct ModelCardCache {
    /// A [`CardState::Missing`] marks a fetch in progress.
    decoded: Mutex<BTreeMap<BlobDigest, CardState>>,
}

impl ModelCardCache {
    /// Looks up a card in the cache, then in the local blob store.
    pub(crate) fn get(&self, blobs: &Blobs, digest: BlobDigest) -> CardState {
        if let Some(card) = self.decoded.lock().get(&digest)
            && !matches!(card, CardState::Missing)
        {
            return card.clone();
        }
        blobs.get_local(digest).map_or(CardState::Missing, |bytes| {
            self.decode_and_insert(digest, &bytes)
        })
    }

    /// Returns `false` if the card is being fetched, or has been.
    pub(crate) fn begin_fetch(&self, digest: BlobDigest) -> bool {
        let mut decoded = self.decoded.lock();
        let is_new = !decoded.contains_key(&digest);
        decoded.entry(digest).or_insert(CardState::Missing);
        is_new
    }

    pub(crate) fn abandon_fetch(&self, digest: BlobDigest) {
        self.decoded.lock().remove(&digest);
    }

    pub(crate) fn decode_and_insert(&self, digest: BlobDigest, bytes: &[u8]) -> CardState {
        let card = starling_codec::decode(bytes).map_or(CardState::Unreadable, |card| {
            CardState::Loaded(Arc::new(card))
        });
        let mut decoded = self.decoded.lock();
        if decoded.len() >= MAX_CACHED_CARDS {
            decoded.clear();
        }
        decoded.insert(digest, card.clone());
        card
    }
}
