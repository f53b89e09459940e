//! Caches the routing catalog and rebuilds it when the directory (this node's service discovery
//! snapshot) changes or a model card arrives.
//!
//! Background tasks watch the directory and fetch missing cards. Dropping the cache stops them.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use starling_cluster::blobs::BlobDigest;
use starling_cluster::discovery::Snapshot;
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::TaskOwner;
use starling_ids::ModelId;
use starling_protocol::desired_state::DesiredState;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::alias_table::AliasTable;
use super::builder::build_catalog;
use super::model_cards::ModelCardCache;
use crate::catalog::recent_models::RecentModels;
use crate::catalog::snapshot::Catalog;
use crate::desired_state::DesiredStore;
use crate::node_status::find_newly_unreadable;

const MAX_CONCURRENT_FETCHES: usize = 32;
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
const FETCH_RETRY_DELAY: Duration = Duration::from_millis(500);

/// A node's shared, up-to-date catalog of models and workers.
#[derive(Debug)]
pub struct CatalogCache {
    mesh: Mesh,
    desired: Arc<DesiredStore>,
    cards: ModelCardCache,
    cached: ArcSwapOption<CachedCatalog>,
    /// Generation counter, incremented on each directory change and completed card fetch.
    changes: watch::Sender<u64>,
    tasks: TaskOwner,
}

#[derive(Debug)]
struct CachedCatalog {
    snapshot: Arc<Snapshot>,
    generation: u64,
    catalog: Arc<Catalog>,
    aliases: AliasTable,
    recent_models: RecentModels,
}

impl CatalogCache {
    /// Creates the cache and starts watching the directory. Must be called within a tokio runtime.
    pub fn new(mesh: &Mesh) -> Arc<Self> {
        let cache = Arc::new(Self {
            mesh: mesh.clone(),
            desired: mesh.extension(),
            cards: ModelCardCache::default(),
            cached: ArcSwapOption::empty(),
            changes: watch::Sender::new(0),
            tasks: TaskOwner::isolated(MAX_CONCURRENT_FETCHES + 1),
        });
        let watcher = watch_directory(Arc::downgrade(&cache), mesh.watch(), cache.desired.watch());
        if !cache.tasks.spawner().spawn(watcher) {
            tracing::error!("failed to spawn the directory watcher");
        }
        cache
    }

    /// Returns the current catalog, rebuilding it if stale.
    pub fn catalog(self: &Arc<Self>) -> Arc<Catalog> {
        self.with_current(|current| current.catalog.clone())
    }

    /// Returns the model that `name` selects through an alias or a pattern.
    pub fn resolve_alias(self: &Arc<Self>, name: &ModelId) -> Option<ModelId> {
        self.with_current(|current| {
            let is_recent = |model: &ModelId| is_recent(&current.recent_models, model);
            let model = current.aliases.resolve(name, &current.catalog, is_recent);
            model.cloned()
        })
    }

    /// Returns the exact aliases that select `model`, sorted by name.
    pub fn aliases(self: &Arc<Self>, model: &ModelId) -> Vec<ModelId> {
        self.with_current(|current| current.aliases.exact_aliases(model, &current.catalog))
    }

    fn with_current<T>(self: &Arc<Self>, read: impl FnOnce(&CachedCatalog) -> T) -> T {
        let generation = *self.changes.borrow();
        let snapshot = self.mesh.snapshot();
        let desired = self.desired.get();
        if let Some(cached) = self.cached.load().as_ref()
            && cached.generation == generation
            && Arc::ptr_eq(&cached.snapshot, &snapshot)
            && Arc::ptr_eq(&cached.catalog.desired, &desired)
        {
            return read(cached);
        }

        let previous = self.cached.load_full();
        let known = previous
            .as_ref()
            .map(|cached| cached.catalog.clone())
            .unwrap_or_default();
        let blobs = self.mesh.blobs();
        let mut catalog = if known.announced.is_empty() && self.desired.is_catching_up(&snapshot) {
            // A new node would refuse the registered adapters, and route to workers with old weights.
            Catalog {
                desired,
                is_syncing: true,
                ..Catalog::default()
            }
        } else {
            build_catalog(&snapshot, desired, &known, |digest| {
                self.cards.get(&blobs, digest)
            })
        };
        for digest in &catalog.missing_cards {
            self.spawn_fetch(BlobDigest(*digest));
        }

        let recent_models = previous.as_ref().map(|cached| cached.recent_models.clone());
        let mut recent_models = recent_models.unwrap_or_default();
        for model in known.announced.difference(&catalog.announced) {
            recent_models.record(model, Instant::now().into_std());
        }
        keep_recent_adapters(&mut catalog, &known, &recent_models);

        let previous = previous.as_ref().map(|cached| &cached.aliases);
        let aliases =
            AliasTable::build(&catalog, previous, |model| is_recent(&recent_models, model));
        for (alias, models) in aliases.new_conflicts(previous) {
            tracing::warn!(
                %alias,
                ?models,
                "several models claim one alias; it selects the first that has a routable worker"
            );
        }

        let current = Arc::new(CachedCatalog {
            snapshot,
            generation,
            catalog: Arc::new(catalog),
            aliases,
            recent_models,
        });
        self.cached.store(Some(current.clone()));
        read(&current)
    }

