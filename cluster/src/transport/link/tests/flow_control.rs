//! Tests flow control, half-close, cancellation and limits on links (multiplexed connections
//! between nodes).

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use starling_ids::{Incarnation, RequestId};
use tokio::io::AsyncWriteExt;

use super::connect_raw_peer;
use super::harness::*;
use crate::error::{RpcError, RpcErrorKind, StreamError};
use crate::limits;
use crate::limits::STREAM_WINDOW_BYTES;
use crate::supervision::TaskSpawner;
use crate::transport::link::mux::write_queue::WriteBatch;
use crate::transport::link::mux::{LinkExit, Mux};
use crate::transport::link::timeouts::LinkTimeouts;
use crate::transport::stream::{Context, Endpoints};
use crate::transport::wire::{CloseReason, Decoder, Frame, Hello, PeerKind, StreamId, encode};

#[tokio::test]
async fn remote_stream_supports_half_close() {
    let (a, mut b) = node_pair(LinkTimeouts::default()).await;
    for server_first in [false, true] {
        let (client, server) = a.stream(&mut b).await;
        let client = (client.tx, client.rx);
        let ((first, mut first_rx), (second, mut second_rx)) = if server_first {
            (server, client)
        } else {
            (client, server)
        };

        first.end();
        assert_eq!(with_timeout(second_rx.recv()).await, None);

        for n in 0..200 {
            with_timeout(second.send(frame(n))).await.unwrap();
            assert_eq!(with_timeout(first_rx.recv()).await, Some(Ok(frame(n))));
        }

        second.end();
        assert_eq!(with_timeout(first_rx.recv()).await, None);
    }

    wait_until("no stream is left", || {
        a.open_streams(&b) == 0 && b.open_streams(&a) == 0
    })
    .await;

    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn request_and_response_stream_concurrently() {
    let (a, mut b) = node_pair(LinkTimeouts::default()).await;
    let (mut client, (tx, mut rx)) = a.stream(&mut b).await;

    // Send more than both windows, so that any coupling between the directions deadlocks.
    let echoing = async move {
        let mut count = 0u32;
        while let Some(item) = rx.recv().await {
            tx.send(item.unwrap()).await.unwrap();
            count += 1;
        }
        tx.end();
        count
    };

    let client_tx = client.tx;
    let sending = async move {
        for n in 0..2000u32 {
            client_tx
                .send(Bytes::copy_from_slice(&n.to_be_bytes()))
                .await
                .unwrap();
        }
        client_tx.end();
    };

    let reading = async {
        let mut next = 0u32;
        while let Some(item) = client.rx.recv().await {
            assert_eq!(item.unwrap(), next.to_be_bytes().as_slice());
            next += 1;
        }
        next
    };

    let ((), read, echoed) = with_timeout(async { tokio::join!(sending, reading, echoing) }).await;
    assert_eq!((read, echoed), (2000, 2000));

    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn cancellation_affects_only_one_direction() {
    let (a, mut b) = node_pair(LinkTimeouts::default()).await;
    for server_cancels in [false, true] {
        let (client, server) = a.stream(&mut b).await;
        let client = (client.tx, client.rx);
        let ((kept_tx, dropped_rx), (other_tx, mut other_rx)) = if server_cancels {
            (server, client)
        } else {
            (client, server)
        };

        drop(dropped_rx);
        assert_eq!(
            with_timeout(other_tx.cancelled()).await,
            StreamError::Cancelled
        );
        assert_eq!(other_tx.is_cancelled(), Some(StreamError::Cancelled));
        assert_eq!(
            with_timeout(other_tx.send(frame(1))).await,
            Err(StreamError::Cancelled)
        );

        with_timeout(kept_tx.send(frame(2))).await.unwrap();
        kept_tx.end();
        assert_eq!(with_timeout(other_rx.recv()).await, Some(Ok(frame(2))));
        assert_eq!(with_timeout(other_rx.recv()).await, None);
    }

    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn deadline_and_inactivity_end_a_remote_stream_on_both_sides() {
    let (a, mut b) = node_pair(LinkTimeouts::default()).await;
    let short_deadline_context = Context::new(RequestId(1), Duration::from_secs(2));
    let mut client = a
        .open(&b, "t/t/yes", short_deadline_context, Bytes::new())
        .await
        .unwrap();
    let (tx, mut rx) = b.accepted.recv().await.unwrap();
    tokio::time::advance(Duration::from_secs(2)).await;
    let both = with_timeout(async { tokio::join!(client.rx.recv(), rx.recv()) }).await;
    assert_eq!(
        both,
        (
            Some(Err(StreamError::Deadline)),
            Some(Err(StreamError::Deadline))
        )
    );
    while tx.try_send(frame(1)).is_ok() {}
    assert!(with_timeout(tx.send(frame(1))).await.is_err());

    let (mut client, (tx, _rx)) = a.stream(&mut b).await;
    client
        .rx
        .set_inactivity_timeout(Some(Duration::from_millis(30)));
    assert_eq!(
        with_timeout(client.rx.recv()).await,
        Some(Err(StreamError::Inactive(30)))
    );
    assert_eq!(
        with_timeout(tx.cancelled()).await,
        StreamError::Cancelled,
        "the inactive sender must be canceled"
    );
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn frames_reset_inactivity_timeout() {
    let (a, mut b) = node_pair(LinkTimeouts::default()).await;
    let (mut client, (tx, _rx)) = a.stream(&mut b).await;
    let timeout = Duration::from_millis(300);
    client.rx.set_inactivity_timeout(Some(timeout));

    let start = tokio::time::Instant::now();
    let sending = async {
        while start.elapsed() < 2 * timeout {
            tx.send(frame(1)).await.unwrap();
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let reading = async {
        let mut last = Ok(Bytes::new());
        while last.is_ok() {
            last = client.rx.recv().await.unwrap();
        }
        (last, start.elapsed())
    };

    let ((), (last, elapsed)) = with_timeout(async { tokio::join!(sending, reading) }).await;
    assert_eq!(last, Err(StreamError::Inactive(300)));
    assert!(elapsed >= 2 * timeout, "{elapsed:?}");

    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn window_violation_closes_link() {
    for (frames, len) in [(65, 1), (30, 40_000), (3, 2 << 20)] {
        let (a, mut opened, mut peer) = connect_raw_peer(LinkTimeouts::default()).await;

        let mut bytes = BytesMut::new();
        encode(
            &Frame::Data {
                stream: 1,
                payload: vec![0; len].into(),
            },
            &mut bytes,
        );
        for _ in 0..frames {
            // The connection may close before all frames are written.
            if peer.connection.write_all(&bytes).await.is_err() {
                break;
            }
        }
        peer.connection.flush().await.ok();

        // Reading the stream before the link closes would grant credit for the last frame.
        let mut sink = tokio::io::sink();
        let closed = tokio::io::copy(&mut peer.connection, &mut sink);
        with_timeout(closed).await.ok();

        let mut read = 0;
        let last = loop {
            match with_timeout(opened.rx.recv()).await {
                Some(Ok(frame)) => read += frame.len(),
                other => break other,
            }
        };
        let reason = "protocol violation: more data than the window allows".to_owned();
        assert_eq!(
            last,
            Some(Err(StreamError::Broken(reason))),
            "{frames} frames of {len}"
        );
        assert!(read < frames * len);

        a.stop().await;
    }
}

fn in_memory_link() -> std::sync::Arc<Mux> {
    let hello = Hello::new(PeerKind::Node, id("peer"), Incarnation(1), "test".into());
    Mux::new(&hello, true, Endpoints::default(), TaskSpawner::closed(10))
}

fn drain_frames(mux: &Mux) -> Vec<Frame> {
    let mut batch = WriteBatch::default();
    let mut frames = Vec::new();
    loop {
        mux.write_queue.fill_batch(&mut batch);
        let mut slices = Vec::with_capacity(1000);
        batch.slices(0, &mut slices);
        let mut decoder = Decoder::default();
        slices
            .iter()
            .for_each(|slice| decoder.buffer().extend_from_slice(slice));
        let before = frames.len();
        while let Some(frame) = decoder.decode().unwrap() {
            frames.push(frame);
        }
        let last = batch.is_final;
        mux.on_written(&mut batch);
        if last || frames.len() == before {
            return frames;
        }
    }
}

fn inject_frames(mux: &std::sync::Arc<Mux>, frames: &[Frame]) {
    let mut decoder = Decoder::default();
    frames
        .iter()
        .for_each(|frame| encode(frame, decoder.buffer()));
    mux.process_frames(&mut decoder).unwrap();
}

async fn open_stream(
    mux: &std::sync::Arc<Mux>,
    stream: StreamId,
) -> crate::transport::stream::OpenedStream {
    let header = crate::transport::wire::OpenHeader {
        endpoint: endpoint("t/t/yes"),
        context: context(),
    };
    // Reset tokio's cooperative budget so that the single poll below makes progress.
    tokio::task::yield_now().await;
    let mut opening = Box::pin(mux.open(header, Bytes::new()));
    assert!(futures::poll!(&mut opening).is_pending());
    inject_frames(
        mux,
        &[Frame::Accept {
            stream,
            reply: Bytes::new(),
        }],
    );
    opening.await.unwrap()
}

#[tokio::test]
async fn unread_limit_aborts_slowest_stream() {
    let mux = in_memory_link();
    let mut streams = Vec::new();
    for n in 0..200u32 {
        streams.push(open_stream(&mux, 2 * n + 1).await);
    }

    // Nearly fill each window. All frames share one allocation.
    let payload = Bytes::from(vec![0; 16 << 10]);
    let mut unread_samples = Vec::new();
    for n in 0..200u32 {
        let frames = if n == 0 { 64 } else { 50 };
        for _ in 0..frames {
            let mut table = mux.table();
            if table.deliver(2 * n + 1, payload.clone()).unwrap() {
                mux.abort_slow_streams(&mut table);
            }
            unread_samples.push(
                table
                    .streams
                    .values()
                    .filter_map(|entry| entry.queue.as_ref())
                    .map(|queue| queue.unread_bytes())
                    .sum(),
            );
        }
    }

    let peak: usize = unread_samples.into_iter().max().unwrap();
    assert!(peak <= limits::LINK_UNREAD_BYTES, "{peak}");
    assert!(peak > limits::LINK_UNREAD_BYTES / 2, "{peak}");

    let first = streams.remove(0);
    let mut rx = first.rx;
    let error = rx.recv().await.unwrap().unwrap_err();
    assert!(
        matches!(
            error,
            StreamError::Failed(RpcError {
                kind: RpcErrorKind::Overloaded,
                ..
            })
        ),
        "{error}"
    );
    assert!(
        drain_frames(&mux).contains(&Frame::Cancel { stream: 1 }),
        "the sender must be canceled"
    );

    let mut last = streams.pop().unwrap();
    assert_eq!(
        last.rx.recv().await,
        Some(Ok(payload)),
        "other streams must keep their data"
    );
}

#[tokio::test]
async fn draining_link_lets_last_stream_finish() {
    let mux = in_memory_link();
    let stream = open_stream(&mux, 1).await;
    drain_frames(&mux);
    mux.close(CloseReason::Duplicate);
    assert!(!mux.is_open());
    stream.tx.send(frame(1)).await.unwrap();
    inject_frames(&mux, &[Frame::End { stream: 1 }]);
    stream.tx.end();
    let expected = [
        Frame::Data {
            stream: 1,
            payload: frame(1),
        },
        Frame::End { stream: 1 },
        Frame::Goodbye(CloseReason::Duplicate),
    ];
    assert_eq!(drain_frames(&mux), expected);
}

#[tokio::test]
async fn control_frames_overtake_queued_data() {
    let mux = in_memory_link();
    let slow = open_stream(&mux, 1).await;
    let mut other = open_stream(&mux, 3).await;
    drain_frames(&mux);

    while slow.tx.try_send(Bytes::from(vec![0; 5000])).is_ok() {}
    for _ in 0..16 {
        inject_frames(
            &mux,
            &[Frame::Data {
                stream: 3,
                payload: frame(1),
            }],
        );
        other.rx.recv().await.unwrap().unwrap();
    }
    drop(other);

    let frames = drain_frames(&mux);
    assert!(
        matches!(frames[0], Frame::Credit { stream: 3, .. }),
        "{:?}",
        frames[0]
    );
    assert_eq!(frames[1], Frame::Cancel { stream: 3 });
    assert!(
        frames[2..]
            .iter()
            .any(|frame| matches!(frame, Frame::Data { stream: 1, .. }))
    );

    mux.terminate(&LinkExit {
        reason: "over".into(),
        graceful: false,
    });
    assert_eq!(
        slow.tx.try_send(frame(1)).unwrap_err().to_string(),
        "stream broken: over"
    );
}

#[tokio::test]
async fn ping_flood_without_reading_closes_link() {
    let mux = in_memory_link();
    let mut decoder = Decoder::default();
    let mut pings = 0u64;
    let error = loop {
        for _ in 0..10_000 {
            encode(&Frame::Ping(pings), decoder.buffer());
            pings += 1;
        }
        if let Err(error) = mux.process_frames(&mut decoder) {
            break error;
        }
        assert!(pings < 10_000_000, "control queue never overflowed");
    };
    assert_eq!(
        error.to_string(),
        "protocol violation: control queue overflow: peer is not reading"
    );
}

#[tokio::test]
async fn repeated_simultaneous_dials_converge_on_one_link() {
    for _ in 0..8 {
        let (a, b) = node_pair(LinkTimeouts::default()).await;
        let opens = (0..4).map(|n| {
            let (from, to) = if n % 2 == 0 { (&a, &b) } else { (&b, &a) };
            from.open(to, "t/t/yes", context(), Bytes::new())
        });
        for opened in with_timeout(futures::future::join_all(opens)).await {
            opened.unwrap();
        }
        wait_until("one link each", || {
            a.links().len() == 1 && b.links().len() == 1
        })
        .await;
        a.stop().await;
        b.stop().await;
    }
}

// Two full windows must fit within a link's unread limit.
const _: () = assert!(STREAM_WINDOW_BYTES * 2 < limits::LINK_UNREAD_BYTES);
