//! Connects a stream's sender and receiver to the link (multiplexed connection) that carries it.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::Mux;
use super::stream_table::{StreamEntry, StreamState};
use crate::error::StreamError;
use crate::transport::stream::gauges::OpenGuard;
use crate::transport::stream::receive_queue::{ReceiveQueue, StreamEnd};
use crate::transport::stream::receiver::ReceiverFeedback;
use crate::transport::stream::send_credits::SendCredits;
use crate::transport::stream::sender::FrameSink;
use crate::transport::stream::{Context, StreamRx, StreamTx};
use crate::transport::wire::{FailReason, Frame, StreamId};

/// Returns the halves of an accepted stream and its table entry.
pub(super) fn create_stream(
    mux: &Arc<Mux>,
    stream: StreamId,
    context: &Context,
    deadline: Option<Instant>,
) -> (StreamTx, StreamRx, StreamEntry) {
    // Stagger streams so that they do not all return credits at once. Each side allocates IDs in
    // steps of two, so halving gives consecutive offsets.
    let queue = ReceiveQueue::staggered(stream / 2);
    let credits = SendCredits::new(context, mux.window);
    let open_guard = OpenGuard::new(context);
    let link = Arc::new(LinkStream {
        mux: mux.clone(),
        stream,
    });
    let tx = StreamTx::new(link.clone(), credits.clone(), deadline, open_guard.clone());
    let rx = StreamRx::new(queue.clone(), link, deadline, open_guard);
    let entry = StreamEntry {
        state: StreamState::Open,
        queue: Some(queue),
        credits: Some(credits),
    };
    (tx, rx, entry)
}

#[derive(Debug)]
struct LinkStream {
    mux: Arc<Mux>,
    stream: StreamId,
}

impl FrameSink for LinkStream {
    fn max_payload(&self) -> usize {
        self.mux.max_payload
    }

    fn reserve(&self, len: usize) -> BoxFuture<'_, Result<(), StreamError>> {
        async move {
            let permit = self.mux.write_capacity.acquire_many(permits_for(len)).await;
            let permit = permit.map_err(|_| StreamError::Broken("link closed".to_owned()))?;
            permit.forget();
            Ok(())
        }
        .boxed()
    }

    fn try_reserve(&self, len: usize) -> bool {
        let permit = self.mux.write_capacity.try_acquire_many(permits_for(len));
        permit.map(|permit| permit.forget()).is_ok()
    }

    fn push(&self, frame: Bytes) {
        let reserved_bytes = frame.len();
        self.mux
            .write_queue
            .push_data(self.stream, frame, reserved_bytes);
    }

    fn finish(&self, end: StreamEnd) {
        let stream = self.stream;
        let fail = |reason| Frame::Fail {
            stream,
            reason: Box::new(reason),
        };
        let frame = match end {
            StreamEnd::Complete => Frame::End { stream },
            StreamEnd::Failed(error) => fail(FailReason::Error(error)),
            StreamEnd::Broken(reason) => fail(FailReason::Dropped(reason.to_string())),
        };
        // The end frame must not overtake the stream's data.
        self.mux.write_queue.push_after_data(&frame);
        self.mux.on_sender_closed(stream);
    }
}

impl ReceiverFeedback for LinkStream {
    fn credit(&self, amount: u32) {
        self.mux.write_queue.push_control(&Frame::Credit {
            stream: self.stream,
            amount,
        });
    }

    fn cancel(&self) {
        self.mux.write_queue.push_control(&Frame::Cancel {
            stream: self.stream,
        });
    }

    fn closed(&self) {
        self.mux.on_receiver_closed(self.stream);
    }
}

/// Converts a payload length to semaphore permits. Frame limits keep `len` far below `u32::MAX`.
fn permits_for(len: usize) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}
