//! Accepts one connector at a time and forwards its messages to the engine thread.

use std::fs::{self, Permissions};
use std::io::{self, BufRead, BufReader, ErrorKind, IoSliceMut, Read};
use std::mem::MaybeUninit;
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, sync_channel};
use std::time::{Duration, Instant};

use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg, sockopt};
use serde::de::DeserializeOwned;
use starling_engine::{EngineError, SequenceId, Waker};

use super::connection::{AckGuard, Connection, EngineProcess, Job, JobKind, send};
use super::messages::{EngineMessage, EngineStatus, Hello, NodeMessage, PROTOCOL_VERSION};
use super::registration::{Registrar, Registration};
use super::rejection::Rejection;
use crate::server_state::report::StateReport;

/// How often a blocked listener thread checks whether its worker has stopped.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(200);
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
const REGISTRATION_RETRY_INTERVAL: Duration = Duration::from_secs(5);
const WRITE_TIMEOUT: Duration = Duration::from_millis(500);
const MAX_MESSAGE_BYTES: usize = 16 << 20;
const MAX_QUEUED_EVENTS: usize = 1_024;
const MAX_RANKS: usize = 64;

/// A bound socket. It stays bound while the worker restarts and is removed on drop.
#[derive(Debug)]
pub(crate) struct ConnectorSocket {
    listener: UnixListener,
    pub(super) path: PathBuf,
}

impl ConnectorSocket {
    /// Replaces a socket left by a dead process, but never a live one or another kind of file.
    pub(crate) fn bind(path: &Path) -> io::Result<Self> {
        let is_socket = fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
        let is_refused = |error: io::Error| error.kind() == ErrorKind::ConnectionRefused;
        if is_socket && UnixStream::connect(path).is_err_and(is_refused) {
            fs::remove_file(path)?;
        }
        let listener = UnixListener::bind(path)?;
        fs::set_permissions(path, Permissions::from_mode(0o600))?;
        sockopt::set_socket_timeout(&listener, sockopt::Timeout::Recv, Some(STOP_CHECK_INTERVAL))?;
        let path = path.to_owned();
        Ok(Self { listener, path })
    }
}

impl Drop for ConnectorSocket {
    fn drop(&mut self) {
        fs::remove_file(&self.path).ok();
    }
}

pub(super) enum ConnectorEvent {
    /// A connector has said hello. Its registration can take minutes.
    Registering(Option<Arc<StateReport>>),
    StateChanged(Arc<StateReport>, AckGuard),
    Connected(Arc<Connection>),
    /// See [`Registration::LayoutChanged`].
    LayoutChanged,
    Job(Job),
    /// The engine sends no further jobs for the sequence.
    SequenceFinished(SequenceId),
    Disconnected,
    /// The reason why the engine's KV cache is not used.
    Rejected(String),
}

/// Handle to the listener thread, which stops soon after the handle is dropped.
pub(super) struct Listener {
    events: Receiver<ConnectorEvent>,
    stopped: Arc<AtomicBool>,
}

impl Listener {
    pub(super) fn start(
        socket: &ConnectorSocket,
        registrar: Registrar,
        waker: Waker,
    ) -> io::Result<Self> {
        let (sender, events) = sync_channel(MAX_QUEUED_EVENTS);
        let stopped = Arc::<AtomicBool>::default();
        let listener = socket.listener.try_clone()?;
        let thread = ListenerThread {
            registrar,
            events: sender,
            waker,
            stopped: stopped.clone(),
            last_rejection: None,
        };
        std::thread::Builder::new()
            .name("kv-connector".to_owned())
            .spawn(move || thread.run(&listener))?;
        Ok(Self { events, stopped })
    }

    pub(super) fn take_events(&self) -> Result<Vec<ConnectorEvent>, EngineError> {
        let mut events = Vec::new();
        while events.len() < MAX_QUEUED_EVENTS {
            match self.events.try_recv() {
                Ok(event) => events.push(event),
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) => {
                    let reason = "the KV connector thread panicked";
                    return Err(EngineError::Step(reason.to_owned()));
                }
            }
        }
        Ok(events)
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::Relaxed);
    }
}

struct ListenerThread {
    registrar: Registrar,
    events: SyncSender<ConnectorEvent>,
    waker: Waker,
    stopped: Arc<AtomicBool>,
    last_rejection: Option<String>,
}

#[derive(Debug, derive_more::From)]
enum SessionError {
    /// The connection ended, and the engine will reconnect if it is still running.
    Io(io::Error),
    /// A configuration or protocol error, which is logged and sent to the engine.
    Rejected(Rejection),
}

impl ListenerThread {
    fn run(mut self, listener: &UnixListener) {
        while !self.stopped.load(Ordering::Relaxed) {
            let stream = match listener.accept() {
                Ok((stream, _)) => Arc::new(stream),
                Err(error) if error.kind() == ErrorKind::WouldBlock => continue,
                Err(error) => {
                    tracing::debug!(%error, "failed to accept a KV connector");
                    #[allow(clippy::disallowed_methods, reason = "this is not a runtime thread")]
                    std::thread::sleep(STOP_CHECK_INTERVAL);
                    continue;
                }
            };

            match self.serve(&stream) {
                Ok(()) => {}
                Err(SessionError::Io(error)) => {
                    tracing::debug!(%error, "KV connector session ended");
                    self.last_rejection = None;
                }
                Err(SessionError::Rejected(rejection)) => self.reject(&stream, &rejection),
            }

            stream.shutdown(Shutdown::Read).ok();
            self.emit(ConnectorEvent::Disconnected);
        }
    }

