//! The operations through which the CLI and the dashboard read a shard's state.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::RpcError;
use starling_protocol::endpoints;

use super::handle::ShardHandle;
use super::message::ShardQuery;

pub(crate) fn register_admin_ops(mesh: &Mesh, shard: &Arc<ShardHandle>) {
    serve(mesh, shard, endpoints::OP_EXPLAIN, async |shard, body| {
        let text = std::str::from_utf8(&body).ok();
        let request = text.and_then(|text| text.parse().ok());
        let invalid = || RpcError::invalid("the body must be a request id: 32 hex digits");
        encode(&shard.explain(request.ok_or_else(invalid)?).await)
    });
    serve(
        mesh,
        shard,
        endpoints::OP_RECENT_DECISIONS,
        async |shard, body| {
            let count: u32 = decode(&body)?;
            encode(&shard.recent_decisions(count as usize).await)
        },
    );

    serve(mesh, shard, endpoints::OP_WORKER_STATS, async |shard, _| {
        encode_reply(shard.query(ShardQuery::WorkerStats).await)
    });
    serve(mesh, shard, endpoints::OP_QUARANTINE, async |shard, _| {
        encode_reply(shard.query(ShardQuery::Quarantine).await)
    });
    serve(
        mesh,
        shard,
        endpoints::OP_CLEAR_QUARANTINE,
        async |shard, body| {
            let fingerprint = decode(&body)?;
            let query = |reply| ShardQuery::ClearQuarantine(fingerprint, reply);
            encode_reply(shard.query(query).await)
        },
    );
}

fn serve<F: Future<Output = Result<Bytes, RpcError>> + Send + 'static>(
    mesh: &Mesh,
    shard: &Arc<ShardHandle>,
    op: &'static str,
    handler: impl Fn(Arc<ShardHandle>, Bytes) -> F + Send + Sync + 'static,
) {
    let shard = shard.clone();
    mesh.serve_op(
        op,
        Arc::new(move |_from, body| handler(shard.clone(), body).boxed()),
    );
}

fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, RpcError> {
    starling_codec::decode(body).map_err(|error| RpcError::invalid(error.to_string()))
}

fn encode_reply(reply: Option<impl Serialize>) -> Result<Bytes, RpcError> {
    encode(&reply.ok_or_else(|| RpcError::unavailable("the router shard did not respond"))?)
}

fn encode(value: &impl Serialize) -> Result<Bytes, RpcError> {
    let bytes = rmp_serde::to_vec(value).map_err(|error| RpcError::internal(error.to_string()))?;
    Ok(bytes.into())
}
