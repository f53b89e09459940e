//! Subscribes to the server's KV events, orders them and translates them to Starling block hashes.
//!
//! Missed events are fetched from the server's replay socket. After an unrecoverable gap or a
//! disconnect, the cache is reported as empty, so routers may miss cache hits but do not rely on
//! evicted blocks. The subscriber reconnects with exponential backoff and then requests a full
//! replay.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use starling_kv::engine_events::{
    BlockSizeMismatch, EventSequencer, EventTranslator, MessageSource, SequencerOutput, SkipCounts,
    decode,
};
use starling_kv::events::KvEvent;
use starling_kv::groups::CacheGroups;
use starling_kv::index::Tier;
use starling_kv_connector::host_memory::memory_limit;
use starling_metrics::Metric;
use starling_protocol::model::LoraAdapters;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::zmtp;
use super::zmtp::{Decoder, SocketType, ZmtpItem};
use crate::engine::messages::{EventSender, IoEvent};
use crate::engine::task_context::TaskContext;
use crate::shared::http::addresses::ZmqEndpoint;
use crate::shared::http::is_loopback_host;
use crate::shared::http::listener_verifier::ListenerVerifier;
use crate::shared::protocol::json_fields::seed_from_salt;

/// What the translator and the inventory keep of one block, in tables that have just grown.
const BYTES_PER_TRACKED_BLOCK: u64 = 400;
/// 16 million tokens in blocks of 16, plus the translator's headroom of one eighth.
const MIN_TRACKED_BLOCKS: usize = 1_200_000;
/// Covers the connection and the ZMTP handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Idle timeout during a replay.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(5);
/// Time allowed for a subscription to take effect on the publisher.
const SUBSCRIBE_DELAY: Duration = Duration::from_millis(200);
const MIN_RECONNECT_DELAY: Duration = Duration::from_millis(100);
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(5);
/// Sequence number that marks the end of a replay.
const REPLAY_END: u64 = u64::MAX;

/// Runs until the engine is dropped or the server's block size proves incompatible.
pub(crate) async fn run(context: Arc<TaskContext>, sender: EventSender) {
    let Some(endpoint) = &context.options.events else {
        return;
    };

    let is_managed = context.options.is_managed;
    let mut backoff = MIN_RECONNECT_DELAY;
    loop {
        let error = match ZmtpSocket::connect(endpoint, SocketType::Sub, is_managed).await {
            Err(error) => error,
            Ok(socket) => {
                backoff = MIN_RECONNECT_DELAY;
                tracing::info!(%endpoint, "subscribed to the engine's KV events");

                // ZeroMQ does not acknowledge subscriptions. Wait for this one to take effect
                // before requesting the replay, or events published in between would be missed.
                sleep(SUBSCRIBE_DELAY).await;

                // Replayed blocks need the adapters' digests, which the first health check finds.
                let mut checks = context.weights_check.subscribe();
                let confirmed = checks.wait_for(|check| check.confirmed_at.is_some());
                if timeout(CONNECT_TIMEOUT, confirmed).await.is_err() {
                    tracing::debug!(%endpoint, "reading KV events before the adapters are known");
                }

                let mut subscriber = Subscriber::new(&context, &sender);
                let Err(error) = subscriber.run(socket).await;

                // The server may evict blocks while this subscriber is disconnected, so report its
                // cache as empty.
                sender.send(IoEvent::KvEvents(clear_all_events())).await;
                tracing::warn!(%endpoint, %error, "KV event stream ended; clearing the block inventory");
                if matches!(error, SubscriberError::BlockSizeMismatch(_)) {
                    return;
                }
                error
            }
        };

        tracing::debug!(%endpoint, %error, "KV event stream unavailable; retrying");
        sleep(backoff).await;
        backoff = (backoff * 2).min(MAX_RECONNECT_DELAY);
    }
}

/// Returns the number of blocks that fit in a 32nd of the node's memory.
pub(super) fn max_tracked_blocks() -> usize {
    let blocks = memory_limit().unwrap_or(0) / 32 / BYTES_PER_TRACKED_BLOCK;
    (blocks as usize).max(MIN_TRACKED_BLOCKS)
}

