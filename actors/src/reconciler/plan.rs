//! Decides an engine's next step in a weight update, and how the update ends.

use std::time::Duration;

use itertools::Itertools;
use serde::{Deserialize, Serialize};
use starling_cluster::discovery::{InstanceKind, Snapshot};
use starling_ids::{ModelId, NodeId, WorkerId};
use starling_protocol::disagg::WorkerRole;
use starling_protocol::phase::WorkerPhase;
use starling_protocol::status::WorkerStatus;
use starling_protocol::weights::{UpdateStage, WeightUpdate, WeightsSource, WeightsTag};

use crate::catalog::builder::worker_id;

/// What a worker has published of its weights.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerProgress {
    /// The worker. Those of one node share an engine.
    pub worker: WorkerId,
    /// The kind of engine, such as `vllm`.
    pub engine: String,
    /// What the worker is doing.
    pub phase: WorkerPhase,
    /// The weights that it has. `None` if they cannot be updated.
    pub tag: Option<WeightsTag>,
    /// Identifies its pause for a trainer.
    pub ticket: Option<u64>,
    /// Why it cannot reach its desired state.
    pub error: Option<String>,
    /// The ID and stage of the update that `error` is about.
    pub failed_update: Option<(u64, UpdateStage)>,
    /// Identifies the weights with which its engine started, if known.
    pub startup_weights: Option<String>,
}

impl WorkerProgress {
    /// Lists the workers of `model`.
    pub(super) fn list(snapshot: &Snapshot, model: &ModelId) -> Vec<Self> {
        let instances = snapshot.instances(InstanceKind::Worker);
        instances
            .filter(|(_, instance)| instance.model.as_ref() == Some(model))
            .filter_map(|(view, instance)| {
                let status = WorkerStatus::decode(&instance.status).ok()?;
                Some(Self {
                    worker: worker_id(view, instance)?,
                    engine: status.engine,
                    phase: status.phase,
                    tag: status.weights_tag,
                    ticket: status.pause_ticket,
                    error: status.reconcile_error,
                    failed_update: status.failed_update,
                    startup_weights: status.startup_weights,
                })
            })
            .collect()
    }

    /// Lists the workers of `model` that take part in `update`.
    pub(super) fn list_for(
        snapshot: &Snapshot,
        model: &ModelId,
        update: &WeightUpdate,
    ) -> Vec<Self> {
        let mut workers = Self::list(snapshot, model);
        workers.retain(|worker| update.applies_to(worker.startup_weights.as_deref()));
        workers
    }

    fn has_failed(&self, update: &WeightUpdate) -> bool {
        self.failed_update == Some((update.id, update.stage))
    }

    /// Returns whether the worker has loaded and tested the target.
    fn has_target(&self, update: &WeightUpdate) -> bool {
        self.tag == Some(update.target.tag)
            && self.is_present()
            && !self.is_pending(update)
            && !self.has_failed(update)
    }

    /// No update waits for a worker that is down or draining. It catches up when it returns.
    pub(super) fn is_present(&self) -> bool {
        !matches!(self.phase, WorkerPhase::Down | WorkerPhase::Draining)
    }

    /// Returns whether the worker has yet to serve the desired weights, and can be expected to.
    pub(super) fn is_pending(&self, update: &WeightUpdate) -> bool {
        let desired = update.desired();
        let is_behind = match self.tag {
            Some(tag) if tag == desired.tag => self.phase == WorkerPhase::Updating,
            Some(_) => desired.source != WeightsSource::Trainer,
            None => false,
        };
        self.is_present()
            && update.applies_to(self.startup_weights.as_deref())
            && !self.has_failed(update)
            && (is_behind || self.ticket.is_some())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Serve,
    /// Pause for the trainer, or stay paused.
    Pause,
    /// Name the trainer's tensors as the target.
    Commit,
    /// Load the desired weights.
    Load,
    /// The engine has weights that must not be served, and no way to get others.
    StayOut,
}

/// An engine as its own node sees it.
pub(super) struct LocalEngine<'a> {
    pub(super) node: &'a NodeId,
    pub(super) tag: WeightsTag,
    pub(super) ticket: Option<u64>,
}

