//! Keeps an engine that starts in the middle of a training run from serving its start-up weights.
//!
//! A run is a model and a `revision` label, on nodes with `weight-changes=continue`. A node learns
//! that the run has begun from the workers that have a trainer's weights, and from a file that it
//! writes once its own engine has had them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use starling_cluster::discovery::InstanceKind;
use starling_ids::ModelId;
use starling_platform::thread::spawn_blocking;
use starling_protocol::constraints::REVISION_LABEL;
use starling_protocol::phase::WorkerPhase;
use starling_protocol::status::WorkerStatus;
use starling_protocol::weights::WeightsTag;

use crate::desired_state::versioned_file;
use crate::worker::context::WorkerContext;
use crate::worker::state::StateEvent;

const FILE_VERSION: u32 = 1;

/// The contents of the file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct SavedRun {
    model: ModelId,
    revision: Option<String>,
    /// The engine's start-up weights, if known.
    base: Option<String>,
}

/// Follows the training run of a node's engine.
#[derive(Debug, Clone)]
pub(crate) struct TrainingRun {
    /// Never empty.
    workers: Vec<Arc<WorkerContext>>,
    path: Option<PathBuf>,
    revision: Option<String>,
}

impl TrainingRun {
    /// Informs `workers` of the run, so it must be called before they start. Returns `None` unless
    /// they take part in one.
    pub(crate) fn new(
        workers: &[Arc<WorkerContext>],
        path: Option<PathBuf>,
    ) -> io::Result<Option<Self>> {
        let first = workers.first();
        let Some(first) = first.filter(|worker| worker.state().continues_across_weights) else {
            return Ok(None);
        };
        let run = Self {
            workers: workers.to_vec(),
            path,
            revision: first
                .mesh
                .local_record()
                .labels
                .get(REVISION_LABEL)
                .cloned(),
        };
        run.inform_workers(run.read()?.as_ref());
        Ok(Some(run))
    }

    /// Keeps the workers and the file up to date, until the node stops.
    pub(crate) async fn follow(self) {
        let worker = &self.workers[0];
        let mut directory = worker.mesh.watch();
        let mut states = worker.watch_state();
        let mut saved = self.read().unwrap_or_default();
        let mut was_held = false;

        loop {
            let state = states.borrow_and_update().clone();
            let current = state.follows_trainer().then(|| SavedRun {
                model: worker.model.card().id.clone(),
                revision: self.revision.clone(),
                base: state.startup_weights().map(str::to_owned),
            });
            if state.engine_phase() == WorkerPhase::Down {
                self.inform_workers(saved.as_ref());
            } else if current != saved {
                saved = current;
                self.save(saved.clone()).await;
            }

            let is_held = state.follows_trainer() && state.lacks_weights();
            if is_held && !was_held {
                tracing::warn!(
                    "the engine lacks the weights of its training run, and gets no requests until the trainer's next update; for a new run, change --label revision"
                );
            }
            was_held = is_held;

            // The senders live in `worker`, so waiting cannot fail.
            tokio::select! {
                biased;
                _ = states.changed() => {}
                _ = directory.changed() => {}
            }
        }
    }

    fn inform_workers(&self, saved: Option<&SavedRun>) {
        let snapshot = self.workers[0].mesh.snapshot();
        let model = &self.workers[0].model.card().id;
        let peers = snapshot
            .instances(InstanceKind::Worker)
            .filter(|(view, instance)| {
                instance.model.as_ref() == Some(model)
                    && view.record.labels.get(REVISION_LABEL) == self.revision.as_ref()
            })
            .filter_map(|(_, instance)| WorkerStatus::decode(&instance.status).ok());

        let trained = peers.filter(has_trainers_weights);
        let bases = trained.map(|status| status.startup_weights);
        let bases: BTreeSet<_> = bases.chain(saved.map(|run| run.base.clone())).collect();
        for worker in &self.workers {
            worker.apply(StateEvent::TrainedFrom(bases.clone()));
        }
    }

    /// Returns the file's record of this run. It may be about an earlier one.
    fn read(&self) -> io::Result<Option<SavedRun>> {
        let Some(path) = &self.path else {
            return Ok(None);
        };
        let saved = versioned_file::read::<SavedRun>(path, FILE_VERSION)?;
        let model = &self.workers[0].model.card().id;
        Ok(saved.filter(|saved| saved.model == *model && saved.revision == self.revision))
    }

    async fn save(&self, run: Option<SavedRun>) {
        let Some(path) = self.path.clone() else {
            return;
        };
        let written = spawn_blocking(move || write(&path, run.as_ref())).await;
        if let Err(error) = written.unwrap_or_else(|error| Err(error.into())) {
            tracing::error!(%error, "failed to save the training run; check --data-dir");
        }
    }
}

/// The reconciler looks after tagged weights, and an engine that is down has none.
fn has_trainers_weights(status: &WorkerStatus) -> bool {
    status.has_changed_weights()
        && status.phase != WorkerPhase::Down
        && status.weights_tag.unwrap_or_default() == WeightsTag::default()
}

fn write(path: &Path, run: Option<&SavedRun>) -> io::Result<()> {
    match run {
        Some(run) => versioned_file::write(path, FILE_VERSION, run),
        None => fs::remove_file(path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frozen_sample_opens_whole_and_is_what_this_build_writes() {
        let sample = starling_golden::stored_sample("training-run", FILE_VERSION);
        let path = sample.path().join("training-run.json");
        let frozen = fs::read_to_string(&path).unwrap();
        let run = SavedRun {
            model: ModelId::new("policy").unwrap(),
            revision: Some("run-7".to_owned()),
            base: Some("step-0".to_owned()),
        };

        let saved = versioned_file::read::<SavedRun>(&path, FILE_VERSION).unwrap();
        assert_eq!(saved.as_ref(), Some(&run));
        write(&path, Some(&run)).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), frozen);
    }
}
