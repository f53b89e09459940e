//! Baseline transport: streams multiplexed over one TCP connection, with or without TLS.
//!
//! Frames are `length u32 | stream u32 | kind u8 | payload`. One writer coalesces frames into 64
//! KiB writes, and one reader dispatches them to per-stream queues. There is no flow control,
//! cancellation, deadline or error reporting.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{mpsc, oneshot};

use super::workload::{
    BoxError, Client, Rx, SinkStats, StreamSpec, Tx, decode_spec, encode_spec, encode_token,
    produce,
};

const WRITE_QUEUE_FRAMES: usize = 4096;
const STREAM_QUEUE_FRAMES: usize = 64;
const WRITE_BATCH_BYTES: usize = 64 << 10;
const READ_BUFFER_BYTES: usize = 256 << 10;

const OPEN: u8 = 1;
const DATA: u8 = 2;
const CALL: u8 = 3;
const REPLY: u8 = 4;
/// Asks the server to write all token streams from a single loop, without tasks or queues.
const LOOP: u8 = 5;

struct OutgoingFrame {
    stream: u32,
    kind: u8,
    payload: Vec<u8>,
}

fn encode_frame(out: &mut BytesMut, stream: u32, kind: u8, payload: &[u8]) {
    out.put_u32(u32::try_from(5 + payload.len()).unwrap_or(u32::MAX));
    out.put_u32(stream);
    out.put_u8(kind);
    out.put_slice(payload);
}

async fn write_loop(
    mut writer: impl AsyncWrite + Unpin,
    mut queue: mpsc::Receiver<OutgoingFrame>,
) -> std::io::Result<()> {
    let mut pending = Vec::with_capacity(1024);
    let mut out = BytesMut::with_capacity(2 * WRITE_BATCH_BYTES);

    while queue.recv_many(&mut pending, 1024).await > 0 {
        for OutgoingFrame {
            stream,
            kind,
            payload,
        } in pending.drain(..)
        {
            encode_frame(&mut out, stream, kind, &payload);
            if out.len() >= WRITE_BATCH_BYTES {
                writer.write_all(&out).await?;
                out.clear();
            }
        }

        writer.write_all(&out).await?;
        writer.flush().await?;
        out.clear();
    }
    Ok(())
}

struct FrameReader<R> {
    reader: R,
    buffer: BytesMut,
}

impl<R: AsyncRead + Unpin> FrameReader<R> {
    fn new(reader: R) -> Self {
        Self {
            reader,
            buffer: BytesMut::with_capacity(READ_BUFFER_BYTES),
        }
    }

    /// Stream, kind and payload of the next frame; the payload is a slice of the read buffer.
    async fn next(&mut self) -> std::io::Result<Option<(u32, u8, Bytes)>> {
        loop {
            if let Some(prefix) = self.buffer.first_chunk::<4>() {
                let length = u32::from_be_bytes(*prefix) as usize;
                if self.buffer.len() >= 4 + length {
                    self.buffer.advance(4);
                    let mut frame = self.buffer.split_to(length).freeze();
                    let stream = frame.get_u32();
                    let kind = frame.get_u8();
                    return Ok(Some((stream, kind, frame)));
                }
            }
            self.buffer.reserve(READ_BUFFER_BYTES);
            if self.reader.read_buf(&mut self.buffer).await? == 0 {
                return Ok(None);
            }
        }
    }
}

/// Runs the server side of one connection: produces token streams and echoes unary calls.
pub(crate) async fn serve(
    reader: impl AsyncRead + Unpin + Send + 'static,
    writer: impl AsyncWrite + Unpin + Send + 'static,
) -> Result<(), BoxError> {
    let (queue, pending) = mpsc::channel(WRITE_QUEUE_FRAMES);
    let mut tasks = tokio::task::JoinSet::new();
    // Start the writer lazily, because `LOOP` mode writes to the socket directly.
    let mut idle_writer = Some((writer, pending));
    let mut frames = FrameReader::new(reader);

    while let Some((stream, kind, payload)) = frames.next().await? {
        let queue = queue.clone();
        let spec = decode_spec(&payload);
        if let Some((writer, pending)) = idle_writer.take() {
            match spec {
                Some(spec) if kind == LOOP => tasks.spawn(async move {
                    produce_all_streams(writer, spec).await.unwrap_or_default()
                }),
                _ => tasks
                    .spawn(async move { write_loop(writer, pending).await.unwrap_or_default() }),
            };
        }

        match (kind, spec) {
            (OPEN, Some(spec)) => {
                tasks.spawn(produce(Sender { stream, queue }, spec));
            }
            (CALL, _) => {
                // Spawn one task per call, as the mesh does.
                tasks.spawn(async move {
                    let reply = OutgoingFrame {
                        stream,
                        kind: REPLY,
                        payload: payload.to_vec(),
                    };
                    queue.send(reply).await.unwrap_or_default();
                });
            }
            _ => {}
        }

        while tasks.try_join_next().is_some() {}
    }
    Ok(())
}

