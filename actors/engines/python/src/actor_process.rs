//! A Python process that hosts an actor class, and the sockets on which it runs commands.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::TryFutureExt;
use parking_lot::Mutex;
use starling_sdk::RpcError;
use tokio::io::BufReader;
use tokio::net::UnixStream;
use tokio::sync::{Notify, Semaphore, SemaphorePermit, watch};
use tokio::time::timeout;

use super::handler::PythonHandler;
use super::wire::{
    ActorCommand, ActorMessage, ActorOutput, Frame, ServeActor, TurnEnd, decode, encode,
};

/// Limit on a process's running requests, each of which takes a socket.
const MAX_CONCURRENT_TURNS: usize = 512;
/// Read-only requests have a limit of their own, so that long-running calls cannot starve them.
const MAX_CONCURRENT_READS: usize = 256;
/// The running requests may be waiting for this one, if actors call each other.
const TURN_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The local processes of one kind.
pub(super) type Processes = Mutex<Vec<Arc<Process>>>;

/// One process's registration of a class.
pub(super) struct Process {
    pub(super) spec: ServeActor,
    handler: PythonHandler,
    turns: Semaphore,
    reads: Semaphore,
    /// Becomes true when the instances must stop. Each one holds a receiver.
    pub(super) is_retired: watch::Sender<bool>,
    idle_sockets: Mutex<Vec<BufReader<UnixStream>>>,
    /// Instances whose actor ended without telling the process.
    abandoned: Mutex<Vec<u64>>,
    has_abandoned: Notify,
}

impl Process {
    pub(super) fn new(spec: ServeActor, handler: PythonHandler) -> Self {
        Self {
            spec,
            handler,
            turns: Semaphore::new(MAX_CONCURRENT_TURNS),
            reads: Semaphore::new(MAX_CONCURRENT_READS),
            is_retired: watch::Sender::new(false),
            idle_sockets: Mutex::default(),
            abandoned: Mutex::default(),
            has_abandoned: Notify::new(),
        }
    }

    /// Has the process cancel and forget abandoned instances. Runs until dropped.
    pub(super) async fn abort_abandoned(&self) {
        loop {
            self.has_abandoned.notified().await;
            let ids = std::mem::take(&mut *self.abandoned.lock());
            for id in ids {
                // A process that fails here is lost, with all its instances.
                let abort = ActorMessage::new(ActorCommand::Abort, id, "");
                drop(self.run_plain(abort).await);
            }
        }
    }

    /// Runs a command that can neither yield nor save a checkpoint.
    pub(super) async fn run_plain(&self, message: ActorMessage<'_>) -> Result<TurnEnd, RpcError> {
        let mut turn = self.begin(message).await?;
        let output = turn.receive().await;
        turn.release();

        match output? {
            ActorOutput::Return(end) => Ok(end),
            _ => Err(unexpected_frame()),
        }
    }

    /// Sends `message` on a socket that the command has to itself.
    pub(super) async fn begin(&self, message: ActorMessage<'_>) -> Result<Turn<'_>, RpcError> {
        let permit = match message.command {
            ActorCommand::Abort => None,
            ActorCommand::Read => {
                Some(acquire(&self.reads, MAX_CONCURRENT_READS, "read-only requests").await?)
            }
            _ => Some(acquire(&self.turns, MAX_CONCURRENT_TURNS, "requests").await?),
        };

        let payload = encode(&message)?;
        let idle = self.idle_sockets.lock().pop();
        let socket = match idle {
            Some(socket) => socket,
            None => self.handler.connect().await?,
        };

        let mut turn = Turn {
            process: self,
            socket,
            is_complete: false,
            _permit: permit,
        };
        turn.send(Ok(payload)).await?;
        Ok(turn)
    }

    /// Fails `operation` once the process is lost, because a frozen one keeps its sockets open.
    pub(super) async fn unless_lost<T>(
        &self,
        operation: impl Future<Output = Result<T, RpcError>>,
    ) -> Result<T, RpcError> {
        tokio::select! {
            biased;
            result = operation => result,
            error = self.handler.deregistered() => Err(lost(error)),
        }
    }
}

async fn acquire<'a>(
    permits: &'a Semaphore,
    limit: usize,
    what: &str,
) -> Result<SemaphorePermit<'a>, RpcError> {
    let permit = timeout(TURN_WAIT_TIMEOUT, permits.acquire()).await;
    permit.ok().and_then(Result::ok).ok_or_else(|| {
        RpcError::overloaded(format!(
            "the Python process is running {limit} {what}; start more processes"
        ))
    })
}

/// A running command. Dropping it closes its socket, which cancels the method.
pub(super) struct Turn<'a> {
    process: &'a Process,
    socket: BufReader<UnixStream>,
    is_complete: bool,
    _permit: Option<SemaphorePermit<'a>>,
}

impl Turn<'_> {
    pub(super) async fn send(&mut self, message: Result<Bytes, RpcError>) -> Result<(), RpcError> {
        let frame = message.map_or_else(Frame::Error, Frame::Message);
        let write = frame.write(&mut self.socket).map_err(lost);
        self.process.unless_lost(write).await
    }

    /// Returns the method's next output, or its error.
    pub(super) async fn receive(&mut self) -> Result<ActorOutput, RpcError> {
        let read = Frame::read(&mut self.socket).map_err(lost);
        match self.process.unless_lost(read).await? {
            Frame::Message(payload) => {
                let output: ActorOutput = decode(&payload).map_err(lost)?;
                self.is_complete = matches!(output, ActorOutput::Return(_));
                Ok(output)
            }
            Frame::Error(error) => {
                self.is_complete = true;
                Err(error)
            }
            Frame::End => Err(unexpected_frame()),
        }
    }

    /// Keeps the socket for another command, if this one has ended.
    pub(super) fn release(self) {
        if self.is_complete {
            self.process.idle_sockets.lock().push(self.socket);
        }
    }
}

/// An object in a process. Dropping it has the process forget the object.
pub(super) struct Instance {
    pub(super) process: Arc<Process>,
    pub(super) id: u64,
    is_retired: watch::Receiver<bool>,
    /// Whether the process may be holding the object.
    pub(super) is_started: bool,
}

impl Instance {
    pub(super) fn new(processes: &Processes) -> Self {
        let load = |process: &&Arc<Process>| {
            let is_retired = &process.is_retired;
            (*is_retired.borrow(), is_retired.receiver_count())
        };
        let process = processes.lock().iter().min_by_key(load).cloned();
        let process = process.expect("the last process stays listed until the host has stopped");

        Self {
            id: rand::random(),
            is_retired: process.is_retired.subscribe(),
            is_started: false,
            process,
        }
    }

    /// Resolves when the process drains or is lost.
    pub(super) fn retired(&self) -> impl Future<Output = ()> + use<> {
        let mut is_retired = self.is_retired.clone();
        async move { drop(is_retired.wait_for(|is_retired| *is_retired).await) }
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        if self.is_started {
            self.process.abandoned.lock().push(self.id);
            self.process.has_abandoned.notify_one();
        }
    }
}

fn unexpected_frame() -> RpcError {
    RpcError::internal("unexpected frame from Python")
}

/// The method may have run, so the error must not invite a retry.
fn lost(error: RpcError) -> RpcError {
    RpcError::internal(error.message)
}
