//! Frames and messages of the Python socket, mirrored by `python/src/starling/_wire.py`.
//!
//! A frame is a kind byte, a big-endian `u32` length and a MessagePack payload with field names.
//!
//! | Socket | Opening messages | Then |
//! |---|---|---|
//! | Call from Python | [`VERSION`], [`Hello`], request | Responses, then `End` or `Error`. After `End`, another call may follow. |
//! | Call to an actor | [`ActorMessage`] | [`ActorOutput`]s up to `Return`, or `Error`. The node replies to each `Checkpoint`. Another message may follow. Closing the socket cancels the method. |
//! | Call to Python | [`InboundCall`] or nil, request | Responses, then `End` or `Error` |
//! | Registration | [`VERSION`], [`Hello`] | The node replies `End` or `Error`, then sends one byte with a descriptor per call. Python sends empty messages as heartbeats, and `End` to drain. |

use std::io;

use bytes::Bytes;
use rmpv::Value;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use starling_cluster::limits::MAX_FRAME_PAYLOAD;
use starling_cluster::transport::stream::{Context, RpcError};
use starling_ids::LabelSelector;
use starling_ids::baggage::Baggage;
use starling_sdk::{ModelApi, Timer, current_call};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

pub(super) const VERSION: u32 = 4;

const MESSAGE: u8 = 0;
const END: u8 = 1;
const ERROR: u8 = 2;

#[derive(Debug)]
pub(super) enum Frame {
    Message(Bytes),
    End,
    Error(RpcError),
}

impl Frame {
    /// Reads one frame. Not cancel safe.
    pub(super) async fn read(reader: &mut (impl AsyncRead + Unpin)) -> Result<Self, RpcError> {
        let kind = reader.read_u8().await.map_err(disconnected)?;
        let len = reader.read_u32().await.map_err(disconnected)? as usize;
        if len > MAX_FRAME_PAYLOAD {
            return Err(RpcError::invalid(format!(
                "message of {len} bytes exceeds the limit of {MAX_FRAME_PAYLOAD}"
            )));
        }
        let mut payload = vec![0; len];
        let read = reader.read_exact(&mut payload).await;
        read.map_err(disconnected)?;
        match kind {
            MESSAGE => Ok(Self::Message(payload.into())),
            END => Ok(Self::End),
            ERROR => decode(&payload).map(Self::Error),
            _ => Err(RpcError::invalid(format!("unknown frame kind {kind}"))),
        }
    }

    pub(super) async fn write(
        self,
        writer: &mut (impl AsyncWrite + Unpin),
    ) -> Result<(), RpcError> {
        let (kind, payload) = match self {
            Self::Message(payload) => (MESSAGE, payload),
            Self::End => (END, Bytes::new()),
            Self::Error(error) => (ERROR, encode(&error)?),
        };
        let len = u32::try_from(payload.len()).map_err(invalid)?;
        let frame = [&[kind][..], &len.to_be_bytes(), &payload].concat();
        writer.write_all(&frame).await.map_err(disconnected)
    }
}

/// The purpose of a connection.
#[derive(Debug, Deserialize)]
#[serde(tag = "type")]
pub(super) enum Hello {
    ServeEndpoint(ServeEndpoint),
    ServeModel(ServeModel),
    ServeActor(ServeActor),
    Call(Call),
}

#[derive(Debug, Deserialize)]
pub(super) struct ServeEndpoint {
    pub(super) name: String,
    pub(super) max_concurrency: u16,
}

#[derive(Debug, Deserialize)]
pub(super) struct ServeModel {
    pub(super) name: String,
    pub(super) max_concurrency: u16,
    /// An absolute path or a Hugging Face model ID. `None` selects the byte-level tokenizer.
    pub(super) tokenizer: Option<String>,
    pub(super) context_length: Option<u32>,
    pub(super) revision: Option<String>,
}

#[derive(Debug, Clone, Deserialize)]
pub(super) struct ServeActor {
    pub(super) name: String,
    pub(super) durable: bool,
    pub(super) idle_timeout_ms: u64,
    pub(super) handler_timeout_ms: u64,
    pub(super) schema_version: u32,
    /// The methods that are canceled when their caller leaves.
    pub(super) cancellable: Vec<String>,
    /// The methods that run on a copy of the saved state.
    pub(super) read_only: Vec<String>,
}

impl ServeActor {
    /// Returns whether one host can serve both, which may be two versions of a class.
    pub(super) fn can_share_host(&self, other: &Self) -> bool {
        self.durable == other.durable
            && self.idle_timeout_ms == other.idle_timeout_ms
            && self.handler_timeout_ms == other.handler_timeout_ms
    }
}

#[derive(Debug, Deserialize)]
pub(super) struct Call {
    pub(super) target: Target,
    pub(super) timeout_ms: u32,
    pub(super) context: Option<CallContext>,
    /// Replaces the tenant of `context`.
    pub(super) tenant: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(tag = "type")]
