//! Connects a stream's sender and receiver to the link that carries it.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::mux::Mux;
use crate::error::StreamError;
use crate::transport::stream::gauges::OpenGuard;
use crate::transport::stream::receive_queue::{ReceiveQueue, StreamEnd};
use crate::transport::stream::receiver::ReceiverFeedback;
use crate::transport::stream::send_credits::SendCredits;
use crate::transport::stream::sender::FrameSink;
use crate::transport::stream::{Context, StreamRx, StreamTx};
use crate::transport::wire::{FailReason, Frame, StreamId};

/// Per-stream state that the stream table shares with the two halves.
pub(super) struct SharedStreamState {
    pub(super) queue: Arc<ReceiveQueue>,
    pub(super) credits: Arc<SendCredits>,
}

pub(super) fn create_stream(
    mux: &Arc<Mux>,
    stream: StreamId,
    context: &Context,
    deadline: Option<Instant>,
) -> (StreamTx, StreamRx, SharedStreamState) {
    // Each side allocates stream IDs in steps of two.
    let queue = ReceiveQueue::staggered(stream / 2);
    let credits = SendCredits::new(context, mux.window);
    let open_guard = OpenGuard::new(context);
    let sink = Arc::new(LinkSink {
        mux: mux.clone(),
        stream,
    });
    let feedback = Arc::new(LinkFeedback {
        mux: mux.clone(),
        stream,
    });
    let tx = StreamTx::new(sink, credits.clone(), deadline, open_guard.clone());
    let rx = StreamRx::new(queue.clone(), feedback, deadline, open_guard);
    (tx, rx, SharedStreamState { queue, credits })
}

/// Drops the halves of a stream that was never established. The peer ignores the resulting frames.
pub(super) fn discard(tx: StreamTx, rx: StreamRx) {
    drop((tx, rx));
}

#[derive(Debug)]
struct LinkSink {
    mux: Arc<Mux>,
    stream: StreamId,
}

impl FrameSink for LinkSink {
    fn max_payload(&self) -> usize {
        self.mux.max_payload
    }

    fn reserve(&self, len: usize) -> BoxFuture<'_, Result<(), StreamError>> {
        async move {
            match self.mux.write_capacity.acquire_many(permits_for(len)).await {
                Ok(permit) => {
                    permit.forget();
                    Ok(())
                }
                Err(_) => Err(StreamError::Broken("link closed".to_owned())),
            }
        }
        .boxed()
    }

    fn try_reserve(&self, len: usize) -> bool {
        self.mux
            .write_capacity
            .try_acquire_many(permits_for(len))
            .map(|permit| permit.forget())
            .is_ok()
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

#[derive(Debug)]
struct LinkFeedback {
    mux: Arc<Mux>,
    stream: StreamId,
}

impl ReceiverFeedback for LinkFeedback {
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

/// Frame limits keep `len` far below `u32::MAX`.
fn permits_for(len: usize) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}
