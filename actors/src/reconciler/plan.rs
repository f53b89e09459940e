//! Decides an engine's next step in a weight update, and how the update ends.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use itertools::Itertools;
use serde::{Deserialize, Serialize};
use starling_cluster::discovery::{InstanceKind, Snapshot};
use starling_ids::{ModelId, NodeId, WorkerId};
use starling_protocol::disagg::WorkerRole;
use starling_protocol::phase::WorkerPhase;
use starling_protocol::status::WorkerStatus;
use starling_protocol::weights::{ProbeOutput, UpdateStage, WeightUpdate, WeightsTag};

use crate::catalog::builder::worker_id;

/// How long a worker has to report that its load has timed out, which then removes only that worker.
const REPORT_DELAY: Duration = Duration::from_secs(5);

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
    /// Why it cannot reach its desired state.
    pub error: Option<String>,
    /// The ID and stage of the update that `error` is about.
    pub failed_update: Option<(u64, UpdateStage)>,
    /// Identifies the weights with which its engine started, if known.
    pub startup_weights: Option<String>,
    #[serde(skip)]
    model_config: Option<String>,
    #[serde(skip)]
    weights_epoch: Option<String>,
    #[serde(skip)]
    probe: ProbeOutput,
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
                    error: status.reconcile_error,
                    failed_update: status.failed_update,
                    startup_weights: status.startup_weights,
                    model_config: status.model_config,
                    weights_epoch: status.weights_epoch,
                    probe: status.probe,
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

    /// Returns whether the engine has weights that a trainer sent, which no rollback could restore.
    pub(super) fn has_trainers_weights(&self) -> bool {
        self.tag == Some(WeightsTag::default())
            && self.startup_weights.is_some()
            && self.weights_epoch != self.startup_weights
    }

    /// No update waits for a worker that is down or draining. It catches up when it returns.
    pub(super) fn is_present(&self) -> bool {
        !matches!(self.phase, WorkerPhase::Down | WorkerPhase::Draining)
    }

    /// Returns whether the worker has yet to serve the desired weights, and can be expected to.
    pub(super) fn is_pending(&self, update: &WeightUpdate) -> bool {
        let is_behind = |tag| tag != update.desired().tag || self.phase == WorkerPhase::Updating;
        self.is_present()
            && update.applies_to(self.startup_weights.as_deref())
            && !self.has_failed(update)
            && self.tag.is_some_and(is_behind)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Serve,
    /// Load the desired weights.
    Load,
    /// The engine has weights that must not be served, and loads no others while it drains.
    StayOut,
}

/// Decides for the engine of `node`, which has the weights `tag`. `workers` are all that take part.
pub(super) fn next_step(
    node: &NodeId,
    tag: WeightsTag,
    update: &WeightUpdate,
    workers: &[WorkerProgress],
) -> Step {
    // An engine that stops while loading would fail the update for all workers.
    let own = workers.iter().filter(|own| own.worker.node == *node);
    let is_draining =
        own.map(|own| own.phase).all_equal_value().ok() == Some(WorkerPhase::Draining);

    let is_before = |other: &WorkerProgress| other.worker.node < *node && other.is_pending(update);
    let should_wait = is_draining
        || (update.is_rolling && workers.iter().any(is_before))
        || find_fatal_failure(update, workers).is_some();

    if tag == update.desired().tag || (should_wait && update.accepts(tag)) {
        Step::Serve
    } else if is_draining {
        Step::StayOut
    } else {
        Step::Load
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
    let is_fatal = update.is_running() && !workers.iter().any(may_succeed);
    let mut workers = workers.iter();
    workers.find(|worker| is_fatal && worker.has_failed(update))
}

/// Returns two nodes that have loaded the target with the same configuration, and different results.
fn find_disagreement<'a>(
    update: &WeightUpdate,
    workers: &'a [WorkerProgress],
) -> Option<[&'a NodeId; 2]> {
    let mut first_by_config = BTreeMap::new();
    let mut tested = workers.iter().filter(|worker| {
        update.is_running() && worker.has_target(update) && !worker.probe.0.is_empty()
    });

    tested.find_map(|worker| {
        let first = *first_by_config
            .entry(&worker.model_config)
            .or_insert(worker);
        let nodes = [&first.worker.node, &worker.worker.node];
        (!first.probe.agrees_with(&worker.probe)).then_some(nodes)
    })
}