pub(super) enum Target {
    Endpoint {
        name: String,
        wait_for_ready: bool,
    },
    Actor(ActorTarget),
    /// The request is a kind.
    ListActors,
    Model {
        api: ModelApi,
        session: Option<String>,
    },
    /// The request is a `LauncherCommand`.
    Launcher,
}

#[derive(Debug, Deserialize)]
pub(super) struct ActorTarget {
    pub(super) kind: String,
    pub(super) key: String,
    pub(super) selector: Option<String>,
    pub(super) mode: ActorMode,
}

#[derive(Debug, Clone, Copy, Deserialize)]
pub(super) enum ActorMode {
    Call,
    Stream,
    Send,
}

#[derive(Clone, Copy, Serialize)]
pub(super) enum ActorCommand {
    /// Create the instance, and run its `started` method.
    Start,
    Handle,
    /// Create an instance without `started`, handle a read-only request, and forget it.
    Read,
    /// Run its `stopped` method, and forget it.
    Stop,
    /// Cancel its running method, and forget it.
    Abort,
}

/// A command for an instance of an actor class.
#[derive(Serialize)]
pub(super) struct ActorMessage<'a> {
    pub(super) command: ActorCommand,
    pub(super) instance: u64,
    pub(super) key: &'a str,
    /// Set for `Start` and `Read`.
    pub(super) selector: Option<&'a LabelSelector>,
    pub(super) request: &'a Value,
    /// The durable state, or nil for that of the constructor.
    pub(super) state: &'a Value,
    /// The schema version of a `state` that must be migrated.
    pub(super) older_version: Option<u32>,
    pub(super) streams: bool,
    pub(super) call: Option<InboundCall>,
}

impl<'a> ActorMessage<'a> {
    pub(super) fn new(command: ActorCommand, instance: u64, key: &'a str) -> Self {
        Self {
            command,
            instance,
            key,
            selector: None,
            request: &Value::Nil,
            state: &Value::Nil,
            older_version: None,
            streams: false,
            call: None,
        }
    }
}

#[derive(Deserialize)]
pub(super) enum ActorOutput {
    Yield(Value),
    /// The node replies with `Error`, or with the milliseconds until the call's deadline, if any.
    Checkpoint(Changes),
    Return(TurnEnd),
}

/// What a method has changed since its start or its last checkpoint.
#[derive(Deserialize)]
pub(super) struct Changes {
    /// Set if the durable state has changed.
    pub(super) state: Option<Value>,
    /// Each timer's delay in milliseconds and its request, or nil to cancel it.
    pub(super) timers: Vec<(Timer, Option<(u64, Value)>)>,
}

/// The result of a method, and what it has asked of its context.
#[derive(Deserialize)]
pub(super) struct TurnEnd {
    pub(super) reply: Value,
    pub(super) changes: Changes,
    pub(super) delete: bool,
    pub(super) stop: bool,
}

/// The context of a call to Python, and the milliseconds until its deadline.
#[derive(Debug, Serialize)]
pub(super) struct InboundCall(CallContext, u64);

impl InboundCall {
    pub(super) fn current() -> Option<Self> {
        let context = current_call()?.child();
        let time_left_ms = u64::try_from(context.time_left.as_millis()).unwrap_or(u64::MAX);
        Some(Self(CallContext::new(&context), time_left_ms))
    }

    pub(super) fn time_left_ms(&self) -> u64 {
        self.1
    }
}

/// The part of a [`Context`] that a Python handler sees and passes on to its own calls.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct CallContext {
    request_id: String,
    tenant: String,
    priority: i32,
    traceparent: Option<String>,
    baggage: String,
    callers: Vec<(String, u64)>,
}

impl CallContext {
    fn new(context: &Context) -> Self {
        Self {
            request_id: context.request.to_string(),
            tenant: context.tenant.clone(),
            priority: context.priority,
            traceparent: context.trace_parent.clone(),
            baggage: context.baggage.to_header(),
            callers: context.callers.clone(),
        }
    }

    pub(super) fn apply_to(&self, context: &mut Context) {
        context.request = self.request_id.parse().unwrap_or(context.request);
        context.tenant.clone_from(&self.tenant);
        context.priority = self.priority;
        context.trace_parent.clone_from(&self.traceparent);
        context.baggage = Baggage::from_header(&self.baggage).0;
        context.callers.clone_from(&self.callers);
    }
}

pub(super) fn encode(value: &impl Serialize) -> Result<Bytes, RpcError> {
    Ok(rmp_serde::to_vec_named(value).map_err(invalid)?.into())
}

pub(super) fn decode<T: DeserializeOwned>(payload: &[u8]) -> Result<T, RpcError> {
    starling_codec::decode(payload).map_err(invalid)
}

pub(super) fn invalid(error: impl ToString) -> RpcError {
    RpcError::invalid(error.to_string())
}

pub(super) fn disconnected(error: io::Error) -> RpcError {
    RpcError::unavailable(format!("the Python process disconnected: {error}"))
}