impl LocalEngine<'_> {
    /// `workers` are all that take part in `update`.
    pub(super) fn next_step(&self, update: &WeightUpdate, workers: &[WorkerProgress]) -> Step {
        let has_ticket =
            self.ticket.is_some() && update.tickets.get(self.node) == self.ticket.as_ref();
        let may_serve = update.accepts(self.tag);
        let desired = update.desired();
        let can_load = desired.source != WeightsSource::Trainer;
        let has_tensors = has_ticket && self.tag == WeightsTag::UNKNOWN;
        let is_before =
            |other: &WorkerProgress| other.worker.node < *self.node && other.is_pending(update);

        // An engine that stops while loading would fail the update for all workers.
        let own = workers.iter().filter(|own| own.worker.node == *self.node);
        let phase = own.map(|own| own.phase).all_equal_value().ok();
        let skips_load = !can_load || phase == Some(WorkerPhase::Draining);

        match update.stage {
            // A trainer may send only some tensors, so the rest must be current.
            UpdateStage::Pausing if may_serve || !can_load => Step::Pause,
            UpdateStage::Paused if has_ticket => Step::Pause,
            UpdateStage::Loading | UpdateStage::Complete if has_tensors => Step::Commit,
            _ if self.tag == desired.tag => Step::Serve,
            _ if skips_load && may_serve => Step::Serve,
            _ if skips_load => Step::StayOut,
            _ if may_serve && update.is_rolling && workers.iter().any(is_before) => Step::Serve,
            _ if may_serve && find_fatal_failure(update, workers).is_some() => Step::Serve,
            _ => Step::Load,
        }
    }
}

/// Returns whether a worker may run requests for the weights `tag`, and cannot prefill them.
pub(super) fn needs_prefill(status: &WorkerStatus, tag: WeightsTag) -> bool {
    (status.phase == WorkerPhase::Serving || status.is_finishing)
        && status.is_single_phase
        && status.role == WorkerRole::Decode
        && status.weights_tag == Some(tag)
}

/// Returns a worker whose failure ends the update. Once one worker has shown that the new weights
/// are good, a failure removes only the worker that has it.
fn find_fatal_failure<'a>(
    update: &WeightUpdate,
    workers: &'a [WorkerProgress],
) -> Option<&'a WorkerProgress> {
    let may_succeed = |worker: &WorkerProgress| {
        worker.has_target(update) || (!update.is_rolling && worker.is_pending(update))
    };
    let is_fatal = match update.stage {
        UpdateStage::Pausing | UpdateStage::Paused => true,
        UpdateStage::Loading => !workers.iter().any(may_succeed),
        UpdateStage::Failed | UpdateStage::Complete => false,
    };
    let mut workers = workers.iter();
    workers.find(|worker| is_fatal && worker.has_failed(update))
}

/// Returns the final state of an update that has failed, or for which no worker has anything left
/// to do.
pub(super) fn conclude(update: &WeightUpdate, workers: &[WorkerProgress]) -> Option<WeightUpdate> {
    if let Some(WorkerProgress { worker, error, .. }) = find_fatal_failure(update, workers) {
        let error = error.as_deref().unwrap_or_default();
        return Some(update.failed(format!("{}: {error}", worker.node)));
    }

    let is_finished = update.stage == UpdateStage::Loading
        && workers.iter().any(WorkerProgress::is_present)
        && !workers.iter().any(|worker| worker.is_pending(update));
    is_finished.then(|| {
        if workers.iter().any(|worker| worker.has_target(update)) {
            update.at_stage(UpdateStage::Complete)
        } else {
            update.failed("no worker has the new weights".to_owned())
        }
    })
}

/// Enforces [`WeightUpdate::timeout_secs`].
#[derive(Debug, Default)]
pub(super) struct ProgressTimer {
    /// The update's ID, its stage and the number of workers that are done, and when they last grew.
    furthest: Option<((u64, UpdateStage, usize), Duration)>,
}

impl ProgressTimer {
    /// Returns the failed update if it has made no progress for too long.
    pub(super) fn check(
        &mut self,
        update: &WeightUpdate,
        workers: &[WorkerProgress],
        now: Duration,
    ) -> Option<WeightUpdate> {
        let is_done =
            |worker: &&WorkerProgress| worker.has_target(update) || worker.has_failed(update);
        let progress = (
            update.id,
            update.stage,
            workers.iter().filter(is_done).count(),
        );
        self.furthest.take_if(|(furthest, _)| progress > *furthest);
        let (_, since) = *self.furthest.get_or_insert((progress, now));

        let problem = match update.stage {
            UpdateStage::Paused => "the trainer did not commit",
            _ => "a worker did not finish its requests and switch",
        };
        (now.saturating_sub(since).as_secs() >= update.timeout_secs.into())
            .then(|| update.failed(format!("{problem} within the update's timeout")))
    }
}

#[cfg(test)]
mod tests {
    use starling_protocol::weights::UpdateStage::{Complete, Failed, Loading, Paused, Pausing};

    use super::*;
    use crate::test_harness::{NEW_WEIGHTS as NEW, rolling_update};