/// Returns whether the engine of `node`, which catches up with `tag`, disagrees with all of the
/// comparable workers that have tested those weights.
pub(super) fn is_outlier(
    node: &NodeId,
    tag: WeightsTag,
    probe: &ProbeOutput,
    workers: &[WorkerProgress],
) -> bool {
    let own = workers.iter().find(|own| own.worker.node == *node);
    let is_comparable = |peer: &&WorkerProgress| {
        peer.tag == Some(tag)
            && !peer.probe.0.is_empty()
            && own.is_some_and(|own| own.model_config == peer.model_config)
    };

    let mut peers = workers.iter().filter(is_comparable).peekable();
    peers.peek().is_some() && !peers.any(|peer| peer.probe.agrees_with(probe))
}

/// Returns the final state of an update that has failed, or for which no worker has anything left
/// to do.
pub(super) fn conclude(update: &WeightUpdate, workers: &[WorkerProgress]) -> Option<WeightUpdate> {
    if let Some(WorkerProgress { worker, error, .. }) = find_fatal_failure(update, workers) {
        let error = error.as_deref().unwrap_or_default();
        return Some(update.failed(format!("{}: {error}", worker.node)));
    }

    if let Some([one, other]) = find_disagreement(update, workers) {
        let error = format!(
            "{one} and {other} give different output with the new weights; compare their engines' flags and releases"
        );
        return Some(update.failed(error));
    }

    let is_finished = update.is_running()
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
    update_id: u64,
    /// The nodes that have begun to load in this update. Like `done`, it keeps those that have left.
    loading: BTreeSet<NodeId>,
    done: BTreeSet<NodeId>,
    progressed_at: Duration,
}

