//! Holds requests for a model that is scaled to zero until its first worker is routable.
//!
//! While requests wait, the queue notifies the model's planner leader once per second. The
//! repetition covers lost messages and a change of leader.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use starling_ids::ModelId;
use starling_protocol::endpoints;
use starling_protocol::generate::GenerateError;
use starling_router::sharding::rendezvous;
use starling_sdk::Endpoint;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use crate::catalog::cache::CatalogCache;

const NOTIFY_INTERVAL: Duration = Duration::from_secs(1);

/// Bounds on the requests that one gateway holds during cold starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ColdStartLimits {
    /// Maximum time that a request is held.
    pub timeout: Duration,
    /// Maximum held requests across all models.
    pub max_requests: usize,
}

/// A gateway's bounded set of requests that wait for a cold start.
#[derive(Debug)]
pub struct ColdStartQueue {
    catalog_cache: Arc<CatalogCache>,
    limits: ColdStartLimits,
    permits: Semaphore,
    /// Models whose planner was notified within the last [`NOTIFY_INTERVAL`].
    notified_at: Mutex<BTreeMap<ModelId, Instant>>,
}

impl ColdStartQueue {
    pub(super) fn new(catalog_cache: Arc<CatalogCache>, limits: ColdStartLimits) -> Self {
        Self {
            catalog_cache,
            limits,
            permits: Semaphore::new(limits.max_requests),
            notified_at: Mutex::default(),
        }
    }

    /// If `model` is scaled to zero, requests a worker and waits until one is routable. Otherwise
    /// returns immediately.
    ///
    /// # Errors
    /// Returns [`GenerateError::Unavailable`] if the queue is full or the timeout expires. The
    /// worker is requested in both cases.
    pub async fn wait(&self, model: &ModelId) -> Result<(), GenerateError> {
        if !self.catalog_cache.catalog().needs_cold_start(model) {
            return Ok(());
        }
        let Ok(_permit) = self.permits.try_acquire() else {
            self.notify_planner(model).await;
            return Err(GenerateError::Unavailable(format!(
                "model `{model}` is starting, and the gateway already holds {} requests (--cold-start-max-requests)",
                self.limits.max_requests
            )));
        };
        tokio::select! {
            () = self.wait_until_routable(model) => Ok(()),
            never = self.keep_notifying(model) => match never {},
            () = sleep(self.limits.timeout) => Err(GenerateError::Unavailable(format!(
                "model `{model}` did not start within {} s (--cold-start-timeout-secs)",
                self.limits.timeout.as_secs()
            ))),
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
        let endpoint = Endpoint::<ModelId, ()>::new(mesh, endpoints::planner_activate());
        let client = endpoint.client().on_node(leader).deadline(NOTIFY_INTERVAL);
        if let Err(error) = client.unary(model).await {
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
