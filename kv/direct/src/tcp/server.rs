//! The sender's side of data connections.

use std::collections::{HashMap, VecDeque};
use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use parking_lot::Mutex;
use starling_kv_transport::{Extent, Pool, Region, Resource};
use starling_platform::net::{TcpListener, TcpStream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, JoinSet};

use super::socket::{CHUNK_BYTES, Connection, Handshake, Socket, configure, with_timeout};
use super::{ACCEPTED, TcpOffer, UNKNOWN_TOKEN};
use crate::error::DirectError;
use crate::plan::Plan;
use crate::slice::{Location, ReadySlice, Token};

/// Beyond this, the oldest is closed, so that strangers cannot lock peers out.
pub(super) const MAX_HANDSHAKES: usize = 128;
const MAX_CONNECTIONS: usize = 4_096;
/// The pause after a failed `accept`, such as for want of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

struct Entry {
    region: Region,
    blocks: Vec<Range<u64>>,
    /// Closes when the slice is withdrawn.
    withdrawn: oneshot::Receiver<Infallible>,
    _pins: Resource,
}

/// The slices that peers may fetch, each once. Bounded by the transfers and their windows.
#[derive(derive_more::Debug, Default)]
#[debug("SliceTable")]
pub struct SliceTable(Mutex<HashMap<Token, Entry>>);

impl SliceTable {
    /// Lets the holder of `ready` fetch it from `pool`. Keeps `pins` for as long as it reads.
    pub fn publish(
        self: &Arc<Self>,
        pool: &Pool,
        plan: &Plan,
        ready: &mut ReadySlice,
        pins: Resource,
    ) -> Result<PublishedSlice, DirectError> {
        let (_withdraw, withdrawn) = oneshot::channel();
        let blocks = plan.source_extents(&ready.slice)?;
        let entry = Entry {
            region: pool.region.clone(),
            blocks: blocks.into_iter().map(Extent::range).collect(),
            withdrawn,
            _pins: pins,
        };

        let token = Token(rand::random());
        self.0.lock().insert(token, entry);
        ready.location = Location::Server(token);
        Ok(PublishedSlice {
            table: self.clone(),
            token,
            _withdraw,
        })
    }

    fn take(&self, token: Token) -> Option<Entry> {
        self.0.lock().remove(&token)
    }
}

/// Withdraws a slice on drop, and closes the connection that is reading it.
#[derive(Debug)]
pub struct PublishedSlice {
    table: Arc<SliceTable>,
    token: Token,
    _withdraw: oneshot::Sender<Infallible>,
}

impl Drop for PublishedSlice {
    fn drop(&mut self) {
        self.table.take(self.token);
    }
}

/// Accepts data connections.
#[derive(derive_more::Debug)]
#[debug("SliceServer({})", offer.address)]
pub struct SliceServer {
    listener: TcpListener,
    tls: Option<Handshake>,
    offer: TcpOffer,
}

impl SliceServer {
    /// Serves on `listener`, which peers reach at `advertised`. Without `tls`, in plaintext.
    pub fn new(
        listener: TcpListener,
        advertised: IpAddr,
        tls: Option<Handshake>,
    ) -> io::Result<Self> {
        let offer = TcpOffer {
            address: SocketAddr::new(advertised, listener.local_addr()?.port()),
            token: Token(rand::random()),
            is_encrypted: tls.is_some(),
        };
        Ok(Self {
            listener,
            tls,
            offer,
        })
    }

    /// Returns what a peer needs in order to connect.
    pub fn offer(&self) -> &TcpOffer {
        &self.offer
    }

