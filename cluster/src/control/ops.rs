//! Registry of control operations, shared by actor sessions and the control endpoint on links.
//!
//! Callers are responsible for limiting concurrency.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};

use bytes::Bytes;
use futures::future::BoxFuture;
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
        let table = self.table.read().unwrap_or_else(PoisonError::into_inner);
        f.debug_set().entries(table.keys()).finish()
    }
}

impl OpRegistry {
    /// Registers or replaces an operation, named `subject/verb`.
    pub fn serve(&self, op: &'static str, handler: OpHandler) {
        self.table
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(op, handler);
    }

    /// Runs the handler for `op`, or fails with `NotFound`.
    pub fn dispatch(
        &self,
        from: NodeId,
        op: &str,
        body: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, RpcError>> {
        let handler = self
            .table
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .get(op)
            .cloned();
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