    fn serve(&mut self, stream: &Arc<UnixStream>) -> Result<(), SessionError> {
        stream.set_write_timeout(Some(WRITE_TIMEOUT))?;
        stream.set_read_timeout(Some(HELLO_TIMEOUT))?;
        let fds = receive_preamble(stream)?;
        stream.set_read_timeout(Some(STOP_CHECK_INTERVAL))?;

        let mut reader = BufReader::new(&**stream);
        let hello: Hello = self.read_message(&mut reader, Some(Instant::now() + HELLO_TIMEOUT))?;
        let weights = match &hello.state {
            Some(state) => self.registrar.check_weights(&state.model),
            None => Err(Rejection::UnknownWeights),
        };
        self.emit(ConnectorEvent::Registering(hello.state.map(Arc::new)));

        let process = EngineProcess {
            id: hello.process_id,
            is_qualified: matches!(&hello.engine, EngineStatus::Cache(cache) if cache.is_qualified),
        };
        let registration = match hello.engine {
            EngineStatus::Cache(cache) => {
                weights.and_then(|()| self.registrar.register(cache, fds))
            }
            EngineStatus::Disabled(reason) => Err(Rejection::Disabled(reason)),
        };
        let copier = match registration {
            Ok(Registration::Accepted(copier)) => copier,
            Ok(Registration::LayoutChanged) => {
                self.emit(ConnectorEvent::LayoutChanged);
                return Ok(());
            }
            Err(rejection) => {
                self.reject(stream, &rejection);

                // Streams still must not fail over across a change of weights.
                let retry_at = rejection
                    .is_transient()
                    .then(|| Instant::now() + REGISTRATION_RETRY_INTERVAL);
                while let Ok(report) = self.read_message(&mut reader, retry_at) {
                    self.emit(state_changed(report, stream));
                }
                return Ok(());
            }
        };

        let connection = Connection::new(process, hello.session, *copier, stream.clone());
        let connection = Arc::new(connection);
        self.emit(ConnectorEvent::Connected(connection.clone()));
        send(stream, &NodeMessage::Registered);

        let job = |kind, request| Job::new(kind, request, &connection).map(ConnectorEvent::Job);
        loop {
            self.emit(match self.read_message(&mut reader, None)? {
                EngineMessage::Save(request) => job(JobKind::Save, request)?,
                EngineMessage::Load(request) => job(JobKind::Load, request)?,
                EngineMessage::State(report) => state_changed(report, stream),
                EngineMessage::Finish { sequence } => {
                    ConnectorEvent::SequenceFinished(SequenceId(sequence))
                }
            });
        }
    }

    fn reject(&mut self, stream: &UnixStream, rejection: &Rejection) {
        let reason = rejection.to_string();
        send(stream, &NodeMessage::Rejected { reason: &reason });
        if self.last_rejection.replace(reason.clone()).as_ref() != Some(&reason) {
            tracing::error!(reason, "KV transfer and offloading are disabled");
        }
        self.emit(ConnectorEvent::Rejected(reason));
    }

    fn read_message<T: DeserializeOwned>(
        &self,
        reader: &mut impl BufRead,
        deadline: Option<Instant>,
    ) -> Result<T, SessionError> {
        let mut line = Vec::new();
        while !line.ends_with(b"\n") {
            let is_late = deadline.is_some_and(|deadline| Instant::now() >= deadline);
            if is_late || self.stopped.load(Ordering::Relaxed) {
                return Err(io::Error::from(ErrorKind::ConnectionAborted).into());
            }
            let remaining = (MAX_MESSAGE_BYTES - line.len()) as u64;
            match reader.take(remaining).read_until(b'\n', &mut line) {
                Ok(0) => return Err(io::Error::from(ErrorKind::UnexpectedEof).into()),
                Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error.into()),
                _ => {}
            }
        }
        serde_json::from_slice(&line).map_err(|error| Rejection::InvalidMessage(error).into())
    }

    fn emit(&self, event: ConnectorEvent) {
        if self.events.send(event).is_ok() {
            (self.waker)();
        }
    }
}

fn state_changed(report: StateReport, stream: &Arc<UnixStream>) -> ConnectorEvent {
    let guard = AckGuard {
        serial: report.serial,
        stream: stream.clone(),
    };
    ConnectorEvent::StateChanged(Arc::new(report), guard)
}

/// Checks the peer's user and protocol version, and returns its file descriptors.
fn receive_preamble(stream: &UnixStream) -> Result<Vec<OwnedFd>, SessionError> {
    let peer = sockopt::socket_peercred(stream).map_err(io::Error::from)?;
    if peer.uid != rustix::process::geteuid() {
        return Err(Rejection::OtherUser.into());
    }

    let mut version = [0];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_RANKS))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let buffers = &mut [IoSliceMut::new(&mut version)];
    let received = recvmsg(stream, buffers, &mut control, RecvFlags::CMSG_CLOEXEC);
    if received.map_err(io::Error::from)?.bytes == 0 {
        return Err(io::Error::from(ErrorKind::UnexpectedEof).into());
    }

    if version != [PROTOCOL_VERSION] {
        return Err(Rejection::Protocol(version[0]).into());
    }

    let mut fds = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(rights) = message {
            fds.extend(rights);
        }
    }
    Ok(fds)
}