    /// Returns whether a worker announces this model or recently did, or it is started on demand.
    pub fn is_known_model(self: &Arc<Self>, model: &ModelId) -> bool {
        self.with_current(|current| {
            current.catalog.announced.contains(model)
                || current.catalog.on_demand.contains(model)
                || is_recent(&current.recent_models, model)
        })
    }

    /// Returns whether any model is known, or has been since this node started.
    pub fn has_seen_models(self: &Arc<Self>) -> bool {
        self.with_current(|current| {
            !current.catalog.announced.is_empty()
                || !current.catalog.on_demand.is_empty()
                || !current.recent_models.is_empty()
        })
    }

    /// Subscribes to catalog changes.
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Waits while the model's workers are only temporarily unroutable, for example while
    /// reconnecting, but no later than `deadline`.
    pub async fn wait_for_model(self: &Arc<Self>, model: &ModelId, deadline: Instant) {
        let mut changes = self.watch();
        let settled =
            async { while self.catalog().is_pending(model) && changes.changed().await.is_ok() {} };
        // Callers recheck the catalog, so a timeout is not an error.
        timeout_at(deadline, settled).await.ok();
    }

    /// Returns the node's mesh handle.
    pub fn mesh(&self) -> &Mesh {
        &self.mesh
    }

    /// Fetches a card in the background. At the concurrency limit, the fetch is deferred to the
    /// next rebuild.
    fn spawn_fetch(self: &Arc<Self>, digest: BlobDigest) {
        if !self.cards.begin_fetch(digest) {
            return;
        }
        let fetch = fetch_card(Arc::downgrade(self), digest);
        if !self.tasks.spawner().spawn(fetch) {
            self.cards.abandon_fetch(digest);
        }
    }

    fn invalidate(self: &Arc<Self>) {
        self.changes.send_modify(|generation| *generation += 1);
    }
}

/// Keeps the adapters of models that have lost their workers, so that their requests get a
/// retryable error too.
fn keep_recent_adapters(catalog: &mut Catalog, previous: &Catalog, recent_models: &RecentModels) {
    for (adapter, parents) in &previous.adapter_parents {
        let is_lost = |model| !catalog.has_workers(model) && is_recent(recent_models, model);
        if parents.iter().all(is_lost) {
            let entry = catalog.adapter_parents.entry(adapter.clone());
            entry.or_insert_with(|| parents.clone());
        }
    }
}

fn is_recent(recent_models: &RecentModels, model: &ModelId) -> bool {
    recent_models.contains(model, Instant::now().into_std())
}

/// Rebuilds the catalog on every directory change, so that cards are fetched before requests need
/// them.
async fn watch_directory(
    cache: Weak<CatalogCache>,
    mut snapshots: watch::Receiver<Arc<Snapshot>>,
    mut desired: watch::Receiver<Arc<DesiredState>>,
) {
    let mut previous = Arc::<Snapshot>::default();
    while let Some(strong) = cache.upgrade() {
        let current = snapshots.borrow().clone();
        for (node, error) in find_newly_unreadable(&previous, &current) {
            tracing::warn!(%node, %error, "ignoring a node's unreadable status; run the same Starling release on every node");
        }
        previous = current;

        strong.invalidate();
        // Catch panics, because no supervisor restarts this task. Continuing is safe: each catalog
        // is built from scratch.
        drop(catch_unwind(AssertUnwindSafe(|| strong.catalog())));
        drop(strong);
        let changed = tokio::select! {
            biased;
            changed = snapshots.changed() => changed,
            changed = desired.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Fetches one card and rebuilds the catalog. After a failure, the rebuild is delayed, finds the
/// card still missing and fetches it again.
async fn fetch_card(cache: Weak<CatalogCache>, digest: BlobDigest) {
    let Some(blobs) = cache.upgrade().map(|cache| cache.mesh.blobs()) else {
        return;
    };
    let fetched = blobs.get(digest, FETCH_TIMEOUT).await;
    drop(blobs);
    if let Err(error) = &fetched {
        tracing::warn!(%digest, %error, "failed to fetch model card; its workers are not routable until a retry succeeds");
        tokio::time::sleep(FETCH_RETRY_DELAY).await;
    }
    let Some(cache) = cache.upgrade() else { return };
    match fetched {
        Ok(bytes) => drop(cache.cards.decode_and_insert(digest, &bytes)),
        Err(_) => cache.cards.abandon_fetch(digest),
    }
    cache.invalidate();
    drop(cache.catalog());
}
