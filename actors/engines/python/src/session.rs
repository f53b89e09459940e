//! Serves one connection from a Python process: calls, or a handler's registration.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use starling_actors::supervision_tree::DynamicWorkers;
use starling_actors::worker::config::{EngineOptions, WorkerConfig};
use starling_cluster::mesh::{Extension, Mesh};
use starling_cluster::supervision::SupervisorHandle;
use starling_cluster::transport::stream::RpcError;
use starling_protocol::disagg::WorkerRole;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, BufWriter};
use tokio::net::UnixStream;
use tokio::net::unix::ReadHalf;
use tokio::sync::watch;
use tokio::time::timeout;

use super::actors::ActorTable;
use super::calls::Caller;
use super::endpoints::EndpointTable;
use super::engine::ENGINE_NAME;
use super::handler::{CallQueue, PythonHandler};
use super::model::PythonModel;
use super::options::PythonOptions;
use super::wire::{
    Call, Frame, Hello, ServeActor, ServeEndpoint, ServeModel, VERSION, decode, disconnected,
};

/// Limit on the calls in flight from all Python processes.
pub(super) const MAX_CALLS: usize = 4_096;

/// Time allowed for reading each opening message and for writing an error.
const IO_TIMEOUT: Duration = Duration::from_secs(30);

/// Time for requests to deliver their errors after a model's process disconnects or stalls.
const FAILURE_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// Delays the node's shutdown until calls from Python finish. Each call holds a receiver.
#[derive(Default)]
pub(super) struct OutboundCalls(watch::Sender<()>);

impl Extension for OutboundCalls {
    fn before_leave<'a>(&'a self, _mesh: &'a Mesh, limit: Duration) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if timeout(limit, self.0.closed()).await.is_err() {
                tracing::warn!("drain timed out with calls from Python in flight");
            }
        })
    }
}

/// State shared by all connections.
pub(super) struct SessionContext {
    pub(super) options: PythonOptions,
    pub(super) endpoints: Arc<EndpointTable>,
    pub(super) actors: ActorTable,
    pub(super) caller: Caller,
    pub(super) outbound_calls: Arc<OutboundCalls>,
    pub(super) workers: DynamicWorkers,
    pub(super) supervisor: SupervisorHandle,
}

impl SessionContext {
    pub(super) async fn serve(self: Arc<Self>, socket: UnixStream) {
        let mut socket = BufReader::new(socket);
        if let Err(error) = Box::pin(self.serve_requests(&mut socket)).await {
            // If the write fails, the process still sees the socket close without an `End` frame.
            drop(timeout(IO_TIMEOUT, Frame::Error(error).write(&mut socket)).await);
        }
    }

    async fn serve_requests(&self, socket: &mut BufReader<UnixStream>) -> Result<(), RpcError> {
        loop {
            // A process sends nothing after a registration until it is confirmed, so the buffer is
            // empty.
            match read_hello(socket).await? {
                Hello::Call(call) => {
                    if !self.relay_call(call, socket).await? {
                        return Ok(());
                    }
                }
                Hello::ServeEndpoint(spec) => {
                    return self.serve_endpoint(spec, socket.get_mut()).await;
                }
                Hello::ServeModel(spec) => {
                    return Box::pin(self.serve_model(spec, socket.get_mut())).await;
                }
                Hello::ServeActor(spec) => return self.serve_actor(spec, socket.get_mut()).await,
            }
        }
    }

    /// Returns whether the call has ended in a way that lets the socket carry another.
    async fn relay_call(
        &self,
        call: Call,
        socket: &mut BufReader<UnixStream>,
    ) -> Result<bool, RpcError> {
        let _in_flight = self.outbound_calls.0.subscribe();
        if self.outbound_calls.0.receiver_count() > MAX_CALLS {
            return Err(RpcError::overloaded(format!(
                "the node has {MAX_CALLS} calls from Python in flight; make fewer at once"
            )));
        }

        let request = read_message(socket).await?;
        let time_limit = Duration::from_millis(call.timeout_ms.into()) + IO_TIMEOUT;
        let (mut reader, writer) = socket.get_mut().split();

        let relay = async {
            let mut responses = self.caller.call(call, request).await?;
            // Flushes only before a wait, so a single response and its `End` take one write.
            let mut writer = BufWriter::new(writer);
            loop {
                let next = match responses.next().now_or_never() {
                    Some(next) => next,
                    None => {
                        writer.flush().await.map_err(disconnected)?;
                        responses.next().await
                    }
                };
                let is_complete = next.is_none();
                let frame = next.map_or(Frame::End, |result| {
                    result.map_or_else(Frame::Error, Frame::Message)
                });
                let is_last = !matches!(frame, Frame::Message(_));
                frame.write(&mut writer).await?;
                if is_last {
                    writer.flush().await.map_err(disconnected)?;
                    return Ok(is_complete);
                }
            }
        };
        tokio::select! {
            biased;
            // The timeout can interrupt a frame mid-write, so close without an error frame.
            result = timeout(time_limit, relay) => result.unwrap_or(Ok(false)),
            _closed = reader.read_u8() => Ok(false),
        }
    }