    /// Serves `slices` until the future is dropped, which closes all connections.
    pub async fn serve(self, slices: Arc<SliceTable>) {
        let mut handshakes = JoinSet::new();
        let mut oldest_first = VecDeque::<AbortHandle>::new();
        let mut connections = JoinSet::new();

        loop {
            tokio::select! {
                biased;
                Some(_) = connections.join_next() => {}
                Some(handshake) = handshakes.join_next() => {
                    if let Ok(Ok(connection)) = handshake
                        && connections.len() < MAX_CONNECTIONS
                    {
                        connections.spawn(serve_connection(connection, slices.clone()));
                    }
                }
                stream = self.accept() => {
                    oldest_first.retain(|handshake| !handshake.is_finished());
                    if oldest_first.len() >= MAX_HANDSHAKES
                        && let Some(oldest) = oldest_first.pop_front()
                    {
                        oldest.abort();
                    }

                    let handshake = authenticate(stream, self.tls.clone(), self.offer.token);
                    oldest_first.push_back(handshakes.spawn(with_timeout(handshake)));
                }
            }
        }
    }

    async fn accept(&self) -> TcpStream {
        loop {
            match self.listener.accept().await {
                Ok((stream, _)) => return stream,
                Err(error) => tracing::debug!(%error, "failed to accept a KV connection"),
            }
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
        }
    }
}

async fn authenticate(
    stream: TcpStream,
    tls: Option<Handshake>,
    expected: Token,
) -> io::Result<Connection> {
    configure(&stream)?;
    let mut connection = Connection::open(Box::new(stream), tls.as_ref()).await?;

    let token = read_token(&mut connection.socket).await?;
    verify_slices_are_equal(&token.0, &expected.0).map_err(|_| io::ErrorKind::PermissionDenied)?;
    Ok(connection)
}

async fn read_token(socket: &mut impl Socket) -> io::Result<Token> {
    let mut token = [0; _];
    socket.read_exact(&mut token).await?;
    Ok(Token(token))
}

async fn serve_connection(
    connection: Connection,
    slices: Arc<SliceTable>,
) -> io::Result<Infallible> {
    let Connection {
        mut socket,
        mut revoked,
    } = connection;
    send(&mut socket, &mut [IoSlice::new(&ACCEPTED)]).await?;

    loop {
        // TCP keepalive ends the wait for a peer that has vanished.
        let token = tokio::select! {
            biased;
            () = &mut revoked => return Err(io::ErrorKind::PermissionDenied.into()),
            token = read_token(&mut socket) => token?,
        };
        let Some(mut entry) = slices.take(token) else {
            send(&mut socket, &mut [IoSlice::new(&UNKNOWN_TOKEN)]).await?;
            continue;
        };

        tokio::select! {
            biased;
            sent = send_blocks(&mut socket, &entry.region, &entry.blocks) => sent?,
            _ = &mut entry.withdrawn => return Err(io::ErrorKind::ConnectionAborted.into()),
        }
    }
}

async fn send_blocks(
    socket: &mut impl Socket,
    region: &Region,
    blocks: &[Range<u64>],
) -> io::Result<()> {
    let guard = region
        .lock(blocks.to_vec(), Vec::new())
        .map_err(io::Error::other)?;
    let mut pending = vec![IoSlice::new(&ACCEPTED)];
    let mut pending_bytes = 0;

    for block in blocks {
        let bytes = guard.bytes(block).ok_or(io::ErrorKind::InvalidInput)?;
        for chunk in bytes.chunks(CHUNK_BYTES) {
            if pending_bytes >= CHUNK_BYTES {
                send(socket, &mut pending).await?;
                pending.clear();
                pending_bytes = 0;
                tokio::task::yield_now().await;
            }
            pending.push(IoSlice::new(chunk));
            pending_bytes += chunk.len();
        }
    }
    send(socket, &mut pending).await
}

async fn send(socket: &mut impl Socket, mut buffers: &mut [IoSlice<'_>]) -> io::Result<()> {
    while !buffers.is_empty() {
        match with_timeout(socket.write_vectored(buffers)).await? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            written => IoSlice::advance_slices(&mut buffers, written),
        }
    }
    with_timeout(socket.flush()).await
}
