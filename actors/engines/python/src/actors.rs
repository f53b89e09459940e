//! Keyed actors whose code runs in Python processes.
//!
//! The node hosts the kind with a [`PythonActor`] per key, so placement, mailboxes, timers and
//! durable state are those of Rust actors. Each one forwards its requests to an instance of the
//! class, in whichever local process had the fewest when it was activated.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rmpv::Value;
use starling_sdk::{
    Actor, ActorContext, Context, Durable, KeyedHost, Mesh, OlderState, RpcError, StateStore,
};
use starling_telemetry::{inject_trace_parent, request_span};
use tokio::io::BufReader;
use tokio::net::UnixStream;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::timeout;
use tracing::Span;

use super::handler::PythonHandler;
use super::wire::{
    ActorCommand, ActorMessage, ActorOutput, Frame, InboundCall, ServeActor, TurnEnd, decode,
    encode,
};

/// Limit on a process's running requests, each of which takes a socket.
const MAX_CONCURRENT_TURNS: usize = 512;
/// The running requests may be waiting for this one, if actors call each other.
const TURN_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// The kinds that local processes have registered.
pub(super) struct ActorTable {
    mesh: Mesh,
    store: Option<StateStore>,
    kinds: tokio::sync::Mutex<HashMap<String, Kind>>,
}

struct Kind {
    spec: ServeActor,
    processes: Arc<Processes>,
    host: Arc<KeyedHost>,
    is_draining: bool,
}

type Processes = Mutex<Vec<Arc<Process>>>;

/// One process's registration of a class.
pub(super) struct Process {
    spec: ServeActor,
    handler: PythonHandler,
    turns: Semaphore,
    /// Becomes true when the instances must stop. Each one holds a receiver.
    is_retired: watch::Sender<bool>,
    idle_sockets: Mutex<Vec<BufReader<UnixStream>>>,
    /// Instances whose actor ended without telling the process.
    abandoned: Mutex<Vec<u64>>,
    has_abandoned: Notify,
}

impl ActorTable {
    pub(super) fn new(mesh: &Mesh, store: Option<StateStore>) -> Self {
        Self {
            mesh: mesh.clone(),
            store,
            kinds: Default::default(),
        }
    }

    /// Adds a process. The first one makes the node a host of the kind.
    pub(super) async fn register(
        &self,
        spec: &ServeActor,
        handler: PythonHandler,
    ) -> Result<Arc<Process>, RpcError> {
        let process = Arc::new(Process {
            spec: spec.clone(),
            handler,
            turns: Semaphore::new(MAX_CONCURRENT_TURNS),
            is_retired: watch::Sender::new(false),
            idle_sockets: Mutex::default(),
            abandoned: Mutex::default(),
            has_abandoned: Notify::new(),
        });

        let mut kinds = self.kinds.lock().await;
        match kinds.get(&spec.name) {
            Some(kind) if kind.is_draining => {
                return Err(RpcError::draining("an earlier process is still draining"));
            }
            Some(kind) if !kind.spec.can_share_host(spec) => {
                return Err(RpcError::invalid(
                    "another process on this node hosts the kind with other options; stop it first",
                ));
            }
            Some(kind) => {
                kind.processes.lock().push(process.clone());
                kind.host.resume();
            }
            None => {
                let processes = Arc::new(Mutex::new(vec![process.clone()]));
                let kind = Kind {
                    host: Arc::new(self.start_host(spec, processes.clone()).await?),
                    spec: spec.clone(),
                    processes,
                    is_draining: false,
                };
                kinds.insert(spec.name.clone(), kind);
            }
        }
        Ok(process)
    }

