//! Fetches tokenizer bundles from the mesh's blob store.

use std::sync::Arc;
use std::time::Duration;

use starling_cluster::blobs::BlobDigest;
use starling_protocol::generate::GenerateError;
use starling_protocol::model::ModelCard;
use starling_protocol::tokenizer::TokenizerBundle;
use tokio::time::Instant;

use crate::catalog::cache::CatalogCache;
use crate::catalog::snapshot::MODEL_WAIT_TIMEOUT;

const FETCH_TIMEOUT: Duration = Duration::from_secs(30);

/// Fetches the bundle that the model's workers advertise and verifies its digest against the card.
pub(super) async fn fetch_bundle(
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
