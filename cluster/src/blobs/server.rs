//! Streams locally stored blobs to other nodes, at most [`MAX_CONCURRENT_UPLOADS`] at a time.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;

use super::{BlobCache, BlobDigest, MAX_CONCURRENT_UPLOADS};
use crate::error::RpcError;
use crate::transport::stream::{IncomingStream, StreamHandler};

pub(crate) const BLOB_ENDPOINT: &str = "starling/blobs/get";
const CHUNK_BYTES: usize = 60 * 1024;

/// Stream handler for [`BLOB_ENDPOINT`].
pub(crate) struct BlobHandler(pub(crate) BlobCache);

/// Decrements the active upload count on drop.
struct UploadGuard(BlobCache);

impl Drop for UploadGuard {
    fn drop(&mut self) {
        self.0.inner.active_uploads.fetch_sub(1, Ordering::Relaxed);
    }
}

impl StreamHandler for BlobHandler {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        let digest = <[u8; 32]>::try_from(incoming.body.as_ref()).map(BlobDigest);
        let active = self.0.inner.active_uploads.fetch_add(1, Ordering::Relaxed);
        let guard = UploadGuard(self.0.clone());
        async move {
            let error = match digest {
                Err(_) => RpcError::invalid("blob request must be a 32-byte digest"),
                Ok(_) if active >= MAX_CONCURRENT_UPLOADS => {
                    RpcError::overloaded("too many concurrent blob uploads").retry_after_ms(200)
                }
                Ok(digest) => match guard.0.get(&digest) {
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
