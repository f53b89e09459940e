//! The `actors` transport: one `ractor_cluster` cast per token.
//!
//! `ractor_cluster`'s write queue is unbounded, so this module adds credit-based flow control to
//! keep full-speed senders from exhausting memory.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use ractor::message::{BoxedDowncastErr, SerializedMessage};
use ractor::{Actor, ActorProcessingErr, ActorRef, Message, RpcReplyPort, pg};
use ractor_cluster::{NodeServer, NodeServerMessage, client_connect};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;

use super::workload::{
    BoxError, Client, Rx, StreamSpec, Tx, decode_spec, encode_spec, produce, wait_for,
};

/// Maximum unacknowledged tokens across all streams.
const WINDOW: usize = 32 << 10;
const ACK_INTERVAL: u32 = 1024;
const SOURCE: &str = "bench-source";
const COLLECTOR: &str = "bench-collector";

enum RawMessage {
    Cast(Vec<u8>),
    Call(Vec<u8>, RpcReplyPort<Vec<u8>>),
    Register(u32, mpsc::UnboundedSender<Bytes>),
}

impl Message for RawMessage {
    fn serializable() -> bool {
        true
    }

    fn serialize(self) -> Result<SerializedMessage, BoxedDowncastErr> {
        let variant = String::new();
        match self {
            Self::Cast(args) => Ok(SerializedMessage::Cast {
                variant,
                args,
                metadata: None,
            }),
            Self::Call(args, reply) => Ok(SerializedMessage::Call {
                variant,
                args,
                reply,
                metadata: None,
            }),
            Self::Register(..) => Err(BoxedDowncastErr),
        }
    }

    fn deserialize(message: SerializedMessage) -> Result<Self, BoxedDowncastErr> {
        match message {
            SerializedMessage::Cast { args, .. } => Ok(Self::Cast(args)),
            SerializedMessage::Call { args, reply, .. } => Ok(Self::Call(args, reply)),
            SerializedMessage::CallReply(..) => Err(BoxedDowncastErr),
        }
    }
}

async fn server(name: &str) -> Result<(ActorRef<NodeServerMessage>, u16), BoxError> {
    // Find a free port first, because `NodeServer` does not report the port it binds.
    let port = std::net::TcpListener::bind("127.0.0.1:0")?
        .local_addr()?
        .port();
    let server = NodeServer::new(
        port,
        "cookie".into(),
        name.into(),
        "localhost".into(),
        None,
        None,
    )
    .with_listen_addr(std::net::Ipv4Addr::LOCALHOST.into());
    let (server, _join_handle) = Actor::spawn(None, server, ()).await?;
    Ok((server, port))
}

fn first_member(group: &str) -> Option<ActorRef<RawMessage>> {
    pg::get_members(&group.to_owned())
        .into_iter()
        .next()
        .map(ActorRef::from)
}

struct Source;

struct SourceState {
    tasks: JoinSet<()>,
    window: Arc<Semaphore>,
}

impl Actor for Source {
    type Msg = RawMessage;
    type State = SourceState;
    type Arguments = ();

    async fn pre_start(
        &self,
        myself: ActorRef<RawMessage>,
        (): (),
    ) -> Result<SourceState, ActorProcessingErr> {
        pg::join(SOURCE.to_owned(), vec![myself.get_cell()]);
        Ok(SourceState {
            tasks: JoinSet::new(),
            window: Arc::new(Semaphore::new(WINDOW)),
        })
    }

    async fn handle(
        &self,
        _: ActorRef<RawMessage>,
        message: RawMessage,
        state: &mut SourceState,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            RawMessage::Cast(bytes) if bytes.is_empty() => {
                state.window.add_permits(ACK_INTERVAL as usize)
            }
            RawMessage::Cast(bytes) => {
                let (Some(spec), Some(collector)) = (decode_spec(&bytes), first_member(COLLECTOR))
                else {
                    return Err("invalid stream spec or missing collector".into());
                };
                let sender = Sender {
                    stream: spec.stream,
                    collector,
                    window: state.window.clone(),
                };
                state.tasks.spawn(produce(sender, spec));
            }
            RawMessage::Call(body, reply) => reply.send(body)?,
            RawMessage::Register(..) => {}
        }

