//! Tells an engine's death from a broken stream or a lost machine, using service discovery.

use std::collections::BTreeMap;
use std::time::Duration;

use starling_ids::{Incarnation, WorkerId};

use crate::catalog::snapshot::{Catalog, CatalogEngine};

/// How long deaths are remembered, and so how long a quarantine or a confinement lasts.
pub const QUARANTINE_DURATION: Duration = Duration::from_secs(600);
/// How long service discovery may take to show that an engine has died, on an overloaded machine.
pub(super) const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(15);
/// How long after its engine a node may stop for both to count as one lost machine.
const MACHINE_LOSS_WINDOW: Duration = Duration::from_secs(5);

/// A worker's engine, in one run of its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EngineRun {
    pub(crate) worker: WorkerId,
    pub(crate) incarnation: Incarnation,
}

/// A possible death of an engine while it ran a request.
#[derive(Debug, Clone)]
pub(super) struct Loss {
    pub(super) engine: EngineRun,
    pub(super) dispatched_at: Duration,
    /// When the attempt ended.
    pub(super) at: Duration,
    /// When the loss is dropped unless it is confirmed.
    pub(super) confirm_by: Duration,
    confirmed_at: Option<Duration>,
}

impl Loss {
    /// Returns the time from dispatch to failure.
    pub(super) fn survived(&self) -> Duration {
        self.at.saturating_sub(self.dispatched_at)
    }

    pub(super) fn is_confirmed(&self) -> bool {
        self.confirmed_at.is_some()
    }

    pub(super) fn confirmed_at(&self) -> Option<Duration> {
        self.confirmed_at
    }

    /// Confirms the loss if the engine has died, and returns whether the loss still counts.
    pub(super) fn review(&mut self, deaths: &EngineDeaths, now: Duration) -> bool {
        if (self.confirmed_at).is_some_and(|at| now >= at + MACHINE_LOSS_WINDOW) {
            return true;
        }

        match deaths.has_died(&self.engine, self.dispatched_at) {
            Some(true) => {
                self.confirmed_at.get_or_insert(now);
                true
            }
            Some(false) => now < self.confirm_by,
            None => false,
        }
    }
}

/// The engine deaths that a request may have caused.
#[derive(Debug, Default)]
pub(super) struct EngineDeaths {
    engines: BTreeMap<(WorkerId, Incarnation), CatalogEngine>,
    latest: BTreeMap<(WorkerId, Incarnation), EngineDeath>,
}

#[derive(Debug)]
struct EngineDeath {
    last_seen_at: Duration,
    is_in_process: bool,
}

impl EngineDeaths {
    pub(super) fn observe(&mut self, catalog: &Catalog, now: Duration) {
        for (key, before) in &self.engines {
            let current = catalog.engines.get(key);
            // A worker can restart between two catalogs, which only its epoch shows.
            if current.is_none_or(|engine| engine.is_down || engine.epoch > before.epoch) {
                let death = EngineDeath {
                    last_seen_at: now,
                    is_in_process: before.is_in_process,
                };
                self.latest.insert(key.clone(), death);
            }
        }

        // This covers earlier deaths too: a machine may stop its engine before its node.
        self.latest.retain(|(worker, incarnation), death| {
            let is_node_alive = catalog.nodes.contains(&(worker.node.clone(), *incarnation));
            (is_node_alive || death.is_in_process) && now < death.last_seen_at + QUARANTINE_DURATION
        });
        self.engines.clone_from(&catalog.engines);
    }

    /// Describes an attempt that ended at `now`. Returns `None` if `engine` was lost with its node.
    pub(super) fn describe_loss(
        &self,
        engine: &EngineRun,
        dispatched_at: Duration,
        now: Duration,
    ) -> Option<Loss> {
        Some(Loss {
            confirmed_at: self.has_died(engine, dispatched_at)?.then_some(now),
            engine: engine.clone(),
            dispatched_at,
            at: now,
            confirm_by: now + CONFIRMATION_TIMEOUT,
        })
    }

    /// Returns whether service discovery shows `engine`'s worker as running.
    pub(super) fn is_up(&self, engine: &EngineRun) -> bool {
        // A node that has restarted has another incarnation.
        let runs = self.engines.iter();
        runs.filter(|((worker, _), _)| *worker == engine.worker)
            .any(|(_, run)| !run.is_down)
    }

    /// Returns whether `engine` has died after `since`, or `None` if it was lost with its node.
    pub(super) fn has_died(&self, engine: &EngineRun, since: Duration) -> Option<bool> {
        let key = (engine.worker.clone(), engine.incarnation);
        let death = self.latest.get(&key);
        let has_died = death.is_some_and(|death| death.last_seen_at > since);
        (has_died || self.engines.contains_key(&key)).then_some(has_died)
    }
}
