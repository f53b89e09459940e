//! A gateway's in-memory store for the Responses API.
//!
//! A response is stored on the gateway that generated it, and other gateways find that gateway from
//! the [`ResponseId`]. A full store evicts the oldest response of the tenant that holds the most
//! bytes (longest queue drop), so no tenant is pushed below an equal share.

mod id;
mod record;

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
pub use id::ResponseId;
use parking_lot::Mutex;
pub(crate) use record::{ItemLog, StoredResponse};
use serde::{Deserialize, Serialize};
use starling_ids::NodeId;
use starling_metrics::Metric;

/// The result of a [`StoreRequest`], in chunks.
pub type ByteStream = BoxStream<'static, io::Result<Bytes>>;

/// Runs a request on the node that owns the response. Resolves to `None` if the response or the
/// node no longer exists.
pub type RemoteStores =
    Arc<dyn Fn(StoreRequest) -> BoxFuture<'static, io::Result<Option<ByteStream>>> + Send + Sync>;

/// Where a gateway keeps and finds responses. The default stores nothing.
#[derive(Clone, Default)]
pub struct ResponseStorage {
    /// This node's store.
    pub local: Option<Arc<ResponseStore>>,
    /// The stores of the other gateways.
    pub remote: Option<RemoteStores>,
}

/// An operation on one stored response.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StoreRequest {
    /// The response to operate on.
    pub id: ResponseId,
    pub(crate) tenant: String,
    pub(crate) operation: StoreOperation,
}

/// Items are returned in JSON Lines format.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum StoreOperation {
    GetResponse,
    GetInputItems,
    /// Gets the input items followed by the output items.
    GetConversation,
    /// Gets the item at this position in the conversation.
    GetItem(usize),
    Delete,
}

/// The responses that one gateway generated, bounded in size and age.
#[derive(derive_more::Debug)]
pub struct ResponseStore {
    node: NodeId,
    capacity: usize,
    ttl: Duration,
    #[debug(skip)]
    tenants: Mutex<HashMap<String, TenantResponses>>,
}

#[derive(Default)]
struct TenantResponses {
    /// Ordered by expiry.
    responses: BTreeMap<(Instant, ResponseId), StoredResponse>,
    expiries: HashMap<ResponseId, Instant>,
    bytes: usize,
}

impl TenantResponses {
    fn oldest(&self) -> Option<(Instant, ResponseId)> {
        self.responses.keys().next().copied()
    }

    fn remove(&mut self, id: ResponseId) -> Option<StoredResponse> {
        let expiry = self.expiries.remove(&id)?;
        let response = self.responses.remove(&(expiry, id))?;
        self.bytes -= response.size();
        Some(response)
    }
}

impl ResponseStore {
    /// Creates the store of `node`, which holds up to `capacity` bytes.
    pub fn new(node: NodeId, capacity: usize, ttl: Duration) -> Self {
        Self {
            node,
            capacity,
            ttl,
            tenants: Mutex::default(),
        }
    }

    pub(crate) fn node(&self) -> &NodeId {
        &self.node
    }

    /// Stores a response under a new ID. Returns false if it exceeds the tenant's share.
    pub(crate) fn insert(
        &self,
        tenant: &str,
        id: ResponseId,
        response: StoredResponse,
        now: Instant,
    ) -> bool {
        let size = response.size();
        let mut tenants = self.tenants.lock();

        // Eviction stops once a tenant holds at most `size` bytes. Check that the response can fit
        // before evicting anything.
        let others = tenants.iter().filter(|(name, _)| *name != tenant);
        let protected: usize = others.map(|(_, other)| other.bytes.min(size)).sum();
        if protected + size > self.capacity {
            return false;
        }

        let mut used: usize = tenants.values().map(|held| held.bytes).sum();
        while used + size > self.capacity
            && let Some((_, largest)) = tenants
                .iter_mut()
                .filter(|(_, held)| held.bytes > 0)
                .max_by_key(|(name, held)| held.bytes + if *name == tenant { size } else { 0 })
            && let Some(evicted) = largest.oldest().and_then(|(_, id)| largest.remove(id))
        {
            used -= evicted.size();
            metrics::counter!(Metric::GatewayResponseStoreEvictions.name()).increment(1);
        }

        let held = tenants.entry(tenant.to_owned()).or_default();
        held.bytes += size;
        held.expiries.insert(id, now + self.ttl);
        held.responses.insert((now + self.ttl, id), response);
        true
    }

    /// Runs an operation. Returns `None` if the tenant has no such response or item.
    pub fn execute(&self, request: &StoreRequest, now: Instant) -> Option<Bytes> {
        let mut tenants = self.tenants.lock();
        let held = tenants.get_mut(&request.tenant)?;
        let expiry = *held.expiries.get(&request.id).filter(|at| **at > now)?;
        let response = held.responses.get(&(expiry, request.id))?;
        match request.operation {
            StoreOperation::GetResponse => Some(response.document.clone()),
            StoreOperation::GetInputItems => response.items(0..response.num_inputs),
            StoreOperation::GetConversation => Some(response.conversation.clone()),
            StoreOperation::GetItem(position) => response.items(position..position.checked_add(1)?),
            StoreOperation::Delete => held.remove(request.id).map(|_| Bytes::new()),
        }
    }

    /// Frees the expired responses and returns the bytes still in use.
    pub(crate) fn remove_expired(&self, now: Instant) -> usize {
        let mut tenants = self.tenants.lock();
        tenants.retain(|_, held| {
            while let Some((_, id)) = held.oldest().filter(|(expiry, _)| *expiry <= now) {
                held.remove(id);
            }
            held.bytes > 0
        });
        tenants.values().map(|held| held.bytes).sum()
    }
}

#[cfg(test)]
mod tests;
