//! Gives gateways access to each other's stored responses over the mesh.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::{
    Context, IncomingStream, OpenedStream, RpcError, RpcErrorKind, StreamError, StreamHandler,
};
use starling_gateway::Limits;
use starling_gateway::responses::store::{
    ByteStream, ResponseStorage, ResponseStore, StoreRequest,
};
use starling_ids::{EndpointName, RequestId};
use tokio::time::{timeout, timeout_at};

/// Time for one operation, including the transfer of its result.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const CHUNK_BYTES: usize = 60 * 1024;

fn endpoint() -> EndpointName {
    EndpointName::new("starling/gateway/responses").expect("the name is valid")
}

/// Connects this gateway to its own store and to those of the other gateways.
pub(super) fn start(mesh: &Mesh, limits: &Limits) -> ResponseStorage {
    let mesh = mesh.clone();
    ResponseStorage {
        local: serve(&mesh, limits),
        remote: Some(Arc::new(move |request| call(mesh.clone(), request).boxed())),
    }
}

/// Creates this node's store and serves it to other gateways. Returns `None` if it is disabled.
fn serve(mesh: &Mesh, limits: &Limits) -> Option<Arc<ResponseStore>> {
    if limits.response_store_size == 0 {
        return None;
    }
    let store = Arc::new(ResponseStore::new(
        mesh.node().clone(),
        limits.response_store_size,
        limits.response_store_ttl,
    ));
    mesh.endpoints()
        .serve(endpoint(), Arc::new(StoreHandler(store.clone())));
    Some(store)
}

/// Replies with slices of the stored bytes. The callers' admission limits bound the open streams.
struct StoreHandler(Arc<ResponseStore>);

impl StreamHandler for StoreHandler {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        timeout(CALL_TIMEOUT, reply(self.0.clone(), incoming))
            .map(drop)
            .boxed()
    }
}

async fn reply(store: Arc<ResponseStore>, incoming: IncomingStream) {
    let IncomingStream { body, acceptor, .. } = incoming;
    let Ok(request) = starling_codec::decode(&body) else {
        return acceptor.reject(RpcError::invalid("malformed response store request"));
    };
    let Some(result) = store.execute(&request, Instant::now()) else {
        return acceptor.reject(RpcError::not_found("the response is not stored"));
    };
    let Some((tx, _rx)) = acceptor.accept(Bytes::new()) else {
        return;
    };
    for chunk in result.chunks(CHUNK_BYTES) {
        if tx.send(result.slice_ref(chunk)).await.is_err() {
            return;
        }
    }
    tx.end();
}

/// Runs `request` on the node that owns the response. Returns `None` if that node does not have the
/// response or is no longer a member.
async fn call(mesh: Mesh, request: StoreRequest) -> io::Result<Option<ByteStream>> {
    let snapshot = mesh.snapshot();
    let mut records = snapshot.nodes.iter().map(|view| &view.record);
    let Some(owner) = records.find(|record| request.id.is_owned_by(&record.node)) else {
        return Ok(None);
    };

    let body = rmp_serde::to_vec(&request)
        .map_err(io::Error::other)?
        .into();
    let deadline = tokio::time::Instant::now() + CALL_TIMEOUT;
    let context = Context::new(RequestId::default(), CALL_TIMEOUT);
    let endpoint = endpoint();
    let open = mesh.open(&owner.node, owner.incarnation, &endpoint, context, body);

    let OpenedStream { tx, rx, .. } = match timeout_at(deadline, open).await? {
        Ok(opened) => opened,
        Err(StreamError::Rejected(error)) if error.kind == RpcErrorKind::NotFound => {
            return Ok(None);
        }
        Err(error) => return Err(io::Error::other(error)),
    };
    tx.end();

    let chunks = stream::try_unfold(rx, move |mut rx| async move {
        let chunk = timeout_at(deadline, rx.recv()).await?.transpose();
        Ok(chunk.map_err(io::Error::other)?.map(|chunk| (chunk, rx)))
    });
    Ok(Some(chunks.boxed()))
}