        Ok(())
    }
}

struct Sender {
    stream: u32,
    collector: ActorRef<RawMessage>,
    window: Arc<Semaphore>,
}

impl Tx for Sender {
    async fn send(&mut self, frame: Vec<u8>) -> bool {
        let Ok(permit) = self.window.acquire().await else {
            return false;
        };
        permit.forget();
        let mut bytes = Vec::with_capacity(4 + frame.len());
        bytes.extend_from_slice(&self.stream.to_be_bytes());
        bytes.extend_from_slice(&frame);
        self.collector.cast(RawMessage::Cast(bytes)).is_ok()
    }
}

/// Starts the source and returns its port.
pub(crate) async fn serve() -> Result<u16, BoxError> {
    let (_server, port) = server("source").await?;
    Actor::spawn(None, Source, ()).await?;
    Ok(port)
}

struct Collector;

#[derive(Default)]
struct CollectorState {
    streams: HashMap<u32, mpsc::UnboundedSender<Bytes>>,
    unacknowledged: u32,
}

impl Actor for Collector {
    type Msg = RawMessage;
    type State = CollectorState;
    type Arguments = ();

    async fn pre_start(
        &self,
        myself: ActorRef<RawMessage>,
        (): (),
    ) -> Result<CollectorState, ActorProcessingErr> {
        pg::join(COLLECTOR.to_owned(), vec![myself.get_cell()]);
        Ok(CollectorState::default())
    }

    async fn handle(
        &self,
        _: ActorRef<RawMessage>,
        message: RawMessage,
        state: &mut CollectorState,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            RawMessage::Register(stream, queue) => {
                state.streams.insert(stream, queue);
            }
            RawMessage::Cast(bytes) => {
                let (stream, payload) = bytes
                    .split_first_chunk::<4>()
                    .ok_or("message is too short for a stream ID")?;
                if let Some(queue) = state.streams.get(&u32::from_be_bytes(*stream)) {
                    queue.send(Bytes::copy_from_slice(payload))?;
                }

                state.unacknowledged += 1;
                if state.unacknowledged == ACK_INTERVAL {
                    state.unacknowledged = 0;
                    first_member(SOURCE)
                        .ok_or("source actor not found")?
                        .cast(RawMessage::Cast(Vec::new()))?;
                }
            }
            RawMessage::Call(..) => {}
        }

        Ok(())
    }
}

#[derive(Clone)]
pub(crate) struct RactorClient {
    collector: ActorRef<RawMessage>,
    source: ActorRef<RawMessage>,
}

impl RactorClient {
    pub(crate) async fn connect(address: SocketAddr) -> Result<Self, BoxError> {
        let (server, _port) = server("sink").await?;
        let (collector, _join_handle) = Actor::spawn(None, Collector, ()).await?;
        client_connect(&server, address).await?;
        wait_for(
            || first_member(SOURCE).is_some(),
            "source actor is discovered",
        )
        .await?;
        // The source must discover the collector before the first stream opens.
        let source = first_member(SOURCE).ok_or("source actor disappeared")?;
        tokio::time::sleep(std::time::Duration::from_millis(300)).await;
        Ok(Self { collector, source })
    }
}

impl Client for RactorClient {
    type Rx = Receiver;

    async fn open(&self, spec: StreamSpec) -> Result<Receiver, BoxError> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.collector
            .cast(RawMessage::Register(spec.stream, sender))?;
        self.source.cast(RawMessage::Cast(encode_spec(spec)))?;
        Ok(Receiver(receiver))
    }

    async fn call(&self, body: Vec<u8>) -> Result<Bytes, BoxError> {
        let timeout = Some(std::time::Duration::from_secs(10));
        match self
            .source
            .call(|reply| RawMessage::Call(body, reply), timeout)
            .await?
        {
            ractor::rpc::CallResult::Success(reply) => Ok(reply.into()),
            other => Err(format!("{other:?}").into()),
        }
    }
}

pub(crate) struct Receiver(mpsc::UnboundedReceiver<Bytes>);

impl Rx for Receiver {
    async fn recv(&mut self) -> Option<Bytes> {
        self.0.recv().await
    }
}
