//! Counts the requests that a drain must wait for, and holds what each of them borrows.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use starling_protocol::adapters::split_versioned;
use starling_protocol::generate::GenerateSpec;
use tokio::sync::watch;

use super::WorkerContext;
use crate::desired_state::DesiredStore;
use crate::worker::adapters::{AdapterError, AdapterLease};
use crate::worker::kv_pool::recent_prompts::RunningPrompt;
use crate::worker::state::Hold;

/// How long after a request has ended its client may send the next part of the response.
const CONTINUATION_DELAY: Duration = Duration::from_millis(500);

/// The requests that are admitted or being admitted. Only an [`InFlightGuard`] changes their count.
#[derive(Debug, Default)]
pub(crate) struct InFlight(watch::Sender<RequestCount>);

#[derive(Debug, Default)]
pub(crate) struct RequestCount {
    count: u64,
    last_ended_at: Option<Instant>,
}

impl InFlight {
    pub(super) fn count(&self) -> u64 {
        self.0.borrow().count
    }

    /// Returns a receiver that is notified whenever a request begins or ends.
    pub(crate) fn subscribe(&self) -> watch::Receiver<RequestCount> {
        self.0.subscribe()
    }

    /// Waits until no request is in flight.
    pub(crate) async fn wait_idle(&self) {
        // The sender of the watch lives in `self`, so waiting cannot fail.
        let mut requests = self.subscribe();
        requests.wait_for(|requests| requests.count == 0).await.ok();
    }

    pub(super) fn continuation_window(&self) -> Option<Duration> {
        let idle_time = self.0.borrow().last_ended_at?.elapsed();
        (idle_time < CONTINUATION_DELAY).then(|| CONTINUATION_DELAY - idle_time)
    }
}

/// Counts a request as in flight until dropped.
#[derive(Debug)]
pub(crate) struct InFlightGuard {
    worker: Arc<WorkerContext>,
    prompt: Option<RunningPrompt>,
    adapter: Arc<OnceLock<AdapterLease>>,
}

impl InFlightGuard {
    pub(crate) fn new(worker: &Arc<WorkerContext>) -> Self {
        worker
            .in_flight
            .0
            .send_modify(|requests| requests.count += 1);
        Self {
            worker: worker.clone(),
            prompt: None,
            adapter: Arc::default(),
        }
    }

    /// Keeps the request's on-demand adapter loaded. If the request must wait for that, returns the
    /// future to await before it is submitted.
    pub(in crate::worker) fn lease_adapter(
        &self,
        spec: &GenerateSpec,
        priority: i32,
    ) -> Option<impl Future<Output = Result<(), AdapterError>> + use<>> {
        let versioned = spec.adapter.clone()?;
        let (name, _) = split_versioned(&versioned)?;
        let slots = self.worker.adapter_slots.get()?.clone();
        if let Some(lease) = slots.try_acquire(&versioned, priority)
            && self.worker.state().adapters().contains_key(&versioned)
        {
            self.adapter.get_or_init(|| lease);
            return None;
        }

        let desired = self.worker.mesh.extension::<DesiredStore>().get();
        let registered = desired.adapters.get(name).cloned();
        let held = self.adapter.clone();
        Some(async move {
            let lease = slots.acquire(&versioned, priority, registered).await?;
            held.get_or_init(|| lease);
            Ok(())
        })
    }

    /// Returns whether the engine waits for its requests to leave before it sleeps or loads weights,
    /// or a more urgent request waits for this one's adapter slot.
    pub(in crate::worker) fn should_preempt(&self) -> bool {
        if self.adapter.get().is_some_and(AdapterLease::should_preempt) {
            return true;
        }

        let state = self.worker.state.borrow();
        match state.hold() {
            Some(Hold::Asleep) => true,
            Some(Hold::Finishing) => state.continues_across_weights,
            _ => false,
        }
    }

    /// Remembers the request's prompt, so that its blocks can be given to peers.
    pub(in crate::worker) fn record_prompt(&mut self, spec: &GenerateSpec, is_moved: bool) {
        let worker = &self.worker;
        if let Some(kv) = worker.kv_pool.get()
            && worker.model.transfer_support(spec).blocks
        {
            let mut prompts = kv.recent_prompts.lock();
            self.prompt = prompts.record(spec, is_moved, Instant::now());
        }
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        // A drain that sees the new count must find the prompt idle.
        self.prompt = None;
        self.worker.in_flight.0.send_modify(|requests| {
            requests.count -= 1;
            requests.last_ended_at = Some(Instant::now());
        });
    }
}
