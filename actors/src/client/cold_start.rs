//! Requests the first worker of a model that is scaled to zero or asleep.
//!
//! While requests wait, the activator notifies the model's planner leader once per second. The
//! repetition covers lost messages and a change of leader.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use starling_ids::ModelId;
use starling_protocol::routing::RouteRequest;
use tokio::time::{Instant, sleep, timeout};

use crate::catalog::cache::CatalogCache;
use crate::planner::PlannerMessage;
use crate::reconciler::set_asleep;
use crate::router::sharding::rendezvous;

const NOTIFY_INTERVAL: Duration = Duration::from_secs(1);

/// Asks planners to start models that are scaled to zero.
#[derive(Debug)]
pub struct ModelActivator {
    catalog_cache: Arc<CatalogCache>,
    /// Models whose planner or worker was notified within the last [`NOTIFY_INTERVAL`].
    notified_at: Mutex<BTreeMap<ModelId, Instant>>,
}

impl ModelActivator {
    pub(super) fn new(catalog_cache: Arc<CatalogCache>) -> Self {
        Self {
            catalog_cache,
            notified_at: Mutex::default(),
        }
    }

    /// If `model` is scaled to zero, requests a worker and returns a future that repeats the
    /// request until the model can serve. If it is paused, the future waits for the pause to end. The
    /// caller must bound either wait.
    pub async fn activate(self: Arc<Self>, model: ModelId) -> Option<BoxFuture<'static, ()>> {
        if self.catalog_cache.catalog().is_paused(&model) {
            return Some(Box::pin(
                async move { self.wait_while_paused(&model).await },
            ));
        }
        if !self.catalog_cache.catalog().needs_cold_start(&model) {
            return None;
        }
        self.notify_planner(&model).await;
        Some(Box::pin(async move {
            tokio::select! {
                () = self.wait_until_routable(&model) => {}
                never = self.keep_notifying(&model) => match never {},
            }
        }))
    }

    async fn wait_while_paused(&self, model: &ModelId) {
        let mut changes = self.catalog_cache.watch();
        while self.catalog_cache.catalog().is_paused(model) {
            self.wake(model, None).await;
            if let Ok(Err(_)) = timeout(NOTIFY_INTERVAL, changes.changed()).await {
                return;
            }
        }
    }

    /// Wakes the sleeping worker that fits `request` best.
    pub(super) async fn wake(&self, model: &ModelId, request: Option<&RouteRequest>) {
        let catalog = self.catalog_cache.catalog();
        let best = catalog.sleepers(model).max_by_key(|(version, worker)| {
            let is_allowed = request?.constraints.allows(&worker.id, &worker.attributes);
            Some((is_allowed, *version == request?.model.version))
        });

        let due = best.filter(|_| self.claim_notification(model));
        if let Some((_, worker)) = due {
            let sent = Box::pin(set_asleep(self.catalog_cache.mesh(), &worker.id, false));
            if let Err(error) = sent.await {
                tracing::debug!(worker = %worker.id, %error, "failed to wake a worker");
            }
        }
    }

    /// Keeps waiting if the model is no longer advertised, because its router may be restarting.
    async fn wait_until_routable(&self, model: &ModelId) {
        let mut changes = self.catalog_cache.watch();
        while !self.catalog_cache.catalog().serves(model) && changes.changed().await.is_ok() {}
    }

    async fn keep_notifying(&self, model: &ModelId) -> Infallible {
        loop {
            self.notify_planner(model).await;
            sleep(NOTIFY_INTERVAL).await;
        }
    }

    /// Notifies the planner leader, unless another request has just done so.
    async fn notify_planner(&self, model: &ModelId) {
        if !self.claim_notification(model) {
            return;
        }
        let routers = self.catalog_cache.catalog().live_routers().to_vec();
        let ranking = rendezvous::rank_routers(model, 0, routers);
        let Some(leader) = ranking.first() else {
            return;
        };
        let mesh = self.catalog_cache.mesh();
        let message = |reply| PlannerMessage::Activate(model.clone(), reply);
        if let Err(error) = mesh.call(leader, message, NOTIFY_INTERVAL).await {
            tracing::debug!(%model, %leader, %error, "failed to request a cold start");
        }
    }

    fn claim_notification(&self, model: &ModelId) -> bool {
        let mut notified_at = self.notified_at.lock();
        notified_at.retain(|_, at| at.elapsed() < NOTIFY_INTERVAL);
        let is_due = !notified_at.contains_key(model);
        if is_due {
            notified_at.insert(model.clone(), Instant::now());
        }
        is_due
    }
}
