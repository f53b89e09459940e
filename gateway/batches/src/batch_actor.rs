//! The durable actor of one batch.
//!
//! **Owns** the [`Batch`], and the task that [runs](crate::run) it. That task sends checkpoints,
//! each with all the progress so far. Only those of the latest task count, and the store refuses the
//! save of an actor that another has replaced.
//!
//! **Messages** are [`Request`]s. All are idempotent. Until the batch has ended, the reminder
//! `Resume` keeps the actor active, and activates it on another host after a crash.
//!
//! **A restart loses** the results since the last checkpoint. Those lines run again.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use starling_sdk::{Actor, ActorContext, Durable, KeyedActors, RpcError, StateStore, Timer};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::batch::{Batch, BatchSpec, Progress, ResultFiles};
use crate::content::Content;
use crate::error::BatchError;
use crate::host::{Host, tenant_key};
use crate::id::Id;
use crate::inventory::{self, File, Inventory, MAX_LIFETIME_SECS, Purpose};
use crate::run::{Checkpoint, Control, Run};
use crate::unix_secs;

/// Below the 15 s within which a reminder keeps its actor active.
const RESUME_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    Create(Box<BatchSpec>),
    /// Answered from the last checkpoint.
    Get,
    /// With the caller's tenant.
    Cancel(String),
    /// With the number of the task that sends it.
    Checkpoint(u64, Box<Checkpoint>),
    /// Deletes a batch that has left its tenant's list.
    Delete,
    /// Takes the next step, and replaces a task that has failed.
    Resume,
}

/// The task that runs a batch. Dropping it cancels the running lines.
#[derive(Debug)]
struct Task {
    number: u64,
    control: watch::Sender<Control>,
    handle: JoinSet<()>,
}

#[derive(Debug)]
pub(crate) struct BatchActor {
    host: Arc<Host>,
    store: StateStore,
    inventories: KeyedActors<Inventory>,
    batch: Option<Batch>,
    task: Option<Task>,
}

impl BatchActor {
    pub(crate) fn new(
        host: Arc<Host>,
        store: StateStore,
        inventories: KeyedActors<Inventory>,
    ) -> Self {
        Self {
            host,
            store,
            inventories,
            batch: None,
            task: None,
        }
    }

    /// Makes a task run the batch, or finish it if it has been stopped.
    fn run(&mut self, context: &ActorContext<Self>) {
        let Some(batch) = self.batch.as_mut().filter(|batch| batch.files.is_none()) else {
            return;
        };
        batch.expire_if_due(unix_secs());

        (self.task).take_if(|task| task.handle.try_join_next().is_some());
        if let Some(task) = &self.task {
            task.control
                .send_modify(|control| control.stop = batch.stop);
            return;
        }

        let number = rand::random();
        let myself = context.myself().clone();
        let save = move |checkpoint| myself.send(Request::Checkpoint(number, Box::new(checkpoint)));
        let run = Run::new(self.host.clone(), self.store.clone(), batch, Box::new(save));

        let (control, controlled) = watch::channel(Control {
            stop: batch.stop,
            lacks_space: false,
        });
        let mut handle = JoinSet::new();
        handle.spawn(run.complete(controlled));
        self.task = Some(Task {
            number,
            control,
            handle,
        });
    }

    /// Returns whether the batch is due for its next step.
    fn record(&mut self, number: u64, checkpoint: Checkpoint) -> bool {
        let is_current = self.task.as_ref().is_some_and(|task| task.number == number);
        let Some(batch) = self.batch.as_mut().filter(|_| is_current) else {
            return false;
        };

        let now = unix_secs();
        batch.record(checkpoint.progress, now);
        if checkpoint.is_last {
            let [output, errors] = [(); 2].map(|()| Id::new(batch.spec.id.store));
            batch.finalize(ResultFiles { output, errors }, now);
            self.task = None;
        }
        checkpoint.is_last
    }