impl ProgressTimer {
    /// Returns the failed update if it has made no progress for too long.
    pub(super) fn check(
        &mut self,
        update: &WeightUpdate,
        workers: &[WorkerProgress],
        now: Duration,
    ) -> Option<WeightUpdate> {
        if self.update_id != update.id {
            *self = Self {
                update_id: update.id,
                progressed_at: now,
                ..Self::default()
            };
        }

        let mut grace = Duration::ZERO;
        for worker in workers {
            let nodes = if worker.has_target(update) || worker.has_failed(update) {
                &mut self.done
            } else if worker.tag == Some(WeightsTag::UNKNOWN) && worker.is_pending(update) {
                grace = REPORT_DELAY;
                &mut self.loading
            } else {
                continue;
            };
            if nodes.insert(worker.worker.node.clone()) {
                self.progressed_at = now;
            }
        }

        let problem = "a worker did not finish its requests and switch within the update's timeout";
        (now.saturating_sub(self.progressed_at + grace).as_secs() >= update.timeout_secs.into())
            .then(|| update.failed(problem.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use starling_protocol::weights::UpdateStage::{Complete, Failed, Loading};

    use super::*;
    use crate::tests::harness::{NEW_WEIGHTS as NEW, rolling_update};

    const OLD: WeightsTag = WeightsTag { version: 0, id: 0 };
    const UNKNOWN: WeightsTag = WeightsTag::UNKNOWN;

    fn worker(node: &str, tag: WeightsTag, phase: WorkerPhase) -> WorkerProgress {
        WorkerProgress {
            worker: WorkerId {
                node: NodeId::new(node).unwrap(),
                index: 0,
            },
            engine: "vllm".to_owned(),
            phase,
            tag: Some(tag),
            error: None,
            failed_update: None,
            startup_weights: None,
            model_config: None,
            weights_epoch: None,
            probe: ProbeOutput::default(),
        }
    }

    fn failed_worker(node: &str, update: &WeightUpdate) -> WorkerProgress {
        WorkerProgress {
            error: Some("the disk is full".to_owned()),
            failed_update: Some((update.id, update.stage)),
            ..worker(node, UNKNOWN, WorkerPhase::Updating)
        }
    }

    /// Returns the next step of node `b`.
    fn step(update: &WeightUpdate, tag: WeightsTag, peers: &[WorkerProgress]) -> Step {
        let node = &NodeId::new("b").unwrap();
        next_step(node, tag, update, peers)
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
                step(&rolling_update(Loading), OLD, &peers),
                expected,
                "{peers:?}"
            );
        }
    }

    #[test]
    fn only_a_serving_engine_in_a_rolling_update_waits_for_its_turn() {
        let peers = [worker("a", OLD, WorkerPhase::Serving)];
        let mut update = rolling_update(Loading);
        assert_eq!(step(&update, UNKNOWN, &peers), Step::Load);
        assert_eq!(step(&update.at_stage(Complete), OLD, &peers), Step::Load);

        update.is_rolling = false;
        assert_eq!(step(&update, OLD, &peers), Step::Load);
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
        assert_eq!(step(&update, NEW, &peers), Step::Serve);

        peers[0].failed_update = Some((update.id, Loading));
        assert_eq!(step(&update, NEW, &peers), Step::Serve);
        peers[0].failed_update = Some((update.id, Failed));
        assert_eq!(step(&update, NEW, &peers), Step::Load);
    }

    #[test]
    fn failure_of_the_first_worker_ends_a_rolling_update_before_another_loads() {
        let update = rolling_update(Loading);
        let workers = [
            failed_worker("a", &update),
            worker("b", OLD, WorkerPhase::Serving),
        ];

        assert_eq!(step(&update, OLD, &workers), Step::Serve);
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
    fn worker_whose_load_hangs_can_report_that_before_the_update_times_out() {
        let update = rolling_update(Loading);
        let mut workers =
            [("a", NEW), ("b", OLD)].map(|(node, tag)| worker(node, tag, WorkerPhase::Serving));
        let mut timer = ProgressTimer::default();
        let at = Duration::from_secs;

        timer.check(&update, &workers, at(0));
        workers[1].tag = Some(UNKNOWN);
        timer.check(&update, &workers, at(100));

        assert_eq!(timer.check(&update, &workers, at(701)), None);
        assert!(timer.check(&update, &workers, at(705)).is_some());
    }

    #[test]
    fn update_fails_if_workers_of_one_version_disagree() {
        for (output, config, expected) in [
            ([(1, -1_020), (2, -90)], None, Complete),
            ([(3, -1_020), (4, -4_000)], None, Complete),
            ([(1, -1_020), (2, -4_000)], None, Failed),
            ([(3, -4_000), (2, -100)], None, Failed),
            ([(3, -4_000), (2, -100)], Some("fp8"), Complete),
        ] {
            // The first worker has no probe, as after a restart of its node.
            let mut workers = ["a", "b", "c"].map(|node| worker(node, NEW, WorkerPhase::Serving));
            workers[1].probe = ProbeOutput(vec![(1, -1_000), (2, -100)]);
            workers[2].probe = ProbeOutput(output.into());
            workers[2].model_config = config.map(str::to_owned);

            let ended = conclude(&rolling_update(Loading), &workers).unwrap();
            assert_eq!(ended.stage, expected, "{output:?}");

            // The same holds for a worker that catches up later.
            workers[2].tag = Some(UNKNOWN);
            let WorkerProgress { worker, probe, .. } = &workers[2];
            assert_eq!(
                is_outlier(&worker.node, NEW, probe, &workers),
                expected == Failed
            );
        }
    }

    #[test]
    fn update_does_not_time_out_because_finished_workers_have_left() {
        let update = rolling_update(Loading);
        let serving = |(node, tag)| worker(node, tag, WorkerPhase::Serving);
        let mut timer = ProgressTimer::default();

        let workers = [("a", NEW), ("b", NEW), ("c", OLD), ("d", OLD)].map(serving);
        timer.check(&update, &workers, Duration::ZERO);
        let workers = [("c", NEW), ("d", OLD)].map(serving);
        timer.check(&update, &workers, Duration::from_secs(400));

        assert_eq!(
            timer.check(&update, &workers, Duration::from_secs(800)),
            None
        );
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
}
