//! The thread of an engine that computes. A thread cannot be killed, so a hung one is abandoned.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use starling_engine::interface::stall::Heartbeat;
use starling_engine::{Engine, EngineError, StepOutput};
use starling_platform::thread::Thread;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

use crate::worker::engine_handle::mailbox::{Mailbox, WorkerMsg};

/// How long a stopping thread may take to finish its step.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// The engine, and its output if it ran a step.
pub(super) type Outcome = Result<(Box<dyn Engine>, Option<StepOutput>), EngineError>;

type Job = (
    Box<dyn FnOnce() -> Outcome + Send>,
    oneshot::Sender<Outcome>,
);

pub(super) struct EngineThread {
    jobs: mpsc::Sender<Job>,
    pub(super) heartbeat: Heartbeat,
    thread: Thread,
}

impl EngineThread {
    /// Starts the thread `engine-{index}`, which holds `permit` until it exits.
    pub(super) fn start(
        index: u16,
        mailbox: Mailbox,
        permit: OwnedSemaphorePermit,
    ) -> io::Result<Self> {
        let (jobs, mut inbox) = mpsc::channel::<Job>(1);
        let heartbeat = Heartbeat::default();

        let progress = heartbeat.clone();
        let thread = Thread::spawn(format!("engine-{index}"), async move || {
            let _permit = permit;
            while let Some((work, reply)) = inbox.recv().await {
                // The engines of a simulation share a thread.
                progress.attach_to_current_thread();
                reply.send(catch_panic(work)).ok();
                mailbox.notify(WorkerMsg::ThreadFinished);
            }
        })?;

        Ok(Self {
            jobs,
            heartbeat,
            thread,
        })
    }

    /// Runs `work`, and then notifies the worker. The previous work must have finished.
    pub(super) fn run(
        &self,
        work: impl FnOnce() -> Outcome + Send + 'static,
    ) -> oneshot::Receiver<Outcome> {
        let (reply, outcome) = oneshot::channel();
        // A failure closes `outcome`.
        self.jobs.try_send((Box::new(work), reply)).ok();
        outcome
    }

    /// Waits for the running work, and returns whether it has finished.
    pub(super) fn join(self) -> bool {
        drop(self.jobs);
        self.thread.join(STOP_TIMEOUT)
    }
}

fn catch_panic(work: impl FnOnce() -> Outcome) -> Outcome {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<&str>().copied();
        let text = text.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
        Err(EngineError::Panic(text.unwrap_or("no text").to_owned()))
    })
}