    const OLD: WeightsTag = WeightsTag { version: 0, id: 0 };
    const UNKNOWN: WeightsTag = WeightsTag::UNKNOWN;
    const TICKET: u64 = 5;

    fn worker(node: &str, tag: WeightsTag, phase: WorkerPhase) -> WorkerProgress {
        WorkerProgress {
            worker: WorkerId {
                node: NodeId::new(node).unwrap(),
                index: 0,
            },
            engine: "vllm".to_owned(),
            phase,
            tag: Some(tag),
            ticket: None,
            error: None,
            failed_update: None,
            startup_weights: None,
        }
    }

    fn failed_worker(node: &str, update: &WeightUpdate) -> WorkerProgress {
        WorkerProgress {
            error: Some("the disk is full".to_owned()),
            failed_update: Some((update.id, update.stage)),
            ..worker(node, UNKNOWN, WorkerPhase::Updating)
        }
    }

    fn trainer_update(stage: UpdateStage) -> WeightUpdate {
        let mut update = rolling_update(stage);
        update.is_rolling = false;
        update.target.source = WeightsSource::Trainer;
        update.tickets.insert(NodeId::new("b").unwrap(), TICKET);
        update
    }

    /// Returns the next step of node `b`.
    fn step(
        update: &WeightUpdate,
        tag: WeightsTag,
        ticket: Option<u64>,
        peers: &[WorkerProgress],
    ) -> Step {
        let node = &NodeId::new("b").unwrap();
        LocalEngine { node, tag, ticket }.next_step(update, peers)
    }

    #[test]
    fn rolling_update_waits_until_the_earlier_nodes_serve_again() {
        for (peer, expected) in [
            (worker("a", OLD, WorkerPhase::Serving), Step::Serve),
            (worker("a", NEW, WorkerPhase::Updating), Step::Serve),
            (worker("a", NEW, WorkerPhase::Serving), Step::Load),
            (worker("a", OLD, WorkerPhase::Down), Step::Load),
            (worker("a", OLD, WorkerPhase::Draining), Step::Load),
            (worker("b", OLD, WorkerPhase::Serving), Step::Load),
            (worker("b", OLD, WorkerPhase::Draining), Step::Serve),
            (worker("c", OLD, WorkerPhase::Serving), Step::Load),
        ] {
            let peers = [peer];
            assert_eq!(
                step(&rolling_update(Loading), OLD, None, &peers),
                expected,
                "{peers:?}"
            );
        }
    }

    #[test]
    fn only_a_serving_engine_in_a_rolling_update_waits_for_its_turn() {
        let peers = [worker("a", OLD, WorkerPhase::Serving)];
        let mut update = rolling_update(Loading);
        assert_eq!(step(&update, UNKNOWN, None, &peers), Step::Load);
        assert_eq!(
            step(&update.at_stage(Complete), OLD, None, &peers),
            Step::Load
        );

        update.is_rolling = false;
        assert_eq!(step(&update, OLD, None, &peers), Step::Load);
    }

    #[test]
    fn only_a_worker_that_cannot_catch_up_is_excluded() {
        assert!(trainer_update(Complete).excludes(OLD));
        assert!(!trainer_update(Complete).excludes(NEW));
        assert!(!trainer_update(Loading).excludes(UNKNOWN));
        assert!(!rolling_update(Complete).excludes(OLD));
    }

    #[test]
    fn decoder_needs_its_prefill_worker_until_it_has_finished() {
        let mut status = WorkerStatus {
            phase: WorkerPhase::Serving,
            role: WorkerRole::Decode,
            is_single_phase: true,
            weights_tag: Some(OLD),
            ..WorkerStatus::default()
        };
        assert!(needs_prefill(&status, OLD) && !needs_prefill(&status, NEW));

        status.phase = WorkerPhase::Updating;
        assert!(!needs_prefill(&status, OLD));
        status.is_finishing = true;
        assert!(needs_prefill(&status, OLD));
    }

    #[test]
    fn rollback_skips_a_node_that_cannot_roll_back() {
        let update = rolling_update(Failed);
        let mut peers = [worker("a", NEW, WorkerPhase::Serving)];
        assert_eq!(step(&update, NEW, None, &peers), Step::Serve);

        peers[0].failed_update = Some((update.id, Loading));
        assert_eq!(step(&update, NEW, None, &peers), Step::Serve);
        peers[0].failed_update = Some((update.id, Failed));
        assert_eq!(step(&update, NEW, None, &peers), Step::Load);
    }

    #[test]
    fn failure_of_the_first_worker_ends_a_rolling_update_before_another_loads() {
        let update = rolling_update(Loading);
        let workers = [
            failed_worker("a", &update),
            worker("b", OLD, WorkerPhase::Serving),
        ];

        assert_eq!(step(&update, OLD, None, &workers), Step::Serve);
        let error = conclude(&update, &workers).unwrap().error;
        assert_eq!(error.as_deref(), Some("a: the disk is full"));
    }

