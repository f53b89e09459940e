//! Size limits and timeouts of links, the TLS connections that multiplex streams between two nodes.
//!
//! Sizes are in bytes. Compile-time assertions verify that the limits are mutually consistent.

use std::time::Duration;

/// Maximum payload of a data, open or accept frame.
pub const MAX_FRAME_PAYLOAD: usize = 8 << 20;
/// Maximum initial body of a stream. The gateway's body limit must be lower.
pub const MAX_OPEN_BODY: usize = 128 << 20;
/// Maximum size of a frame's MessagePack header.
pub const MAX_FRAME_HEADER: usize = 64 << 10;
/// Maximum frame size, excluding the length prefix.
pub const MAX_FRAME_BYTES: usize = MAX_FRAME_PAYLOAD + MAX_FRAME_HEADER + 16;
/// Payloads up to this size are copied so that they do not pin the read buffer. Larger payloads are
/// zero-copy slices.
pub const COPY_THRESHOLD: usize = 4 << 10;
/// Flow-control window per stream direction, in frames.
pub const STREAM_WINDOW_FRAMES: usize = 64;
/// Flow-control window per stream direction, in bytes. Each frame is charged its size, clamped to
/// between 1/64 and 3/4 of the window. The receiver returns credits each time it has consumed a
/// quarter of the window.
pub const STREAM_WINDOW_BYTES: usize = 1 << 20;
/// Maximum open streams per link, inbound and outbound combined.
pub const MAX_STREAMS_PER_LINK: usize = 16_384;
/// Maximum concurrent stream handlers per node.
pub const MAX_HANDLERS: usize = 65_536;
/// Payload capacity of a link's write queue. A full queue applies backpressure to senders.
pub const LINK_QUEUE_BYTES: usize = 16 << 20;
/// Capacity of a link's control frame queue. If an `Accept` frame does not fit, its stream is
/// rejected as overloaded. If smaller control frames overflow the queue too, the link closes.
pub const LINK_CONTROL_BYTES: usize = 32 << 20;
/// Maximum unread payload per link. When it is reached, the streams with the largest backlog are
/// aborted.
pub const LINK_UNREAD_BYTES: usize = 128 << 20;
/// Upper bound on memory per stream, excluding payloads.
pub const STREAM_OVERHEAD: usize = 2 << 10;
/// Buffer memory per link: one partial frame plus the read, write and TLS buffers.
pub const LINK_OVERHEAD: usize =
    MAX_FRAME_BYTES + 2 * READ_BUFFER_BYTES + 4 * WRITE_BATCH_BYTES + (256 << 10);
/// Upper bound on total memory per link, regardless of peer or receiver behavior.
pub const MAX_LINK_BYTES: usize = 224 << 20;
/// Target size of a coalesced write.
pub const WRITE_BATCH_BYTES: usize = 64 << 10;
/// Capacity of a connection's read buffer.
pub const READ_BUFFER_BYTES: usize = 256 << 10;
/// Maximum concurrent inbound handshakes.
pub const MAX_HANDSHAKES: usize = 128;
/// Timeout for the TLS handshake and, separately, for the exchange of `Hello` frames that follows
/// it.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum age at which a pending handshake can be evicted for a new connection.
pub const HANDSHAKE_GRACE: Duration = Duration::from_secs(1);
/// TCP connect timeout, long enough for several attempts with lost SYNs. A dial aborts early if the
/// node is declared down.
pub const DIAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that data may stay unacknowledged before the kernel closes the connection.
pub const TCP_USER_TIMEOUT: Duration = Duration::from_secs(10);
/// Time allowed for a link's streams to finish after the cluster key that authenticated the link is
/// removed.
pub const KEY_REMOVED_GRACE: Duration = Duration::from_secs(60);
/// Default inactivity timeout on the client side of a request stream.
pub const STREAM_INACTIVITY_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum length of a label key or value.
pub const MAX_LABEL_BYTES: usize = 1024;

/// Returns the time to allow for sending a stream's initial body of `len` bytes, at 4 MB/s.
pub const fn upload_time(len: usize) -> Duration {
    Duration::from_millis(len as u64 / 4_000)
}

const _: () = {
    assert!(MAX_FRAME_PAYLOAD < MAX_FRAME_BYTES);
    // The frame length prefix and the window size in the `Hello` frame are 32-bit fields.
    assert!(MAX_FRAME_BYTES <= u32::MAX as usize);
    assert!(STREAM_WINDOW_BYTES <= u32::MAX as usize);
    // A copied payload fits one coalesced write, which fits one read.
    assert!(COPY_THRESHOLD < WRITE_BATCH_BYTES);
    assert!(WRITE_BATCH_BYTES <= READ_BUFFER_BYTES);
    // Credits are returned in quarters of a window.
    assert!(STREAM_WINDOW_FRAMES >= 4);
    assert!(STREAM_WINDOW_BYTES.is_multiple_of(4 * STREAM_WINDOW_FRAMES));
    // The largest payload fits every queue.
    assert!(MAX_FRAME_PAYLOAD <= LINK_QUEUE_BYTES);
    assert!(MAX_FRAME_BYTES <= LINK_CONTROL_BYTES / 2);
    assert!(2 * MAX_FRAME_PAYLOAD + STREAM_WINDOW_BYTES <= LINK_UNREAD_BYTES);

    let queues = LINK_QUEUE_BYTES + LINK_CONTROL_BYTES + LINK_UNREAD_BYTES;
    assert!(queues + LINK_OVERHEAD + MAX_STREAMS_PER_LINK * STREAM_OVERHEAD <= MAX_LINK_BYTES);
    assert!(MAX_STREAMS_PER_LINK <= MAX_HANDLERS);
    assert!(HANDSHAKE_GRACE.as_nanos() < HANDSHAKE_TIMEOUT.as_nanos());
};
