//! Streams locally stored blobs to other nodes, with a limit on concurrent uploads.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;

use super::{BlobCache, BlobDigest};
use crate::error::RpcError;
use crate::transport::stream::{IncomingStream, StreamHandler};

pub(crate) const BLOB_ENDPOINT: &str = "starling/blobs/get";
const CHUNK_BYTES: usize = 60 * 1024;

/// Stream handler for [`BLOB_ENDPOINT`].
pub(crate) struct BlobHandler(pub(crate) Arc<BlobCache>);

impl StreamHandler for BlobHandler {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        let digest = <[u8; 32]>::try_from(incoming.body.as_ref()).map(BlobDigest);
        let cache = self.0.clone();
        let permit = cache.upload_permits.clone().try_acquire_owned();
        async move {
            let error = match digest {
                Err(_) => RpcError::invalid("blob request must be a 32-byte digest"),
                Ok(_) if permit.is_err() => {
                    RpcError::overloaded("too many concurrent blob uploads").retry_after_ms(200)
                }
                Ok(digest) => match cache.get(&digest) {
                    Some(bytes) => return send(incoming, bytes).await,
                    None => RpcError::not_found(format!("blob {digest} not found on this node")),
                },
            };
            incoming.acceptor.reject(error);
        }
        .boxed()
    }
}

/// Sends the length as a little-endian `u64`, then the content in chunks.
async fn send(incoming: IncomingStream, bytes: Bytes) {
    let length = Bytes::copy_from_slice(&(bytes.len() as u64).to_le_bytes());
    let Some((tx, rx)) = incoming.acceptor.accept(length) else {
        return;
    };
    let mut remaining = bytes;
    while !remaining.is_empty() {
        let chunk = remaining.split_to(remaining.len().min(CHUNK_BYTES));
        if tx.send(chunk).await.is_err() {
            break;
        }
    }
    tx.end();
    drop(rx);
}