    #[test]
    fn failure_beside_a_success_removes_only_its_worker() {
        let mut update = rolling_update(Loading);
        let mut workers = [
            failed_worker("a", &update),
            worker("b", NEW, WorkerPhase::Serving),
        ];
        assert_eq!(conclude(&update, &workers).unwrap().stage, Complete);

        update.is_rolling = false;
        workers[1].phase = WorkerPhase::Updating;
        assert_eq!(conclude(&update, &workers), None);
        workers[1] = failed_worker("b", &update);
        assert_eq!(conclude(&update, &workers).unwrap().stage, Failed);
    }

    #[test]
    fn update_does_not_wait_for_an_engine_that_started_from_another_checkpoint() {
        let mut update = rolling_update(Complete);
        update.base = Some("first-run".to_owned());
        let mut worker = worker("a", OLD, WorkerPhase::Serving);

        for (startup_weights, expected) in [("first-run", true), ("next-run", false)] {
            worker.startup_weights = Some(startup_weights.to_owned());
            assert_eq!(worker.is_pending(&update), expected);
        }
    }

    #[test]
    fn timeout_starts_again_with_each_worker_that_is_done() {
        let update = rolling_update(Loading);
        let mut workers = ["a", "b"].map(|node| worker(node, OLD, WorkerPhase::Serving));
        let mut timer = ProgressTimer::default();
        let at = Duration::from_secs;

        assert_eq!(timer.check(&update, &workers, at(0)), None);
        workers[0].tag = Some(NEW);
        assert_eq!(timer.check(&update, &workers, at(599)), None);
        assert_eq!(timer.check(&update, &workers, at(1_198)), None);
        assert_eq!(
            timer.check(&update, &workers, at(1_199)).unwrap().stage,
            Failed
        );
    }

    #[test]
    fn tensors_are_committed_only_with_the_ticket_that_the_trainer_knows() {
        for (stage, tag, ticket, expected) in [
            (Pausing, OLD, None, Step::Pause),
            (Pausing, UNKNOWN, None, Step::Load),
            (Paused, UNKNOWN, Some(TICKET), Step::Pause),
            (Paused, OLD, None, Step::Serve),
            (Loading, UNKNOWN, Some(TICKET), Step::Commit),
            (Loading, UNKNOWN, Some(TICKET + 1), Step::StayOut),
            (Loading, OLD, Some(TICKET), Step::Serve),
            (Loading, OLD, None, Step::Serve),
            (Complete, UNKNOWN, Some(TICKET), Step::Commit),
            (Complete, OLD, None, Step::StayOut),
            (Failed, UNKNOWN, Some(TICKET), Step::Load),
            (Failed, OLD, Some(TICKET), Step::Serve),
        ] {
            let found = step(&trainer_update(stage), tag, ticket, &[]);
            assert_eq!(found, expected, "{stage} {tag} {ticket:?}");
        }
    }

    #[test]
    fn engine_without_tensors_loads_the_committed_checkpoint() {
        let mut update = trainer_update(Loading);
        update.target = rolling_update(Loading).target;

        assert_eq!(step(&update, OLD, Some(TICKET), &[]), Step::Load);
        assert_eq!(step(&update, UNKNOWN, Some(TICKET), &[]), Step::Commit);
    }

    #[test]
    fn update_completes_when_all_present_workers_serve_the_target() {
        for (tag, phase, expected) in [
            (OLD, WorkerPhase::Serving, None),
            (NEW, WorkerPhase::Updating, None),
            (NEW, WorkerPhase::Serving, Some(Complete)),
            (OLD, WorkerPhase::Down, Some(Complete)),
        ] {
            let workers = [
                worker("a", NEW, WorkerPhase::Serving),
                worker("b", tag, phase),
            ];
            let concluded = conclude(&rolling_update(Loading), &workers);
            assert_eq!(concluded.map(|update| update.stage), expected);
            assert_eq!(conclude(&rolling_update(Failed), &workers), None);
        }
        assert_eq!(conclude(&rolling_update(Loading), &[]), None);
    }

    #[test]
    fn commit_fails_if_every_engine_has_lost_the_tensors() {
        let update = trainer_update(Loading);
        let mut workers = [worker("b", OLD, WorkerPhase::Serving)];
        assert_eq!(conclude(&update, &workers).unwrap().stage, Failed);

        workers[0].ticket = Some(TICKET);
        assert_eq!(conclude(&update, &workers), None);
    }
}
