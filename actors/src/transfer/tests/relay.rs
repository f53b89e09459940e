//! A relay in front of a sender's endpoint, which injects faults into the control messages.

use std::future::{pending, ready};
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::{TaskOwner, TaskSpawner};
use starling_cluster::transport::stream::{
    Context, IncomingStream, StreamHandler, StreamRx, StreamTx,
};
use starling_ids::EndpointName;
use starling_protocol::endpoints;

use crate::transfer::encoding::encode;
use crate::transfer::wire::{ReceiverMsg, SenderMsg, TransferRequest};

pub(super) enum Message {
    /// The request for blocks, which is never duplicated or reordered.
    Open,
    Sender(Box<SenderMsg>),
    Receiver(ReceiverMsg),
    /// The end of either direction.
    End,
}

impl Message {
    /// Returns whether the message announces a slice.
    pub(super) fn is_ready(&self) -> bool {
        matches!(self, Self::Sender(message) if matches!(**message, SenderMsg::Ready { .. }))
    }

    fn to_frame(&self) -> Option<Bytes> {
        match self {
            Self::Sender(message) => Some(encode(message)),
            Self::Receiver(message) => Some(encode(message)),
            Self::Open | Self::End => None,
        }
    }
}

/// What happens to one message. The other direction is not affected.
pub(super) enum Fault {
    None,
    Drop,
    Duplicate,
    /// Swaps the message with the next one.
    Reorder,
    /// Holds the message and all later ones until the future resolves.
    Delay(BoxFuture<'static, ()>),
    /// Breaks the stream.
    Cut,
}

impl Fault {
    /// Makes the message's author look frozen: the stream stays open, and nothing arrives.
    pub(super) fn freeze() -> Self {
        Self::Delay(pending().boxed())
    }
}

type Script = dyn Fn(&Context, &mut Message) -> Fault + Send + Sync;

#[derive(Clone)]
pub(super) struct Relay {
    mesh: Mesh,
    sender: Arc<dyn StreamHandler>,
    script: Arc<Script>,
    tasks: TaskSpawner,
}

impl Relay {
    /// The worker index to which the sender's endpoint moves, so a node has at most one relay.
    const UPSTREAM: u16 = 99;

    /// Passes the transfers of `endpoint` through `script` until the result is dropped.
    pub(super) fn install(
        mesh: &Mesh,
        endpoint: &EndpointName,
        script: impl Fn(&Context, &mut Message) -> Fault + Send + Sync + 'static,
    ) -> TaskOwner {
        let tasks = TaskOwner::isolated(1_024);
        let registry = mesh.endpoints();
        let relay = Self {
            mesh: mesh.clone(),
            sender: registry.get(endpoint).expect("the endpoint is served"),
            script: Arc::new(script),
            tasks: tasks.spawner(),
        };

        assert!(registry.try_serve(endpoints::worker_kv(Self::UPSTREAM), relay.sender.clone()));
        registry.serve(endpoint.clone(), Arc::new(relay));
        tasks
    }

    async fn run(self, incoming: IncomingStream) {
        let IncomingStream {
            context,
            body,
            acceptor,
            ..
        } = incoming;
        let fault = (self.script)(&context, &mut Message::Open);
        match fault {
            Fault::Drop | Fault::Cut => return,
            Fault::Delay(delay) => delay.await,
            Fault::None | Fault::Duplicate | Fault::Reorder => {}
        }

        let mesh = &self.mesh;
        let endpoint = endpoints::worker_kv(Self::UPSTREAM);
        let opening = mesh.open(
            mesh.node(),
            mesh.incarnation(),
            &endpoint,
            context.clone(),
            body,
        );
        let Ok(sender) = opening.await else {
            return;
        };
        let Some((tx, rx)) = acceptor.accept(sender.reply) else {
            return;
        };

        let downstream = self.forward(&context, sender.rx, tx, |frame| {
            Message::Sender(starling_codec::decode(frame).expect("decodes"))
        });
        let upstream = self.forward(&context, rx, sender.tx, |frame| {
            Message::Receiver(starling_codec::decode(frame).expect("decodes"))
        });
        futures::future::join(downstream, upstream).await;
    }

    async fn forward(
        &self,
        context: &Context,
        mut rx: StreamRx,
        tx: StreamTx,
        decode: fn(&[u8]) -> Message,
    ) {
        let mut overtaken: Option<Bytes> = None;
        loop {
            let mut message = match rx.recv().await {
                Some(Ok(frame)) => decode(&frame),
                _ => Message::End,
            };
            let fault = (self.script)(context, &mut message);

            let mut frames = Vec::from_iter(message.to_frame());
            let earlier = overtaken.take();
            match fault {
                Fault::None => {}
                Fault::Drop => frames.clear(),
                Fault::Duplicate => frames.extend(message.to_frame()),
                Fault::Reorder => overtaken = frames.pop(),
                Fault::Delay(delay) => delay.await,
                Fault::Cut => return,
            }

            frames.extend(earlier);
            for frame in frames {
                // Stopping here would tell the author that its peer is gone.
                tx.send(frame).await.ok();
            }
            if matches!(message, Message::End) {
                return tx.end();
            }
        }
    }
}

impl StreamHandler for Relay {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        let request: TransferRequest = starling_codec::decode(&incoming.body).expect("decodes");
        if !matches!(request, TransferRequest::Blocks(_)) {
            return self.sender.open(incoming);
        }

        self.tasks.spawn(self.clone().run(incoming));
        ready(()).boxed()
    }
}
