//! Decides an engine's next step in a weight update.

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
                })
            })
            .collect()
    }

    /// No update waits for a worker that is down or draining. It catches up when it returns.
    pub(super) fn is_present(&self) -> bool {
        !matches!(self.phase, WorkerPhase::Down | WorkerPhase::Draining)
    }

    /// Returns whether the worker has yet to serve the desired weights, and can be expected to.
    pub(super) fn is_pending(&self, update: &WeightUpdate) -> bool {
        let desired = update.desired();
        let can_load = desired.source != WeightsSource::Trainer
            && (update.is_running() || self.error.is_none());
        let is_behind = match self.tag {
            Some(tag) if tag == desired.tag => self.phase == WorkerPhase::Updating,
            Some(_) => can_load,
            None => false,
        };
        self.is_present() && (is_behind || self.ticket.is_some())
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
    /// `workers` are all workers of the model.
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

/// Returns the final state of an update for which no worker has anything left to do.
pub(super) fn conclude(update: &WeightUpdate, workers: &[WorkerProgress]) -> Option<WeightUpdate> {
    if update.stage != UpdateStage::Loading
        || workers.iter().any(|worker| worker.is_pending(update))
    {
        return None;
    }

    let mut present = workers
        .iter()
        .filter(|worker| worker.is_present())
        .peekable();
    present.peek()?;
    Some(
        if present.any(|worker| worker.tag == Some(update.target.tag)) {
            update.at_stage(UpdateStage::Complete)
        } else {
            update.failed("no worker has the new weights".to_owned())
        },
    )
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

        peers[0].error = Some("the files are gone".to_owned());
        assert_eq!(step(&update, NEW, None, &peers), Step::Load);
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
