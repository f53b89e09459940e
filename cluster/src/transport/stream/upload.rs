//! Opens a stream whose initial body is larger than a frame.
//!
//! The client opens [`UPLOAD_ENDPOINT`] with the name of the target endpoint, and sends the body as
//! data frames followed by an empty one. Flow control thus interleaves the body with the link's
//! other traffic. The target's handler then takes over the stream, and its reply is the first frame.

use std::sync::Weak;

use bytes::Bytes;
use futures::future::BoxFuture;
use starling_ids::EndpointName;
use tokio::time::{Instant, timeout};

use super::endpoints::HandlerTable;
use super::{Acceptor, IncomingStream, OpenedStream, RpcError, StreamError, StreamHandler};
use crate::limits::{MAX_OPEN_BODY, STREAM_INACTIVITY_TIMEOUT, WRITE_BATCH_BYTES};

pub(crate) const UPLOAD_ENDPOINT: &str = "starling/streams/upload";

/// Sends `body` on a stream to [`UPLOAD_ENDPOINT`], and waits for the target to accept it.
pub(crate) async fn send(
    mut stream: OpenedStream,
    mut body: Bytes,
) -> Result<OpenedStream, StreamError> {
    while !body.is_empty() {
        let chunk = body.split_to(body.len().min(WRITE_BATCH_BYTES));
        stream.tx.send(chunk).await?;
    }
    stream.tx.send(Bytes::new()).await?;

    let response = stream.rx.recv().await;
    match response.unwrap_or(Err(StreamError::Cancelled)) {
        Ok(reply) => Ok(OpenedStream { reply, ..stream }),
        Err(StreamError::Failed(error)) => Err(StreamError::Rejected(error)),
        Err(error) => Err(error),
    }
}

/// Stream handler for [`UPLOAD_ENDPOINT`]. The reference is weak because the table owns the handler.
pub(crate) struct UploadHandler(pub(crate) Weak<HandlerTable>);

impl StreamHandler for UploadHandler {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        let name = EndpointName::new(&String::from_utf8_lossy(&incoming.body)).ok();
        let target = name.and_then(|name| self.0.upgrade()?.read().get(&name).cloned());

        Box::pin(async move {
            let Some(target) = target else {
                let error = RpcError::not_found("no such endpoint on this node");
                return incoming.acceptor.reject(error);
            };
            if let Some(incoming) = receive(incoming).await {
                target.open(incoming).await;
            }
        })
    }
}

/// Returns the stream as its target sees it, or `None` if the upload broke off.
async fn receive(mut incoming: IncomingStream) -> Option<IncomingStream> {
    let started_at = Instant::now();
    let (tx, mut rx) = incoming.acceptor.accept(Bytes::new())?;

    let mut body = Vec::new();
    loop {
        match timeout(STREAM_INACTIVITY_TIMEOUT, rx.recv()).await.ok()?? {
            Ok(chunk) if chunk.is_empty() => break,
            Ok(chunk) if body.len() + chunk.len() <= MAX_OPEN_BODY => {
                body.extend_from_slice(&chunk)
            }
            _ => return None,
        }
    }

    let time_left = &mut incoming.context.time_left;
    *time_left = time_left.saturating_sub(started_at.elapsed());
    incoming.body = body.into();
    incoming.acceptor = Acceptor::new(move |decision| {
        match decision.map(|reply| tx.try_send(reply)) {
            Ok(Ok(())) => return Some((tx, rx)),
            Ok(Err(error)) => tx.fail(RpcError::overloaded(error.to_string())),
            Err(error) => tx.fail(error),
        }
        None
    });
    Some(incoming)
}
