//! The worker actor's messages, and the bounded way to send them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use starling_cluster::supervision::Handle;
use starling_engine::Waker;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::command::EngineCommand;

/// Commands that may wait for the engine, not counting those that release something. A burst may
/// submit as many requests as a worker can have.
const MAX_QUEUED_COMMANDS: usize = 16_384;

#[derive(Debug)]
pub(crate) enum WorkerMsg {
    Command(QueuedCommand),
    /// The engine has events, such as a server's tokens or a finished copy.
    EngineEvent,
    /// The engine's thread has built the engine, or computed a step.
    ThreadFinished,
    Timer,
    /// A block of the host cache does not match its checksum.
    HostCacheCorrupt,
    /// The first measurement of the engine's speed has ended.
    Calibrated,
    /// The peers' shared prefixes have been loaded.
    CacheWarmed,
}

impl ractor::Message for WorkerMsg {}

#[derive(Debug)]
pub(crate) struct QueuedCommand {
    pub(crate) command: EngineCommand,
    permit: Option<OwnedSemaphorePermit>,
}

impl QueuedCommand {
    pub(crate) fn is_from_guard(&self) -> bool {
        self.permit.is_none()
    }
}

/// Why a command was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MailboxError {
    Full,
    Stopped,
}

/// The address of one run of a worker actor.
#[derive(Debug, Clone)]
pub(crate) struct Mailbox {
    actor: Handle<WorkerMsg>,
    capacity: Arc<Semaphore>,
    has_engine_event: Arc<AtomicBool>,
}

impl Mailbox {
    /// `actor` must not follow restarts, because request and block IDs are valid for one run.
    pub(crate) fn new(actor: Handle<WorkerMsg>) -> Self {
        Self {
            actor,
            capacity: Arc::new(Semaphore::new(MAX_QUEUED_COMMANDS)),
            has_engine_event: Arc::default(),
        }
    }

    pub(crate) fn try_send(&self, command: EngineCommand) -> Result<(), MailboxError> {
        let permit = self.capacity.clone().try_acquire_owned();
        let permit = Some(permit.map_err(|_| MailboxError::Full)?);

        let message = WorkerMsg::Command(QueuedCommand { command, permit });
        self.actor.cast(message).map_err(|_| MailboxError::Stopped)
    }

    /// Sends a guard's command, which must not be lost. Each frees something that an
    /// accepted command took, which bounds them.
    pub(super) fn send_from_guard(&self, command: EngineCommand) {
        let permit = None;
        self.notify(WorkerMsg::Command(QueuedCommand { command, permit }));
    }

    /// Drops the message if the worker has stopped.
    pub(crate) fn notify(&self, message: WorkerMsg) {
        self.actor.cast(message).ok();
    }

    /// Queues a [`WorkerMsg::EngineEvent`], unless one is waiting.
    pub(crate) fn wake(&self) {
        if !self.has_engine_event.swap(true, Ordering::AcqRel) {
            self.notify(WorkerMsg::EngineEvent);
        }
    }

    /// Lets the next [`Self::wake`] queue a message. Must precede the step that takes the events.
    pub(crate) fn acknowledge_wake(&self) {
        self.has_engine_event.swap(false, Ordering::AcqRel);
    }

    pub(crate) fn waker(&self) -> Waker {
        let mailbox = self.clone();
        Arc::new(move || mailbox.wake())
    }
}
