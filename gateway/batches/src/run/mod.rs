//! The task that runs a batch: it checks the input, sends the lines that have no result yet, and
//! writes their results.
//!
//! It chooses no concurrency. It keeps a few lines waiting in the router's queue and sends another
//! whenever one gets a worker, so the router decides how many run.

mod line;
mod results;

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt, TryStreamExt, stream};
use line::{LineContext, PendingLine};
use results::{LineResult, Results};
use serde::{Deserialize, Serialize};
use starling_sdk::{RpcError, StateStore, StoreError};
use thiserror::Error;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep_until};

use crate::batch::{
    Batch, BatchSpec, Endpoint, InputError, Progress, StopReason, is_behind_schedule,
};
use crate::error::BatchError;
use crate::host::Host;
use crate::input::Input;
use crate::input::lines::Line;
use crate::input::plan::{Plan, Planner};
use crate::input::request::Request;
use crate::unix_secs;

/// Each checkpoint adds a chunk to the results, so an old batch saves less often: after this fraction
/// of its age, within the bounds below. A whole day then takes about 4,000 checkpoints.
const CHECKPOINTS_PER_AGE: u64 = 200;
const MIN_CHECKPOINT_SECS: u64 = 1;
const MAX_CHECKPOINT_SECS: u64 = 30;

/// The progress so far, whose chunks are in the store.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Checkpoint {
    pub(crate) progress: Progress,
    pub(crate) is_last: bool,
}

/// The actor's commands to its task.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Control {
    pub(crate) stop: Option<StopReason>,
    /// Set while the tenant's files and results take all of its space. No further line then starts.
    pub(crate) lacks_space: bool,
}

type SaveFn = dyn Fn(Checkpoint) -> Result<(), RpcError> + Send + Sync;