async fn produce_all_streams(
    mut writer: impl AsyncWrite + Unpin,
    spec: StreamSpec,
) -> std::io::Result<()> {
    let mut out = BytesMut::with_capacity(2 * WRITE_BATCH_BYTES);
    let mut payload = Vec::new();
    for index in 0.. {
        for stream in 0..spec.streams {
            payload.clear();
            encode_token(index, &mut payload);
            encode_frame(&mut out, stream, DATA, &payload);
            if out.len() >= WRITE_BATCH_BYTES {
                writer.write_all(&out).await?;
                out.clear();
            }
        }
    }
    Ok(())
}

struct Sender {
    stream: u32,
    queue: mpsc::Sender<OutgoingFrame>,
}

impl Tx for Sender {
    async fn send(&mut self, payload: Vec<u8>) -> bool {
        self.queue
            .send(OutgoingFrame {
                stream: self.stream,
                kind: DATA,
                payload,
            })
            .await
            .is_ok()
    }
}

#[derive(Default)]
struct DispatchTable {
    streams: HashMap<u32, mpsc::Sender<Bytes>>,
    calls: HashMap<u32, oneshot::Sender<Bytes>>,
}

#[derive(Clone)]
pub(crate) struct RawTcpClient {
    queue: mpsc::Sender<OutgoingFrame>,
    table: Arc<Mutex<DispatchTable>>,
    next_call_id: Arc<AtomicU32>,
}

impl RawTcpClient {
    pub(crate) fn new(
        reader: impl AsyncRead + Unpin + Send + 'static,
        writer: impl AsyncWrite + Unpin + Send + 'static,
    ) -> Self {
        let (queue, pending) = mpsc::channel(WRITE_QUEUE_FRAMES);
        tokio::spawn(async move { write_loop(writer, pending).await.unwrap_or_default() });
        let table = Arc::new(Mutex::new(DispatchTable::default()));
        let shared = table.clone();
        tokio::spawn(async move {
            dispatch(FrameReader::new(reader), &shared)
                .await
                .unwrap_or_default();
        });
        Self {
            queue,
            table,
            next_call_id: Arc::default(),
        }
    }

    fn table(&self) -> std::sync::MutexGuard<'_, DispatchTable> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn send(&self, stream: u32, kind: u8, payload: Vec<u8>) -> Result<(), BoxError> {
        self.queue
            .send(OutgoingFrame {
                stream,
                kind,
                payload,
            })
            .await
            .map_err(|_| "connection closed".into())
    }
}

async fn dispatch(
    mut frames: FrameReader<impl AsyncRead + Unpin>,
    table: &Mutex<DispatchTable>,
) -> Result<(), BoxError> {
    // A local copy of the table avoids locking for every frame.
    let mut streams: HashMap<u32, mpsc::Sender<Bytes>> = HashMap::new();
    while let Some((stream, kind, payload)) = frames.next().await? {
        if kind == REPLY {
            let call = table
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .calls
                .remove(&stream);
            if let Some(call) = call {
                call.send(payload).unwrap_or_default();
            }
            continue;
        }

        if !streams.contains_key(&stream) {
            let table = table.lock().unwrap_or_else(PoisonError::into_inner);
            streams.extend(
                table
                    .streams
                    .get(&stream)
                    .map(|queue| (stream, queue.clone())),
            );
        }

        streams
            .get(&stream)
            .ok_or("frame for unknown stream")?
            .send(payload)
            .await?;
    }
    Ok(())
}

impl Client for RawTcpClient {
    type Rx = Receiver;

    async fn open(&self, spec: StreamSpec) -> Result<Receiver, BoxError> {
        let (sender, receiver) = mpsc::channel(STREAM_QUEUE_FRAMES);
        self.table().streams.insert(spec.stream, sender);
        self.send(spec.stream, OPEN, encode_spec(spec)).await?;
        Ok(Receiver(receiver))
    }

    async fn call(&self, body: Vec<u8>) -> Result<Bytes, BoxError> {
        let (sender, receiver) = oneshot::channel();
        let call = self.next_call_id.fetch_add(1, Ordering::Relaxed);
        self.table().calls.insert(call, sender);
        self.send(call, CALL, body).await?;
        Ok(receiver.await?)
    }
}

pub(crate) struct Receiver(mpsc::Receiver<Bytes>);

impl Rx for Receiver {
    async fn recv(&mut self) -> Option<Bytes> {
        self.0.recv().await
    }
}

/// Reads all streams in a single loop, giving an upper bound on socket throughput.
pub(crate) async fn consume_all_streams(
    reader: impl AsyncRead + Unpin,
    mut writer: impl AsyncWrite + Unpin,
    spec: StreamSpec,
    stats: Arc<SinkStats>,
) -> Result<(), BoxError> {
    let mut out = BytesMut::new();
    encode_frame(&mut out, 0, LOOP, &encode_spec(spec));
    writer.write_all(&out).await?;
    writer.flush().await?;
    let mut frames = FrameReader::new(reader);
    while let Some((stream, _, payload)) = frames.next().await? {
        stats.record_frame(stream, &payload);
    }
    Ok(())
}