    async fn serve_actor(&self, spec: ServeActor, socket: &mut UnixStream) -> Result<(), RpcError> {
        let (handler, calls) = PythonHandler::new();
        let process = self.actors.register(&spec, handler).await?;
        let remove = || self.actors.remove(&spec.name, &process);
        tokio::select! {
            () = self.run_handler(&spec.name, socket, calls, remove()) => {}
            () = process.abort_abandoned() => {}
        }
        remove().await;
        Ok(())
    }

    async fn serve_endpoint(
        &self,
        spec: ServeEndpoint,
        socket: &mut UnixStream,
    ) -> Result<(), RpcError> {
        let name = spec.name.clone();
        let (handler, calls) = PythonHandler::new();
        // `handler` stays alive so that the call queue remains open during the drain.
        let replica = self.endpoints.register(spec, handler.clone())?;
        self.run_handler(&name, socket, calls, replica.drain())
            .await;
        Ok(())
    }

    async fn serve_model(&self, spec: ServeModel, socket: &mut UnixStream) -> Result<(), RpcError> {
        let name = spec.name.clone();
        let (handler, calls) = PythonHandler::new();
        let config = WorkerConfig {
            model: Arc::new(PythonModel::load(spec, handler, &self.options).await?),
            engine: ENGINE_NAME.to_owned(),
            count: 1,
            role: WorkerRole::Both,
        };
        let options = EngineOptions {
            kv_events_disabled: true,
            ..EngineOptions::default()
        };
        let starting = self.workers.start(&self.supervisor, &config, options);
        let worker = starting.await?;
        self.run_handler(&name, socket, calls, worker.drain()).await;
        timeout(FAILURE_GRACE_PERIOD, worker.drain()).await.ok();
        worker.stop().await;
        Ok(())
    }

    /// Confirms a registration and forwards calls until the process is lost or has drained. The
    /// process enforces the drain timeout by disconnecting.
    async fn run_handler(
        &self,
        name: &str,
        socket: &mut UnixStream,
        calls: CallQueue,
        drain: impl Future<Output = ()>,
    ) {
        tracing::info!(name, "Python handler registered");

        let (mut reader, mut writer) = socket.split();
        let forward = async {
            Frame::End.write(&mut writer).await?;
            calls.forward(writer.as_ref()).await
        };

        let monitor = async {
            self.read_heartbeats(&mut reader).await?;
            tokio::select! {
                () = drain => Ok(()),
                result = self.read_heartbeats(&mut reader) => result,
            }
        };

        let result = tokio::select! {
            result = forward => result,
            result = monitor => result,
        };
        match result {
            Ok(()) => tracing::info!(name, "Python handler drained"),
            Err(error) => tracing::warn!(name, reason = error.message, "Python handler lost"),
        }
    }

    /// Reads heartbeats until the process requests a drain. Fails on a timeout or a disconnect.
    async fn read_heartbeats(&self, reader: &mut ReadHalf<'_>) -> Result<(), RpcError> {
        let limit = self.options.stall_timeout;
        let stalled = |_| {
            RpcError::unavailable(format!(
                "no heartbeat within --engine-stall-timeout-secs ({limit:?}); move blocking code off the event loop"
            ))
        };
        loop {
            let frame = timeout(limit, Frame::read(reader)).await;
            if let Frame::End = frame.map_err(stalled)?? {
                return Ok(());
            }
        }
    }
}

async fn read_hello(socket: &mut BufReader<UnixStream>) -> Result<Hello, RpcError> {
    let version: u32 = decode(&read_message(socket).await?)?;
    if version != VERSION {
        return Err(RpcError::invalid(format!(
            "the starling-mesh package uses protocol {version}, but the node uses {VERSION}; install both from one release"
        )));
    }
    decode(&read_message(socket).await?)
}

async fn read_message(socket: &mut BufReader<UnixStream>) -> Result<Bytes, RpcError> {
    let frame = timeout(IO_TIMEOUT, Frame::read(socket)).await;
    match frame.map_err(|_| RpcError::unavailable("timed out reading the request"))?? {
        Frame::Message(payload) => Ok(payload),
        _ => Err(RpcError::invalid("expected a message frame")),
    }
}