fn clear_all_events() -> Vec<KvEvent> {
    vec![
        KvEvent::Cleared,
        KvEvent::OffloadCleared { tier: Tier::Host },
        KvEvent::OffloadCleared { tier: Tier::Disk },
    ]
}

#[derive(Debug, thiserror::Error)]
enum SubscriberError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Zmtp(#[from] zmtp::ZmtpError),
    #[error("connection closed by peer")]
    Closed,
    #[error("connection timed out after {} s", CONNECT_TIMEOUT.as_secs())]
    ConnectTimeout,
    #[error(transparent)]
    BlockSizeMismatch(#[from] BlockSizeMismatch),
}

/// A TCP or Unix stream.
trait ByteStream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> ByteStream for T {}

struct ZmtpSocket {
    stream: Box<dyn ByteStream>,
    decoder: Decoder,
    buffer: Vec<u8>,
}

impl ZmtpSocket {
    async fn connect(
        endpoint: &ZmqEndpoint,
        socket_type: SocketType,
        is_managed: bool,
    ) -> Result<Self, SubscriberError> {
        let open = async {
            let mut stream: Box<dyn ByteStream> = match endpoint {
                ZmqEndpoint::Tcp { host, port } => {
                    let connect = TcpStream::connect((host.trim_matches(['[', ']']), *port));
                    if is_managed && is_loopback_host(host) {
                        let peer_address = |stream: &TcpStream| stream.peer_addr().ok();
                        let verifier = ListenerVerifier::new(*port);
                        Box::new(verifier.connect(connect, peer_address).await?)
                    } else {
                        Box::new(connect.await?)
                    }
                }
                ZmqEndpoint::Ipc(path) => Box::new(UnixStream::connect(path).await?),
            };

            stream.write_all(&zmtp::greeting()).await?;
            stream.write_all(&zmtp::ready(socket_type)).await?;

            let mut socket = Self {
                stream,
                decoder: Decoder::default(),
                buffer: vec![0; 1 << 16],
            };
            while socket.recv().await? != ZmtpItem::Ready {}
            if socket_type == SocketType::Sub {
                socket.stream.write_all(&zmtp::subscribe(b"")).await?;
            }
            Ok(socket)
        };

        timeout(CONNECT_TIMEOUT, open)
            .await
            .map_err(|_| SubscriberError::ConnectTimeout)?
    }

    /// Receives the next item. Cancel-safe.
    async fn recv(&mut self) -> Result<ZmtpItem, SubscriberError> {
        loop {
            if let Some(item) = self.decoder.next()? {
                return Ok(item);
            }
            let read = self.stream.read(&mut self.buffer).await?;
            if read == 0 {
                return Err(SubscriberError::Closed);
            }
            self.decoder.push(&self.buffer[..read]);
        }
    }
}

/// Reads the events of one connection.
struct Subscriber<'a> {
    context: &'a TaskContext,
    sender: &'a EventSender,
    sequencer: EventSequencer,
    adapter_digests: watch::Receiver<LoraAdapters>,
    /// Open only during a replay.
    replay: Option<ZmtpSocket>,
    replay_deadline: Instant,
    /// First sequence number of the next replay request.
    pending_replay_from: Option<u64>,
    /// The cache groups last sent to the engine.
    groups: CacheGroups,
    gaps: u64,
    skipped: SkipCounts,
    num_malformed: u64,
}

impl<'a> Subscriber<'a> {
    fn new(context: &'a TaskContext, sender: &'a EventSender) -> Self {
        let block_size = context.expected.block_size as usize;
        let sequencer = EventSequencer::new(
            EventTranslator::new(context.hash_seed, block_size, max_tracked_blocks())
                .with_salt_resolver(seed_from_salt),
        );
        let mut adapter_digests = context.adapter_digests.subscribe();
        adapter_digests.mark_changed();

        // Start with a full replay to learn the existing cache contents.
        let pending_replay_from = context.options.replay.is_some().then_some(0);
        Self {
            context,
            sender,
            sequencer,
            adapter_digests,
            replay: None,
            replay_deadline: Instant::now(),
            pending_replay_from,
            groups: CacheGroups::dense(block_size),
            gaps: 0,
            skipped: SkipCounts::default(),
            num_malformed: 0,
        }
    }