    /// Stops the process's actors after their running requests. Without another process, the keys
    /// move to other nodes. Can be called again after it was canceled.
    pub(super) async fn remove(&self, name: &str, process: &Arc<Process>) {
        let is_other = |other: &Arc<Process>| !Arc::ptr_eq(other, process);
        if let Some(kind) = self.kinds.lock().await.get(name) {
            let takes_over = |other: &Arc<Process>| is_other(other) && !*other.is_retired.borrow();
            if !kind.processes.lock().iter().any(takes_over) {
                kind.host.pause();
            }
            process.is_retired.send_replace(true);
        }
        process.is_retired.closed().await;

        let mut kinds = self.kinds.lock().await;
        let Some(kind) = kinds.get_mut(name) else {
            return;
        };
        if kind.processes.lock().iter().any(is_other) {
            return kind.processes.lock().retain(is_other);
        }
        kind.is_draining = true;
        let host = kind.host.clone();
        drop(kinds);

        host.drain().await;
        self.kinds.lock().await.remove(name);
    }

    async fn start_host(
        &self,
        spec: &ServeActor,
        processes: Arc<Processes>,
    ) -> Result<KeyedHost, RpcError> {
        let construct = move |key: &str| PythonActor {
            key: key.to_owned(),
            instance: Instance::new(&processes),
            state: Value::Nil,
            older_version: None,
        };
        let idle_timeout = Duration::from_millis(spec.idle_timeout_ms);
        let mut host = self
            .mesh
            .host(&spec.name, construct)
            .idle_timeout(idle_timeout)
            .turn_span(turn_span)
            .stop_when(|actor| actor.instance.retired());
        if spec.durable {
            let missing = || RpcError::invalid("a durable actor needs a node with --actor-store");
            host = host.durable(self.store.as_ref().ok_or_else(missing)?);
        }
        Ok(host.start().await?)
    }
}

fn turn_span(kind: &str, method: &str, context: &mut Context) -> Span {
    let span = request_span!(context.trace_parent.as_deref(), "actor.turn", kind, method);
    inject_trace_parent(&span, &mut context.trace_parent);
    span
}

/// An object in a process. Dropping it has the process forget the object.
struct Instance {
    process: Arc<Process>,
    id: u64,
    is_retired: watch::Receiver<bool>,
    is_stopped: bool,
}

impl Instance {
    fn new(processes: &Processes) -> Self {
        let load = |process: &&Arc<Process>| {
            let is_retired = &process.is_retired;
            (*is_retired.borrow(), is_retired.receiver_count())
        };
        let process = processes.lock().iter().min_by_key(load).cloned();
        let process = process.expect("the last process stays listed until the host has stopped");

        Self {
            id: rand::random(),
            is_retired: process.is_retired.subscribe(),
            is_stopped: false,
            process,
        }
    }

    /// Resolves when the process drains or is lost.
    fn retired(&self) -> impl Future<Output = ()> + use<> {
        let mut is_retired = self.is_retired.clone();
        async move { drop(is_retired.wait_for(|is_retired| *is_retired).await) }
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        if !self.is_stopped {
            self.process.abandoned.lock().push(self.id);
            self.process.has_abandoned.notify_one();
        }
    }
}

pub(super) struct PythonActor {
    key: String,
    instance: Instance,
    /// Nil until a durable actor has changed its state.
    state: Value,
    /// Set until the process has migrated `state`, which it does when the instance starts.
    older_version: Option<u32>,
}

impl PythonActor {
    /// Runs `command`, and applies what it has asked of its context.
    async fn run(
        &mut self,
        command: ActorCommand,
        request: &Value,
        context: &mut ActorContext<Self>,
    ) -> Result<Value, RpcError> {
        let message = ActorMessage {
            selector: matches!(command, ActorCommand::Start).then(|| context.selector()),
            request,
            state: &self.state,
            older_version: self.older_version.take(),
            streams: context.is_streaming(),
            call: InboundCall::current(),
            ..ActorMessage::new(command, self.instance.id, &self.key)
        };
        let end = self
            .instance
            .process
            .exchange(message, Some(context))
            .await?;

        if let Some(state) = end.state {
            self.state = state;
        }
        for (timer, setting) in end.timers {
            match setting {
                Some((delay_ms, request)) => {
                    context.set_timer(timer, Duration::from_millis(delay_ms), request)?;
                }
                None => context.cancel_timer(&timer),
            }
        }
        if end.delete {
            context.delete();
        }
        if end.stop {
            context.stop();
        }
        Ok(end.reply)
    }
}

