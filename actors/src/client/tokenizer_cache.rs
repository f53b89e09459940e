//! Fetches tokenizer bundles from the mesh's blob store and caches them by digest.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use starling_cluster::blobs::BlobDigest;
use starling_protocol::generate::GenerateError;
use starling_protocol::model::ModelCard;
use starling_protocol::tokenizer::TokenizerBundle;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use crate::catalog::cache::{CatalogCache, MODEL_WAIT_TIMEOUT};

const MAX_CACHED_BUNDLES: usize = 64;

const FETCH_TIMEOUT: Duration = Duration::from_secs(30);

type BundleCell = Arc<OnceCell<Arc<TokenizerBundle>>>;

#[derive(Debug, Default)]
pub(super) struct TokenizerCache {
    cells: Mutex<HashMap<String, BundleCell>>,
}

impl TokenizerCache {
    /// Returns the model's bundle, fetching it on a miss. Concurrent calls share one fetch.
    pub(super) async fn get(
        &self,
        catalog_cache: &Arc<CatalogCache>,
        card: &ModelCard,
    ) -> Result<Arc<TokenizerBundle>, GenerateError> {
        let cell = self.cell(&card.bundle_digest);
        cell.get_or_try_init(|| fetch(catalog_cache, card))
            .await
            .cloned()
    }

    fn cell(&self, digest: &str) -> BundleCell {
        let mut cells = self.cells.lock();
        if cells.len() >= MAX_CACHED_BUNDLES && !cells.contains_key(digest) {
            // Overflow is rare and refetching is cheap, so no eviction policy is needed.
            cells.clear();
        }
        cells.entry(digest.to_owned()).or_default().clone()
    }
}

/// Fetches the bundle that the model's workers advertise and verifies its digest against the card.
async fn fetch(
    catalog_cache: &Arc<CatalogCache>,
    card: &ModelCard,
) -> Result<Arc<TokenizerBundle>, GenerateError> {
    let unavailable = |reason: &dyn std::fmt::Display| {
        GenerateError::Unavailable(format!(
            "failed to fetch the tokenizer for `{}`: {reason}",
            card.id
        ))
    };

    catalog_cache
        .wait_for_model(&card.id, Instant::now() + MODEL_WAIT_TIMEOUT)
        .await;
    let catalog = catalog_cache.catalog();
    let digest = catalog
        .models
        .values()
        .chain(catalog.paused.values())
        .filter(|model| model.card.bundle_digest == card.bundle_digest)
        .find_map(|model| model.bundle)
        .ok_or_else(|| unavailable(&"no node serves it"))?;

    let blobs = catalog_cache.mesh().blobs();
    let fetched = blobs.get(BlobDigest(digest), FETCH_TIMEOUT).await;
    let bytes = fetched.map_err(|error| unavailable(&error))?;
    let bundle: TokenizerBundle =
        starling_codec::decode(&bytes).map_err(|error| unavailable(&error))?;

    if bundle.digest() != card.bundle_digest {
        return Err(unavailable(&"its content does not match its digest"));
    }
    Ok(Arc::new(bundle))
}