    async fn run(&mut self, mut live: ZmtpSocket) -> Result<Infallible, SubscriberError> {
        loop {
            self.begin_replay().await?;
            tokio::select! {
                item = live.recv() => self.handle_live(&mut live, item?).await?,
                item = recv_replayed(&mut self.replay, self.replay_deadline) => self.handle_replayed(item).await?,
            }
        }
    }

    async fn handle_live(
        &mut self,
        live: &mut ZmtpSocket,
        item: ZmtpItem,
    ) -> Result<(), SubscriberError> {
        match item {
            ZmtpItem::Ready => {}
            ZmtpItem::Ping(pong) => live.stream.write_all(&pong).await?,
            ZmtpItem::Message(frames) => {
                let [_, seq_frame, payload] = frames.as_slice() else {
                    self.record_malformed("expected three frames");
                    return Ok(());
                };
                self.handle_message(seq_frame, payload, MessageSource::Live)
                    .await?;
            }
        }
        Ok(())
    }

    async fn handle_replayed(&mut self, item: Option<ZmtpItem>) -> Result<(), SubscriberError> {
        self.replay_deadline = Instant::now() + REPLAY_TIMEOUT;
        let is_finished = match item {
            Some(ZmtpItem::Message(frames)) => match frames.as_slice() {
                [.., seq_frame, payload]
                    if parse_sequence_number(seq_frame) != Some(REPLAY_END) =>
                {
                    self.handle_message(seq_frame, payload, MessageSource::Replayed)
                        .await?;
                    false
                }
                _ => true,
            },
            Some(_) => false,
            None => true,
        };

        if is_finished {
            self.replay = None;
            // If the live stream skipped events during this replay, the replay may not have covered
            // them. Run the pending replay before declaring them lost.
            if self.pending_replay_from.is_none() {
                let output = self.sequencer.finish_replay()?;
                self.apply_sequencer_output(output).await;
            }
        }

        Ok(())
    }

    /// Processes an event batch. A malformed batch counts as lost.
    async fn handle_message(
        &mut self,
        seq_frame: &[u8],
        payload: &[u8],
        source: MessageSource,
    ) -> Result<(), SubscriberError> {
        let Some(seq) = parse_sequence_number(seq_frame) else {
            self.record_malformed("invalid sequence number frame");
            return Ok(());
        };

        if self.adapter_digests.has_changed().unwrap_or(false) {
            let digests = self.adapter_digests.borrow_and_update().clone();
            self.sequencer.translator_mut().set_adapter_digests(digests);
        }

        match decode(payload) {
            Ok(batch) => {
                let output = self.sequencer.handle_message(seq, batch.events, source)?;
                self.apply_sequencer_output(output).await;
            }
            Err(error) => self.record_malformed(&error.to_string()),
        }
        Ok(())
    }

    fn record_malformed(&mut self, reason: &str) {
        if self.num_malformed == 0 {
            tracing::warn!(reason, "dropping malformed KV events from the engine");
        }
        self.num_malformed += 1;
        metrics::counter!(Metric::EngineEventsLost.name(), "reason" => "unreadable").increment(1);
    }

    fn record_skipped_blocks(&mut self) {
        let skipped = self.sequencer.translator().skipped();
        let previous = std::mem::replace(&mut self.skipped, skipped);

        for ((reason, count), (_, before)) in
            skipped.by_reason().into_iter().zip(previous.by_reason())
        {
            if count == before {
                continue;
            }
            if before == 0 && matches!(reason, "over_limit" | "forgotten" | "unknown_medium") {
                tracing::warn!(
                    reason,
                    "routers miss some of the engine's cached blocks; unless they are in an unknown cache tier (unknown_medium), give the node more memory, or the engine pages of at least 16 tokens"
                );
            } else if before == 0 {
                tracing::info!(reason, "skipping blocks in the engine's KV events");
            }
            metrics::counter!(Metric::EngineEventBlocksSkipped.name(), "reason" => reason)
                .increment(count - before);
        }
    }

