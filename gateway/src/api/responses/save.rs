//! Stores a response before its client sees the end of it, and so before the client can refer to it.

use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures::StreamExt;
use hyper::header::CONTENT_TYPE;

use super::encoder::{ResponseContext, mark_not_stored};
use crate::error::JSON_CONTENT_TYPE;
use crate::metrics::fallback::Fallback;
use starling_response_store::{LogHandle, Position, Section};

pub(super) async fn save_before_end(
    response: Response,
    context: Arc<ResponseContext>,
    log: LogHandle,
) -> Response {
    if response.headers().get(CONTENT_TYPE) == Some(&JSON_CONTENT_TYPE.1) {
        if save_if_finished(&context, &log).await {
            return response;
        }
        let (head, body) = response.into_parts();
        let document = axum::body::to_bytes(body, usize::MAX)
            .await
            .unwrap_or_default();
        return Response::from_parts(head, mark_not_stored(&document).into());
    }

    // The encoder finishes while it writes the last chunk.
    let hold_last = move |chunk: Result<Bytes, axum::Error>| {
        let context = context.clone();
        let log = log.clone();
        async move {
            if save_if_finished(&context, &log).await {
                return chunk;
            }
            chunk.map(|chunk| mark_not_stored(&chunk))
        }
    };
    response.map(|body| Body::from_stream(body.into_data_stream().then(hold_last)))
}

/// Returns false if the response has finished and could not be stored.
async fn save_if_finished(context: &ResponseContext, log: &LogHandle) -> bool {
    let Some(finished) = context.finished.get() else {
        return true;
    };

    let mut writer = log.writer(Position::default());
    for item in &context.input_items {
        writer.push(Section::InputItem, item.clone());
    }
    finished.push_output(&mut writer);
    writer.push(Section::Document, finished.document.clone());
    writer.end();

    let saved = Box::pin(writer.flush()).await;
    if let Err(error) = saved {
        tracing::warn!(%error, "failed to store a response");
        Fallback::ResponseNotStored.record();
    }
    saved.is_ok()
}
