//! Registry of stream endpoints and their handlers.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::RwLock;
use starling_ids::{EndpointName, NodeId, suggest};

use super::{Context, RpcError, StreamRx, StreamTx};

/// Handles streams for an endpoint. Runs on the async runtime and must not block.
pub trait StreamHandler: Send + Sync + 'static {
    /// Handles one stream. Dropping `incoming` without responding rejects it as
    /// [`super::RpcErrorKind::Internal`].
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()>;
}

/// An inbound stream waiting to be accepted or rejected.
#[derive(Debug)]
pub struct IncomingStream {
    /// Node that opened the stream, which may be the local node.
    pub peer: NodeId,
    /// Request ID, deadline, tenant and priority.
    pub context: Context,
    /// Initial request body.
    pub body: Bytes,
    /// Accepts or rejects the stream.
    pub acceptor: Acceptor,
}

type RespondFn = Box<dyn FnOnce(Result<Bytes, RpcError>) -> Option<(StreamTx, StreamRx)> + Send>;

/// One-shot responder for an [`IncomingStream`].
#[derive(derive_more::Debug)]
#[debug("Acceptor")]
pub struct Acceptor {
    respond: Option<RespondFn>,
}

impl Acceptor {
    /// `respond` returns the stream halves if the stream is accepted and the client is still
    /// waiting.
    pub(crate) fn new(
        respond: impl FnOnce(Result<Bytes, RpcError>) -> Option<(StreamTx, StreamRx)> + Send + 'static,
    ) -> Self {
        Self {
            respond: Some(Box::new(respond)),
        }
    }

    /// Accepts the stream with a reply body. Returns `None` if the client is gone or the reply
    /// cannot be sent.
    pub fn accept(mut self, reply: Bytes) -> Option<(StreamTx, StreamRx)> {
        self.respond.take().and_then(|respond| respond(Ok(reply)))
    }

    /// Rejects the stream with `error`.
    pub fn reject(mut self, error: RpcError) {
        if let Some(respond) = self.respond.take() {
            respond(Err(error));
        }
    }
}

impl Drop for Acceptor {
    fn drop(&mut self) {
        if let Some(respond) = self.respond.take() {
            respond(Err(RpcError::internal(
                "handler dropped the stream without responding",
            )));
        }
    }
}

pub(crate) type HandlerTable = RwLock<HashMap<EndpointName, Arc<dyn StreamHandler>>>;

/// The endpoints of this node, for both remote and in-process callers. Cheap to clone.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("Endpoints")]
pub struct Endpoints {
    pub(crate) table: Arc<HandlerTable>,
}

impl Endpoints {
    /// Registers or replaces a handler.
    pub fn serve(&self, name: EndpointName, handler: Arc<dyn StreamHandler>) {
        self.table.write().insert(name, handler);
    }

    /// Registers a handler, or returns `false` if the name is in use.
    pub fn try_serve(&self, name: EndpointName, handler: Arc<dyn StreamHandler>) -> bool {
        match self.table.write().entry(name) {
            std::collections::hash_map::Entry::Occupied(_) => false,
            std::collections::hash_map::Entry::Vacant(entry) => {
                entry.insert(handler);
                true
            }
        }
    }

    /// Unregisters a handler. Later opens fail with `NotFound`.
    pub fn remove(&self, name: &EndpointName) {
        self.table.write().remove(name);
    }

    /// Returns the handler for `name`.
    pub fn get(&self, name: &EndpointName) -> Option<Arc<dyn StreamHandler>> {
        self.table.read().get(name).cloned()
    }

    /// Builds the error for an unknown endpoint, suggesting similar names from the same namespace.
    pub fn not_found(&self, name: &EndpointName) -> RpcError {
        let table = self.table.read();
        let namespace = |name: &EndpointName| name.as_str().split('/').next().map(str::to_owned);
        let requested = namespace(name);
        let names = table
            .keys()
            .filter(|candidate| namespace(candidate) == requested)
            .map(EndpointName::as_str);
        let hint = if requested.as_deref() == Some("starling") {
            String::new()
        } else {
            suggest::hint(name.as_str(), names, "")
        };
        RpcError::not_found(format!("no endpoint {name} on this node{hint}"))
    }
}
