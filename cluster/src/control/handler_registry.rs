//! Registry of control-plane RPC handlers. It serves requests that arrive over `ractor_cluster`
//! sessions as well as over data-plane connections.
//!
//! Callers are responsible for limiting concurrency.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::RwLock;
use starling_ids::NodeId;

use crate::error::RpcError;

/// Handler for a control operation. Takes the calling node and the request body.
pub type OpHandler =
    Arc<dyn Fn(NodeId, Bytes) -> BoxFuture<'static, Result<Bytes, RpcError>> + Send + Sync>;

/// Maps operation names to handlers. Clones share the same table.
#[derive(Clone, Default)]
pub struct OpRegistry {
    table: Arc<RwLock<BTreeMap<&'static str, OpHandler>>>,
}

impl std::fmt::Debug for OpRegistry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let table = self.table.read();
        f.debug_set().entries(table.keys()).finish()
    }
}

impl OpRegistry {
    /// Registers or replaces an operation, named `subject/verb`.
    pub fn serve(&self, op: &'static str, handler: OpHandler) {
        self.table.write().insert(op, handler);
    }

    /// Like [`Self::serve`], for an unboxed async handler.
    pub(crate) fn serve_fn<F>(
        &self,
        op: &'static str,
        handler: impl Fn(NodeId, Bytes) -> F + Send + Sync + 'static,
    ) where
        F: Future<Output = Result<Bytes, RpcError>> + Send + 'static,
    {
        self.serve(op, Arc::new(move |from, body| handler(from, body).boxed()));
    }

    /// Runs the handler for `op`, or fails with `NotFound`.
    pub fn dispatch(
        &self,
        from: NodeId,
        op: &str,
        body: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, RpcError>> {
        let handler = self.table.read().get(op).cloned();
        match handler {
            Some(handler) => handler(from, body),
            None => {
                let op: String = op.chars().take(80).collect();
                let error = RpcError::not_found(format!("this node has no operation {op:?}"));
                Box::pin(std::future::ready(Err(error)))
            }
        }
    }
}