impl Actor for PythonActor {
    type Request = Value;
    type Reply = Value;

    async fn started(&mut self, context: &mut ActorContext<Self>) -> Result<(), RpcError> {
        let started = self.run(ActorCommand::Start, &Value::Nil, context).await;
        started.map(drop)
    }

    async fn handle(
        &mut self,
        request: Value,
        context: &mut ActorContext<Self>,
    ) -> Result<Value, RpcError> {
        self.run(ActorCommand::Handle, &request, context).await
    }

    fn is_cancellable(&self, request: &Value) -> bool {
        let methods = &self.instance.process.spec.cancellable;
        Self::method_name(request).is_some_and(|name| methods.iter().any(|method| method == name))
    }

    fn method_name(request: &Value) -> Option<&str> {
        let name = match request {
            Value::Map(entries) => &entries.first()?.0,
            name => name,
        };
        std::str::from_utf8(name.as_slice()?).ok()
    }

    async fn stopped(&mut self) {
        let message = ActorMessage {
            state: &self.state,
            ..ActorMessage::new(ActorCommand::Stop, self.instance.id, &self.key)
        };
        match self.instance.process.exchange(message, None).await {
            Ok(end) => {
                self.instance.is_stopped = true;
                if let Some(state) = end.state {
                    self.state = state;
                }
            }
            Err(error) => tracing::debug!(%error, "failed to stop a Python actor"),
        }
    }
}

impl Durable for PythonActor {
    type State = Value;

    fn state(&mut self) -> &mut Value {
        &mut self.state
    }

    fn schema_version(&self) -> u32 {
        self.instance.process.spec.schema_version
    }

    fn migrate(&mut self, older: OlderState<'_>) -> Result<Value, RpcError> {
        self.older_version = Some(older.version);
        older.decode()
    }
}

impl Process {
    /// Has the process cancel and forget abandoned instances. Runs until dropped.
    pub(super) async fn abort_abandoned(&self) {
        loop {
            self.has_abandoned.notified().await;
            let ids = std::mem::take(&mut *self.abandoned.lock());
            for id in ids {
                // A process that fails here is lost, with all its instances.
                let abort = ActorMessage::new(ActorCommand::Abort, id, "");
                drop(self.exchange(abort, None).await);
            }
        }
    }

    /// Sends `message`, and passes what the instance yields to the caller.
    async fn exchange(
        &self,
        message: ActorMessage<'_>,
        context: Option<&ActorContext<PythonActor>>,
    ) -> Result<TurnEnd, RpcError> {
        let full = |_| {
            RpcError::overloaded(format!(
                "the Python process is running {MAX_CONCURRENT_TURNS} requests; start more processes"
            ))
        };
        let _permit = match message.command {
            ActorCommand::Abort => None,
            _ => Some(
                timeout(TURN_WAIT_TIMEOUT, self.turns.acquire())
                    .await
                    .map_err(full)?,
            ),
        };

        let turn = async {
            let idle = self.idle_sockets.lock().pop();
            let mut socket = match idle {
                Some(socket) => socket,
                None => self.handler.connect().await?,
            };
            Frame::Message(encode(&message)?)
                .write(&mut socket)
                .await
                .map_err(lost)?;

            let result = loop {
                match Frame::read(&mut socket).await.map_err(lost)? {
                    Frame::Message(output) => match (decode(&output).map_err(lost)?, context) {
                        (ActorOutput::Yield(reply), Some(context)) => context.emit(reply).await?,
                        (ActorOutput::Yield(_), None) => {}
                        (ActorOutput::Return(end), _) => break Ok(end),
                    },
                    Frame::Error(error) => break Err(error),
                    Frame::End => return Err(RpcError::internal("unexpected frame from Python")),
                }
            };
            self.idle_sockets.lock().push(socket);
            result
        };
        tokio::select! {
            biased;
            result = turn => result,
            error = self.handler.deregistered() => Err(lost(error)),
        }
    }
}

/// The method may have run, so the error must not invite a retry.
fn lost(error: RpcError) -> RpcError {
    RpcError::internal(error.message)
}
