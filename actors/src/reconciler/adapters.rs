//! Loads the adapters for which requests wait, and unloads those that must leave.

use std::collections::BTreeSet;
use std::time::Duration;

use starling_engine::interface::control::EngineAction;
use starling_metrics::Metric;
use starling_protocol::adapters::{is_on_demand, split_versioned};
use starling_protocol::phase::WorkerPhase;
use tokio::time::{Instant, sleep, timeout};

use super::engine::ControlledEngine;
use crate::worker::adapters::LoadedAdapters;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

pub(super) async fn run(engine: &ControlledEngine) {
    let slots = &engine.adapters;
    loop {
        let guard = engine.change_lock.lock().await;
        let loaded = list_loaded(engine);
        if engine.phase() != WorkerPhase::Serving || loaded.num_slots == 0 {
            slots.interrupt();
        } else if let Some(action) = slots.next_action(&loaded) {
            perform(engine, &action).await;
            continue;
        }

        drop(guard);
        timeout(CHECK_INTERVAL, slots.changed.notified()).await.ok();
    }
}

async fn perform(engine: &ControlledEngine, action: &EngineAction) {
    let started_at = Instant::now();
    match (engine.perform(action.clone()).await, action) {
        (Ok(_), EngineAction::LoadAdapter { .. }) => {
            metrics::histogram!(Metric::AdapterLoadSeconds.name()).record(started_at.elapsed());
        }
        (Ok(_), _) => {}
        (Err(error), _) => {
            tracing::warn!(?action, %error, "failed to change the engine's LoRA adapters");
            metrics::counter!(Metric::ReconcileFailures.name(), "kind" => "adapter").increment(1);
            if let EngineAction::LoadAdapter { name, .. } = action {
                engine.adapters.record_failure(name, &error);
            } else {
                engine.adapters.interrupt();
                sleep(CHECK_INTERVAL).await;
            }
        }
    }
}

fn list_loaded(engine: &ControlledEngine) -> LoadedAdapters {
    let state = engine.workers[0].state();
    let names = state.adapters().keys().filter(|name| is_on_demand(name));
    let names: BTreeSet<_> = names.cloned().collect();

    let desired = engine.store.get();
    let is_retired = |versioned: &&String| {
        let (name, digest) = split_versioned(versioned).unwrap_or_default();
        let registered = desired.adapters.get(name);
        registered.is_none_or(|adapter| adapter.digest != digest)
    };
    LoadedAdapters {
        retired: names.iter().filter(is_retired).cloned().collect(),
        names,
        num_slots: state.num_adapter_slots() as usize,
    }
}
