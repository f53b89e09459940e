//! Frames and messages of the Python socket, mirrored by `python/src/starling/_wire.py`.
//!
//! A frame is a kind byte, a big-endian `u32` length and a MessagePack payload with field names.
//!
//! | Socket | Opening messages | Then |
//! |---|---|---|
//! | Call from Python | [`VERSION`], [`Hello`], request | Responses, then `End` or `Error` |
//! | Call to Python | [`CallContext`] or nil, request | Responses, then `End` or `Error` |
//! | Registration | [`VERSION`], [`Hello`] | The node replies `End` or `Error`, then sends one byte with a descriptor per call. Python sends empty messages as heartbeats, and `End` to drain. |

use std::io;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use starling_cluster::limits::MAX_FRAME_PAYLOAD;
use starling_cluster::transport::stream::{Context, RpcError};
use starling_ids::baggage::Baggage;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

pub(super) const VERSION: u32 = 1;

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

#[derive(Debug, Deserialize)]
pub(super) struct Call {
    pub(super) name: String,
    pub(super) timeout_ms: u32,
    pub(super) wait_for_ready: bool,
    pub(super) context: Option<CallContext>,
}

/// The part of a [`Context`] that a Python handler sees and passes on to its own calls.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct CallContext {
    request_id: String,
    tenant: String,
    priority: i32,
    traceparent: Option<String>,
    baggage: String,
}

impl CallContext {
    pub(super) fn new(context: &Context) -> Self {
        Self {
            request_id: context.request.to_string(),
            tenant: context.tenant.clone(),
            priority: context.priority,
            traceparent: context.trace_parent.clone(),
            baggage: context.baggage.to_header(),
        }
    }

    pub(super) fn apply_to(&self, context: &mut Context) {
        context.request = self.request_id.parse().unwrap_or(context.request);
        context.tenant.clone_from(&self.tenant);
        context.priority = self.priority;
        context.trace_parent.clone_from(&self.traceparent);
        context.baggage = Baggage::from_header(&self.baggage).0;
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
