//! Limits the text that one tenant has engines render at a time.
//!
//! An engine renders chats in order of arrival, so a tenant's backlog must wait in the gateway,
//! where it delays no other tenant.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use starling_ids::ModelId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Two prompts of 100,000 tokens, so that one tenant can keep an engine's renderer busy.
const BYTES_PER_WORKER: usize = 1 << 20;
/// The cost of the shortest chat. Keeps a tenant within the renderings that routers do not queue.
const MIN_COST_BYTES: usize = BYTES_PER_WORKER / 8;

#[derive(Debug, Default)]
pub(crate) struct RenderLimiter(Mutex<HashMap<(String, ModelId), Weak<Semaphore>>>);

impl RenderLimiter {
    /// Waits until `tenant` may send `bytes` to one of the model's `num_workers`.
    pub(crate) async fn acquire(
        &self,
        tenant: &str,
        model: &ModelId,
        bytes: usize,
        num_workers: usize,
    ) -> OwnedSemaphorePermit {
        let cost = bytes.clamp(MIN_COST_BYTES, BYTES_PER_WORKER) / num_workers.max(1);
        let semaphore = self.semaphore((tenant.to_owned(), model.clone()));
        let acquired = semaphore.acquire_many_owned(cost as u32).await;
        acquired.expect("the semaphore is never closed")
    }

    fn semaphore(&self, key: (String, ModelId)) -> Arc<Semaphore> {
        let mut semaphores = self.0.lock();
        if let Some(semaphore) = semaphores.get(&key).and_then(Weak::upgrade) {
            return semaphore;
        }

        let semaphore = Arc::new(Semaphore::new(BYTES_PER_WORKER));
        semaphores.retain(|_, other| other.strong_count() > 0);
        semaphores.insert(key, Arc::downgrade(&semaphore));
        semaphore
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn tenant_gets_one_huge_rendering_per_worker_and_delays_no_other_tenant() {
        let limiter = RenderLimiter::default();
        let model = ModelId::new("m").unwrap();
        let acquire = |tenant| limiter.acquire(tenant, &model, 8 << 20, 2).now_or_never();

        let running = [acquire("a").unwrap(), acquire("a").unwrap()];
        assert!(acquire("a").is_none());
        assert!(acquire("b").is_some());

        drop(running);
        assert!(acquire("a").is_some());
    }
}
