//! Accepts one connector at a time and forwards its messages to the engine.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::net::Shutdown;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use starling_ids::SequenceId;
use starling_platform::thread::Thread;
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::mpsc::{Receiver, Sender, channel};
use tokio::time::{sleep, timeout};

use super::connection::{AckGuard, Connection, EngineProcess, Job, JobKind, SessionSocket};
use super::messages::{EngineMessage, EngineStatus, Hello, NodeMessage};
use super::reader::{MessageReader, SessionError};
use super::registration::{Registrar, Registration};
use super::rejection::Rejection;
use crate::copy::copy_thread::Waker;
use crate::error::ConnectorError;
use crate::session::state_report::StateReport;

const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(200);
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
const REGISTRATION_RETRY_INTERVAL: Duration = Duration::from_secs(5);
const MAX_QUEUED_EVENTS: usize = 1_024;

/// A bound socket. It stays bound while the worker restarts and is removed on drop.
#[derive(Debug)]
pub struct ConnectorSocket {
    listener: UnixListener,
    /// Where the socket is bound.
    pub path: PathBuf,
}

impl ConnectorSocket {
    /// Replaces a socket left by a dead process, but never a live one or another kind of file.
    pub fn bind(path: &Path) -> io::Result<Self> {
        let is_socket = fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
        let is_refused = |error: io::Error| error.kind() == ErrorKind::ConnectionRefused;
        if is_socket && UnixStream::connect(path).is_err_and(is_refused) {
            fs::remove_file(path)?;
        }
        let listener = UnixListener::bind(path)?;
        fs::set_permissions(path, Permissions::from_mode(0o600))?;
        listener.set_nonblocking(true)?;
        let path = path.to_owned();
        Ok(Self { listener, path })
    }
}

impl Drop for ConnectorSocket {
    fn drop(&mut self) {
        fs::remove_file(&self.path).ok();
    }
}

/// What the listener reports, in the order of the connector's messages.
pub enum ConnectorEvent {
    /// A connector has said hello. Its registration can take minutes.
    Registering(Option<Arc<StateReport>>),
    /// The engine's weights or adapters change, and it waits for the guard.
    StateChanged(Arc<StateReport>, AckGuard),
    /// The engine's KV cache is registered.
    Connected(Arc<Connection>),
    /// See [`Registration::LayoutChanged`].
    LayoutChanged,
    /// The engine asks for a save or a load.
    Job(Job),
    /// See [`EngineMessage::Idle`].
    SequenceIdle(SequenceId),
    /// The engine sends no further jobs for the sequence.
    SequenceFinished(SequenceId),
    /// The session has ended.
    Disconnected,
    /// For this reason, the engine offloads to a host tier of its own instead of sharing its cache.
    EngineTier(String),
    /// For this reason, the engine's KV cache is not used.
    Rejected(String),
}

/// Handle to the listener thread, which stops when the handle is dropped.
pub struct Listener {
    events: Receiver<ConnectorEvent>,
}

impl Listener {
    /// Starts the thread, which calls `waker` after each event.
    pub fn start(socket: &ConnectorSocket, registrar: Registrar, waker: Waker) -> io::Result<Self> {
        let (sender, events) = channel(MAX_QUEUED_EVENTS);
        let listener = socket.listener.try_clone()?;
        let thread = ListenerThread {
            registrar,
            events: sender.clone(),
            waker,
            last_rejection: None,
        };

        Thread::spawn_with_runtime("kv-connector".to_owned(), async move || {
            tokio::select! {
                biased;
                () = sender.closed() => {}
                Err(error) = thread.run(listener) => tracing::error!(%error, "failed to await KV connectors"),
            }
        })?;
        Ok(Self { events })
    }

    /// Returns the events since the last call. Fails if the thread has ended.
    pub fn take_events(&mut self) -> Result<Vec<ConnectorEvent>, ConnectorError> {
        let mut events = Vec::new();
        while events.len() < MAX_QUEUED_EVENTS {
            match self.events.try_recv() {
                Ok(event) => events.push(event),
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) => return Err(ConnectorError::ListenerFailed),
            }
        }
        Ok(events)
    }
}

struct ListenerThread {
    registrar: Registrar,
    events: Sender<ConnectorEvent>,
    waker: Waker,
    last_rejection: Option<String>,
}

impl ListenerThread {
    async fn run(mut self, listener: UnixListener) -> io::Result<()> {
        let listener = tokio::net::UnixListener::from_std(listener)?;
        loop {
            let accepted = listener.accept().await;
            let (socket, backlog) = match accepted.and_then(|(stream, _)| stream.into_std()) {
                Ok(stream) => SessionSocket::new(stream),
                Err(error) => {
                    tracing::debug!(%error, "failed to accept a KV connector");
                    sleep(ACCEPT_RETRY_INTERVAL).await;
                    continue;
                }
            };

            match self.serve(&socket, backlog).await {
                Ok(()) => {}
                Err(SessionError::Io(error)) => {
                    tracing::debug!(%error, "KV connector session ended");
                    self.last_rejection = None;
                }
                Err(SessionError::Rejected(rejection)) => self.reject(&socket, &rejection).await,
            }

            socket.stream.shutdown(Shutdown::Read).ok();
            self.emit(ConnectorEvent::Disconnected).await;
        }
    }