    async fn apply_sequencer_output(&mut self, output: SequencerOutput) {
        self.record_skipped_blocks();
        let lost = self.sequencer.gaps().saturating_sub(self.gaps);
        if lost > 0 {
            self.gaps = self.sequencer.gaps();
            metrics::counter!(Metric::EngineEventsLost.name(), "reason" => "gap").increment(lost);
            tracing::warn!("unrecoverable gap in KV events; clearing the block inventory");
        }
        if output.replay_from.is_some() {
            self.pending_replay_from = output.replay_from;
        }

        let groups = self.sequencer.translator().groups();
        if *groups != self.groups {
            self.groups = groups.clone();
            self.sender.send(IoEvent::CacheGroups(groups.clone())).await;
        }
        if !output.events.is_empty() {
            self.sender.send(IoEvent::KvEvents(output.events)).await;
        }
    }

    /// Starts the pending replay unless one is already running.
    async fn begin_replay(&mut self) -> Result<(), SubscriberError> {
        if self.replay.is_some() {
            return Ok(());
        }
        let Some(from) = self.pending_replay_from.take() else {
            return Ok(());
        };

        self.replay_deadline = Instant::now() + REPLAY_TIMEOUT;
        let Some(endpoint) = &self.context.options.replay else {
            let output = self.sequencer.finish_replay()?;
            self.apply_sequencer_output(output).await;
            return Ok(());
        };

        let is_managed = self.context.options.is_managed;
        let request = async {
            let mut socket = ZmtpSocket::connect(endpoint, SocketType::Dealer, is_managed).await?;
            let message = zmtp::message(&[b"", &from.to_be_bytes()]);
            socket.stream.write_all(&message).await?;
            Ok::<_, SubscriberError>(socket)
        };

        match request.await {
            Ok(socket) => self.replay = Some(socket),
            Err(error) => {
                tracing::warn!(%endpoint, %error, "failed to request KV event replay");
                let output = self.sequencer.finish_replay()?;
                self.apply_sequencer_output(output).await;
            }
        }

        Ok(())
    }
}

/// Receives from the replay socket. Returns `None` on an error or at `deadline`. Never completes
/// without a socket.
async fn recv_replayed(socket: &mut Option<ZmtpSocket>, deadline: Instant) -> Option<ZmtpItem> {
    match socket {
        Some(socket) => timeout_at(deadline, socket.recv()).await.ok()?.ok(),
        None => std::future::pending().await,
    }
}

fn parse_sequence_number(frame: &[u8]) -> Option<u64> {
    frame.try_into().ok().map(u64::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, UnixListener};

    use super::*;

    #[tokio::test]
    async fn events_of_a_managed_engine_are_not_read_from_another_program() {
        let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("tcp://{}", other.local_addr().unwrap());

        let result = ZmtpSocket::connect(&endpoint.parse().unwrap(), SocketType::Sub, true).await;

        let error = result.err().unwrap().to_string();
        assert!(error.contains("not a process of the managed"), "{error}");
    }

    #[tokio::test]
    async fn messages_arrive_over_an_ipc_endpoint() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("events");
        let listener = UnixListener::bind(&path).unwrap();
        let endpoint = format!("ipc://{}", path.display()).parse().unwrap();
        let publish = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let parts = [
                zmtp::greeting().to_vec(),
                zmtp::ready(SocketType::Dealer),
                zmtp::message(&[b"event"]),
            ];
            stream.write_all(&parts.concat()).await.unwrap();
            stream
        };
        let (socket, _peer) = tokio::join!(
            ZmtpSocket::connect(&endpoint, SocketType::Sub, true),
            publish
        );
        let item = socket.unwrap().recv().await.unwrap();
        assert_eq!(item, ZmtpItem::Message(vec![b"event".to_vec()]));
    }
}