#[derive(Debug, Error)]
enum RunError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Actor(#[from] RpcError),
    #[error(transparent)]
    Panic(#[from] JoinError),
}

pub(crate) struct Run {
    host: Arc<Host>,
    spec: BatchSpec,
    input: Input,
    results: Results,
    save: Box<SaveFn>,
    saved: Progress,
}

impl Run {
    pub(crate) fn new(
        host: Arc<Host>,
        store: StateStore,
        batch: &Batch,
        save: Box<SaveFn>,
    ) -> Self {
        Self {
            spec: batch.spec.clone(),
            results: Results::new(&store, batch.progress.clone()),
            input: Input {
                store,
                content: batch.spec.input.clone(),
                max_line_bytes: host.limits.max_line_bytes,
            },
            host,
            save,
            saved: batch.progress.clone(),
        }
    }

    /// Gives every line a result. After a failure, the actor starts another task from the last checkpoint.
    pub(crate) async fn complete(mut self, control: watch::Receiver<Control>) {
        let completing = async {
            let stopped = async {
                let mut control = control.clone();
                let stopped = control.wait_for(|control| control.stop.is_some()).await;
                stopped.ok().and_then(|control| control.stop)
            };
            let reason = tokio::select! {
                biased;
                Some(reason) = stopped => Some(reason),
                executed = self.execute(&control) => executed.map(|()| None)?,
            };
            if let Some(reason) = reason {
                self.abandon(reason).await?;
            }
            self.checkpoint(true).await
        };

        if let Err(error) = completing.await {
            tracing::warn!(batch = %self.spec.id, %error, "a batch is interrupted, and will resume");
            let mut progress = self.saved;
            progress.delay = Some("the gateway cannot use the batch's store".to_owned());
            let is_last = false;
            (self.save)(Checkpoint { progress, is_last }).ok();
        }
    }

    async fn execute(&mut self, control: &watch::Receiver<Control>) -> Result<(), RunError> {
        if self.results.progress.total == 0 {
            self.validate().await?;
            if !self.results.progress.input_errors.is_empty() {
                return Ok(());
            }
            self.checkpoint(false).await?;
        }

        // The plan is made again, so that a batch holds none while it waits for its turn.
        let _turn = self.host.admit_batch(&self.spec.submitter.tenant).await;
        let plan = match self.plan(&self.input.without_limit()).await? {
            Ok(plan) => plan,
            Err(errors) => {
                self.results.progress.input_errors = errors;
                return Ok(());
            }
        };
        let groups = plan.groups(&self.results.progress.done);

        let context = LineContext::new(self.host.clone(), &self.spec);
        let lines = read_groups(self.input.clone(), self.spec.endpoint, groups);
        let admitted = lines.and_then(async |line| Ok(context.clone().admit(line).await));
        let mut admitted = pin!(admitted.fuse());
        let mut running = JoinSet::new();
        let mut checkpoint_at = Instant::now();

        while self.results.num_done() < self.results.progress.total {
            let lacks_space = control.borrow().lacks_space;
            tokio::select! {
                biased;
                () = sleep_until(checkpoint_at) => {
                    let now = unix_secs();
                    context.set_late(is_behind_schedule(&self.spec, &self.results.progress, now));
                    let full = lacks_space.then_some(BatchError::StoreFull(self.host.limits.tenant_bytes));
                    self.results.progress.delay = full.map(|it| it.to_string()).or(context.delay());
                    self.checkpoint(false).await?;
                    checkpoint_at = Instant::now() + checkpoint_interval(&self.spec, now);
                }
                Some(result) = running.join_next() => self.results.add(&result?).await?,
                Some(line) = admitted.next(), if !lacks_space => drop(running.spawn(line?.run())),
            }
        }
        Ok(())
    }

    async fn plan(&self, input: &Input) -> Result<Result<Plan, Vec<InputError>>, RunError> {
        let planner = input.fold(Planner::new(self.spec.endpoint), Planner::visit);
        Ok(planner.await?.finish())
    }

    /// Records the input's errors, or else its model and size.
    async fn validate(&mut self) -> Result<(), RunError> {
        let executor = self.host.executor().await;
        let _turn = self.host.admit_validation().await;
        let plan = self.plan(&self.input).await?;

        let progress = &mut self.results.progress;
        match plan {
            Err(errors) => progress.input_errors = errors,
            // Later, a model that is unknown is taken to be restarting.
            Ok(plan) if !executor.may_serve(&self.spec.submitter, &plan.model) => {
                let message = format!(
                    "no worker serves the model `{:.256}`; GET /v1/models lists those that are served",
                    plan.model
                );
                let error = InputError::new("model_not_found", Some("body.model"), message);
                progress.input_errors = vec![error];
            }
            Ok(plan) => {
                progress.total = plan.num_lines();
                progress.model = Some(plan.model);
            }
        }
        Ok(())
    }

    /// Gives each line without a result the error for `reason`.
    async fn abandon(&mut self, reason: StopReason) -> Result<(), RunError> {
        let progress = &self.results.progress;
        if self.results.num_done() == progress.total {
            return Ok(());
        }

        let state = (self.spec.endpoint, progress.done.clone(), Vec::new());
        let input = self.input.without_limit();
        let (.., unfinished) = input
            .fold(state, |(endpoint, done, unfinished), line| {
                if !done.contains(line.index) {
                    let request = Request::parse(line, *endpoint).ok();
                    unfinished.extend(request.map(|request| (line.index, request.custom_id)));
                }
                ControlFlow::Continue(())
            })
            .await?;

        for (index, custom_id) in unfinished {
            let result = LineResult::abandoned(index, &custom_id, reason);
            self.results.add(&result).await?;
        }
        Ok(())
    }

    async fn checkpoint(&mut self, is_last: bool) -> Result<(), RunError> {
        let progress = self.results.flush().await?;
        if is_last || progress != self.saved {
            self.saved = progress.clone();
            (self.save)(Checkpoint { progress, is_last })?;
        }
        Ok(())
    }
}

fn checkpoint_interval(spec: &BatchSpec, now: u64) -> Duration {
    let secs = now.saturating_sub(spec.id.created_at()) / CHECKPOINTS_PER_AGE;
    Duration::from_secs(secs.clamp(MIN_CHECKPOINT_SECS, MAX_CHECKPOINT_SECS))
}

/// Collects the lines of one group from a pass over the file.
struct Group {
    endpoint: Endpoint,
    /// The position in the group of each line that has yet to be found, by its index.
    positions: HashMap<u32, usize>,
    lines: Vec<Option<PendingLine>>,
}

impl Group {
    fn visit(&mut self, line: Line<'_>) -> ControlFlow<()> {
        if let Some(position) = self.positions.remove(&line.index) {
            let request = Request::parse(line, self.endpoint).ok();
            self.lines[position] = request.map(|request| PendingLine {
                index: line.index,
                body: request.body(),
                custom_id: request.custom_id,
            });
        }
        match self.positions.is_empty() {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(()),
        }
    }
}

/// Yields the lines of a valid input in the order of `groups`.
fn read_groups(
    input: Input,
    endpoint: Endpoint,
    groups: Vec<Vec<u32>>,
) -> impl Stream<Item = Result<PendingLine, StoreError>> {
    let read = move |indexes: Vec<u32>| {
        let input = input.without_limit();
        let group = Group {
            endpoint,
            lines: vec![None; indexes.len()],
            positions: indexes.into_iter().zip(0..).collect(),
        };
        async move {
            let lines = input.fold(group, Group::visit).await?.lines;
            Ok::<_, StoreError>(stream::iter(lines.into_iter().flatten()).map(Ok))
        }
    };
    stream::iter(groups).then(read).try_flatten()
}
