//! Streams locally stored blobs to other nodes, with a limit on concurrent uploads.

use std::fs::File;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::disk_layout::{DISK_DIGEST_LEN, read_chunk, run_blocking};
use super::{BlobCache, BlobDigest};
use crate::error::RpcError;
use crate::transport::stream::{IncomingStream, StreamHandler};

const MEMORY_CHUNK_BYTES: usize = 60 * 1024;

/// Stream handler for [`BLOB_ENDPOINT`](super::BLOB_ENDPOINT).
pub(crate) struct BlobHandler(pub(crate) Arc<BlobCache>);

impl StreamHandler for BlobHandler {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        let cache = self.0.clone();
        async move {
            let address = incoming.body.clone();
            match Upload::open(&cache, &address).await {
                Ok(upload) => upload.send(incoming).await,
                Err(error) => {
                    incoming.acceptor.reject(error);
                }
            }
        }
        .boxed()
    }
}

/// A blob that is about to be sent.
struct Upload {
    lengths: Vec<u64>,
    parts: Vec<Part>,
    _permit: OwnedSemaphorePermit,
}

/// What remains to be sent of a blob in memory, or of one file of a blob on disk.
enum Part {
    Memory(Bytes),
    File(Arc<File>),
}

impl Upload {
    /// The length of `address` identifies the tier, because the disk tier's digests are shorter.
    async fn open(cache: &BlobCache, address: &[u8]) -> Result<Self, RpcError> {
        let name = hex::encode(address);
        let not_found = || RpcError::not_found(format!("blob {name} not found on this node"));

        if let Ok(digest) = <[u8; 32]>::try_from(address) {
            let _permit = acquire(&cache.upload_permits)?;
            let bytes = cache.get(&BlobDigest(digest)).ok_or_else(not_found)?;
            return Ok(Self {
                lengths: vec![bytes.len() as u64],
                parts: vec![Part::Memory(bytes)],
                _permit,
            });
        }
        if name.len() != DISK_DIGEST_LEN {
            return Err(RpcError::invalid("blob request must be a digest"));
        }

        let _permit = acquire(&cache.disk_upload_permits)?;
        let layout = cache.disk.lock().clone().ok_or_else(not_found)?;
        let digest = name.clone();
        let opened = run_blocking(move || layout.open(&layout.root.join(digest))).await;
        let files = opened.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => not_found(),
            _ => RpcError::unavailable(error.to_string()),
        })?;

        let (lengths, parts) = files
            .into_iter()
            .map(|(length, file)| (length, Part::File(Arc::new(file))))
            .unzip();
        Ok(Self {
            lengths,
            parts,
            _permit,
        })
    }

    async fn send(mut self, incoming: IncomingStream) {
        let header: Vec<u8> = self.lengths.iter().flat_map(|n| n.to_le_bytes()).collect();
        let Some((tx, rx)) = incoming.acceptor.accept(Bytes::from(header)) else {
            return;
        };

        'parts: for part in &mut self.parts {
            loop {
                match part.next_chunk().await {
                    Ok(Some(chunk)) => {
                        if tx.send(chunk).await.is_err() {
                            break 'parts;
                        }
                    }
                    Ok(None) => break,
                    // The receiver knows the lengths, so it notices that the stream ends early.
                    Err(error) => {
                        tracing::warn!(%error, "failed to read a blob from disk");
                        break 'parts;
                    }
                }
            }
        }
        tx.end();
        drop(rx);
    }
}

impl Part {
    async fn next_chunk(&mut self) -> io::Result<Option<Bytes>> {
        match self {
            Self::Memory(bytes) => {
                let chunk = bytes.split_to(bytes.len().min(MEMORY_CHUNK_BYTES));
                Ok((!chunk.is_empty()).then_some(chunk))
            }
            Self::File(file) => {
                let file = Arc::clone(file);
                run_blocking(move || read_chunk(&file)).await
            }
        }
    }
}

fn acquire(permits: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, RpcError> {
    let permit = permits.clone().try_acquire_owned();
    permit.map_err(|_| RpcError::overloaded("too many concurrent blob uploads").retry_after_ms(200))
}