    async fn serve(
        &mut self,
        socket: &Arc<SessionSocket>,
        backlog: Receiver<Vec<u8>>,
    ) -> Result<(), SessionError> {
        let registered = tokio::net::UnixStream::from_std(socket.stream.try_clone()?)?;

        tokio::select! {
            biased;
            Err(error) = socket.write_backlog(&registered, backlog) => Err(error.into()),
            result = self.read_messages(socket, MessageReader::new(&registered)) => result,
        }
    }

    async fn read_messages(
        &mut self,
        socket: &Arc<SessionSocket>,
        mut reader: MessageReader<'_>,
    ) -> Result<(), SessionError> {
        let greeting = timeout(HELLO_TIMEOUT, reader.read_greeting::<Hello>());
        let (fds, hello) = greeting.await.map_err(io::Error::from)??;
        let weights = match &hello.state {
            Some(state) => self.registrar.check_weights(&state.model),
            None => Err(Rejection::UnknownWeights),
        };
        self.emit(ConnectorEvent::Registering(hello.state.map(Arc::new)))
            .await;

        let process = match &hello.engine {
            EngineStatus::Cache(cache) => EngineProcess {
                id: hello.process_id,
                step_down_reason: cache.step_down_reason.clone(),
                indexer: cache.indexer.clone(),
                writes_back: cache.writes_back,
                num_replayed_tokens: cache.num_replayed_tokens,
            },
            _ => EngineProcess::default(),
        };
        let registration = match hello.engine {
            EngineStatus::Cache(cache) => {
                weights.and_then(|()| self.registrar.register(cache, fds))
            }
            EngineStatus::NoConnector(reason) => Err(Rejection::NoConnector(reason)),
            EngineStatus::EngineTier(reason) => Err(Rejection::EngineTier(reason)),
        };
        let copier = match registration {
            Ok(Registration::Accepted(copier)) => copier,
            Ok(Registration::LayoutChanged) => {
                self.emit(ConnectorEvent::LayoutChanged).await;
                return Ok(());
            }
            Err(rejection) => {
                self.reject(socket, &rejection).await;

                // Streams still must not fail over across a change of weights.
                let forward = async {
                    while let Ok(report) = reader.read().await {
                        self.emit(state_changed(report, socket)).await;
                    }
                };
                tokio::select! {
                    () = forward => {}
                    () = sleep(REGISTRATION_RETRY_INTERVAL), if rejection.is_transient() => {}
                }
                return Ok(());
            }
        };

        let connection = Connection::new(process, hello.session, *copier, socket.clone());
        let connection = Arc::new(connection);
        self.emit(ConnectorEvent::Connected(connection.clone()))
            .await;
        socket.send(&NodeMessage::Registered);

        let job = |kind, request| Job::new(kind, request, &connection).map(ConnectorEvent::Job);
        loop {
            let event = match reader.read().await? {
                EngineMessage::Save(request) => job(JobKind::Save, request)?,
                EngineMessage::Load(request) => job(JobKind::Load, request)?,
                EngineMessage::State(report) => state_changed(report, socket),
                EngineMessage::Idle { sequence } => {
                    ConnectorEvent::SequenceIdle(SequenceId(sequence))
                }
                EngineMessage::Finish { sequence } => {
                    ConnectorEvent::SequenceFinished(SequenceId(sequence))
                }
            };
            self.emit(event).await;
        }
    }

    async fn reject(&mut self, socket: &SessionSocket, rejection: &Rejection) {
        let reason = rejection.to_string();
        socket.send(&NodeMessage::Rejected { reason: &reason });
        let is_new = self.last_rejection.replace(reason.clone()).as_ref() != Some(&reason);

        let event = if matches!(rejection, Rejection::EngineTier(_)) {
            if is_new {
                tracing::warn!(reason, "KV transfer is disabled");
            }
            ConnectorEvent::EngineTier(reason)
        } else {
            if is_new {
                tracing::error!(reason, "KV transfer and offloading are disabled");
            }
            ConnectorEvent::Rejected(reason)
        };
        self.emit(event).await;
    }

    async fn emit(&self, event: ConnectorEvent) {
        if self.events.send(event).await.is_ok() {
            (self.waker)();
        }
    }
}

fn state_changed(report: StateReport, socket: &Arc<SessionSocket>) -> ConnectorEvent {
    let guard = AckGuard {
        serial: report.serial,
        socket: socket.clone(),
    };
    ConnectorEvent::StateChanged(Arc::new(report), guard)
}
