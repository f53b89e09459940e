//! Keyed actors whose code runs in Python processes.
//!
//! The node hosts the kind with a [`PythonActor`] per key, so placement, mailboxes, timers and
//! durable state are those of Rust actors. Each one forwards its requests to an instance of the
//! class, in whichever local process had the fewest when it was activated.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rmpv::Value;
use starling_sdk::{
    Actor, ActorContext, Context, Durable, KeyedHost, Mesh, OlderState, RpcError, StateStore,
};
use starling_telemetry::{inject_trace_parent, request_span};
use tracing::Span;

use super::actor_process::{Instance, Process, Processes, Turn};
use super::handler::PythonHandler;
use super::wire::{
    ActorCommand, ActorMessage, ActorOutput, Changes, InboundCall, ServeActor, TurnEnd, encode,
};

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
        let process = Arc::new(Process::new(spec.clone(), handler));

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
        let readers = processes.clone();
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
            .handler_timeout(Duration::from_millis(spec.handler_timeout_ms))
            .turn_span(turn_span)
            .stop_when(|actor| actor.instance.retired());
        if spec.durable {
            let missing = || RpcError::invalid("a durable actor needs a node with --actor-store");
            host = host
                .durable(self.store.as_ref().ok_or_else(missing)?)
                .read_only(move |request| is_read_only(&readers, request));
        }
        Ok(host.start().await?)
    }
}

fn turn_span(kind: &str, method: &str, context: &mut Context) -> Span {
    let span = request_span!(context.trace_parent.as_deref(), "actor.turn", kind, method);
    inject_trace_parent(&span, &mut context.trace_parent);
    span
}

/// Any of the processes may get the request, and they may run different versions of the class.
fn is_read_only(processes: &Processes, request: &Value) -> bool {
    let declares = |process: &Arc<Process>| names_one_of(request, &process.spec.read_only);
    processes.lock().iter().all(declares)
}

fn names_one_of(request: &Value, methods: &[String]) -> bool {
    let name = PythonActor::method_name(request);
    name.is_some_and(|name| methods.iter().any(|method| method == name))
}

pub(super) struct PythonActor {
    key: String,
    instance: Instance,
    /// Nil until a durable actor has changed its state.
    state: Value,
    /// Set until the process has migrated `state`, which it does when it creates the object.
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
        let process = self.instance.process.clone();
        let creates_object = matches!(command, ActorCommand::Start | ActorCommand::Read);
        let message = ActorMessage {
            selector: creates_object.then(|| context.selector()),
            request,
            state: &self.state,
            older_version: self.older_version.take(),
            streams: context.is_streaming(),
            call: InboundCall::current(),
            ..ActorMessage::new(command, self.instance.id, &self.key)
        };

        let mut turn = process.begin(message).await?;
        let end = self.follow(&mut turn, context).await;
        turn.release();
        let end = end?;

        self.apply(end.changes, context)?;
        if end.delete {
            context.delete();
        }
        if end.stop {
            context.stop();
        }
        Ok(end.reply)
    }

    /// Passes what the method yields to the caller, and saves its checkpoints, until it ends.
    async fn follow(
        &mut self,
        turn: &mut Turn<'_>,
        context: &mut ActorContext<Self>,
    ) -> Result<TurnEnd, RpcError> {
        loop {
            match turn.receive().await? {
                ActorOutput::Yield(reply) => {
                    let emit = context.emit(reply);
                    self.instance.process.unless_lost(emit).await?;
                }
                ActorOutput::Checkpoint(changes) => {
                    // A method that caught this error would go on with only some of its timers.
                    self.apply(changes, context)?;
                    let response = self.checkpoint(context).await;
                    turn.send(response).await?;
                }
                ActorOutput::Return(end) => return Ok(end),
            }
        }
    }

    /// Returns the response for the process: a checkpoint can extend the deadline of nested calls.
    async fn checkpoint(&mut self, context: &mut ActorContext<Self>) -> Result<Bytes, RpcError> {
        context.checkpoint(self).await?;
        encode(&InboundCall::current().map(|call| call.time_left_ms()))
    }

    fn apply(
        &mut self,
        changes: Changes,
        context: &mut ActorContext<Self>,
    ) -> Result<(), RpcError> {
        if let Some(state) = changes.state {
            self.state = state;
        }
        for (timer, setting) in changes.timers {
            match setting {
                Some((delay_ms, request)) => {
                    context.set_timer(timer, Duration::from_millis(delay_ms), request)?;
                }
                None => context.cancel_timer(&timer),
            }
        }
        Ok(())
    }
}

impl Actor for PythonActor {
    type Request = Value;
    type Reply = Value;

    async fn started(&mut self, context: &mut ActorContext<Self>) -> Result<(), RpcError> {
        self.instance.is_started = true;
        let started = self.run(ActorCommand::Start, &Value::Nil, context).await;
        started.map(drop)
    }

    async fn handle(
        &mut self,
        request: Value,
        context: &mut ActorContext<Self>,
    ) -> Result<Value, RpcError> {
        let command = if context.is_read_only() {
            ActorCommand::Read
        } else {
            ActorCommand::Handle
        };
        self.run(command, &request, context).await
    }

    fn is_cancellable(&self, request: &Value) -> bool {
        names_one_of(request, &self.instance.process.spec.cancellable)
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
        match self.instance.process.run_plain(message).await {
            Ok(end) => {
                self.instance.is_started = false;
                if let Some(state) = end.changes.state {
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