    /// Takes the next step, and returns the time until the one after, if there is one.
    async fn resume(&mut self, context: &ActorContext<Self>) -> Option<Duration> {
        self.run(context);
        let batch = self.batch.as_mut()?;
        let now = unix_secs();

        if batch.status.has_ended() {
            let ended_at = batch.times.get(&batch.status)?;
            let time_left = (ended_at + MAX_LIFETIME_SECS).saturating_sub(now);
            return (time_left > 0).then_some(Duration::from_secs(time_left));
        }

        let inventory = (self.inventories).get(tenant_key(&batch.spec.submitter.tenant));
        let Some(files) = batch.files else {
            let num_bytes = batch.progress.output.num_bytes + batch.progress.errors.num_bytes;
            let request = inventory::Request::CountResults(batch.spec.id, num_bytes);
            if let (Ok(reply), Some(task)) = (inventory.call(&request).await, &self.task) {
                (task.control).send_modify(|control| control.lacks_space = reply.is_err());
            }
            return Some(RESUME_INTERVAL);
        };

        let results = result_files(&batch.spec, &batch.progress, files);
        let request = inventory::Request::EndBatch(batch.spec.id, results);
        if let Err(error) = inventory.call(&request).await {
            tracing::warn!(batch = %batch.spec.id, %error, "failed to publish the results of a batch");
            return Some(RESUME_INTERVAL);
        }
        batch.end(now);
        tracing::info!(batch = %batch.spec.id, status = %batch.status, "a batch has ended");
        Some(Duration::from_secs(MAX_LIFETIME_SECS))
    }
}

fn result_files(spec: &BatchSpec, progress: &Progress, ids: ResultFiles) -> Vec<File> {
    let file = |id: Id, kind: &str, content: &Content| File {
        id,
        name: format!("batch_{}_{kind}.jsonl", spec.id),
        purpose: Purpose::BatchOutput,
        expires_at: id.created_at() + spec.output_lifetime_secs,
        content: content.clone(),
    };
    vec![
        file(ids.output, "output", &progress.output),
        file(ids.errors, "error", &progress.errors),
    ]
}

fn resume_after(context: &mut ActorContext<BatchActor>, delay: Duration) -> Result<(), RpcError> {
    context.set_timer(Timer::named("resume"), delay, Request::Resume)
}

impl Actor for BatchActor {
    type Request = Request;
    type Reply = Result<Box<Batch>, BatchError>;

    async fn started(&mut self, context: &mut ActorContext<Self>) -> Result<(), RpcError> {
        self.run(context);
        Ok(())
    }

    async fn handle(
        &mut self,
        request: Request,
        context: &mut ActorContext<Self>,
    ) -> Result<Self::Reply, RpcError> {
        match request {
            Request::Create(spec) => {
                self.batch.get_or_insert_with(|| Batch::new(*spec));
                resume_after(context, Duration::ZERO)?;
            }
            Request::Get => {}
            Request::Delete => context.delete(),
            Request::Cancel(tenant) => {
                let is_own = |batch: &&mut Batch| batch.spec.submitter.tenant == tenant;
                let Some(batch) = self.batch.as_mut().filter(is_own) else {
                    return Ok(Err(BatchError::BatchNotFound));
                };
                if !batch.cancel(unix_secs()) {
                    return Ok(Err(BatchError::NotCancellable(batch.status)));
                }
                // The task learns of it only once it is saved.
                resume_after(context, Duration::ZERO)?;
            }
            Request::Checkpoint(number, checkpoint) => {
                if self.record(number, *checkpoint) {
                    resume_after(context, Duration::ZERO)?;
                }
            }
            Request::Resume => match self.resume(context).await {
                Some(delay) => resume_after(context, delay)?,
                None => context.delete(),
            },
        }

        let batch = self.batch.clone().map(Box::new);
        Ok(batch.ok_or(BatchError::BatchNotFound))
    }
}

impl Durable for BatchActor {
    type State = Option<Batch>;

    fn state(&mut self) -> &mut Option<Batch> {
        &mut self.batch
    }
}
