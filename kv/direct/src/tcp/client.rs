//! The receiver's side of a data connection.

use std::hash::Hasher;
use std::io;
use std::time::{Duration, Instant};

use starling_kv_transport::{DeviceError, Pool};
use starling_platform::net::TcpStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::Mutex;
use tokio_rustls::TlsConnector;
use twox_hash::XxHash3_64;

use super::socket::{CHUNK_BYTES, Socket, configure, with_timeout};
use super::{ACCEPTED, TcpOffer, UNKNOWN_TOKEN};
use crate::error::DirectError;
use crate::plan::Plan;
use crate::pool::LockedBlocks;
use crate::slice::{Destination, Location, ReadySlice, Token};

/// rustls reads 4 KiB at a time, which without a buffer would cost one system call each.
const READ_BUFFER_BYTES: usize = 128 << 10;

/// A connection to one [`SliceServer`](super::SliceServer). Concurrent fetches take turns.
#[derive(derive_more::Debug)]
#[debug("SliceClient({})", offer.address)]
pub struct SliceClient {
    offer: TcpOffer,
    /// A fetch that fails or is dropped closes the socket, and the next one reconnects.
    socket: Mutex<Option<Box<dyn Socket>>>,
}

impl SliceClient {
    /// Connects and authenticates.
    pub async fn connect(offer: TcpOffer) -> Result<Self, DirectError> {
        let socket = with_timeout(connect(&offer)).await.map_err(tcp_error)?;
        Ok(Self {
            offer,
            socket: Mutex::new(Some(socket)),
        })
    }

    /// Fetches a slice into `pool` and verifies it. Returns how long its turn took. Nothing is
    /// written after the future has been dropped.
    pub async fn receive(
        &self,
        pool: &Pool,
        plan: &Plan,
        ready: &ReadySlice,
        destination: &Destination,
    ) -> Result<Duration, DirectError> {
        let Location::Server(token) = ready.location else {
            return Err(DirectError::InvalidSlice);
        };

        let mut idle = self.socket.lock().await;
        let started_at = Instant::now();
        let requested = with_timeout(self.request(idle.take(), token)).await;
        let (mut socket, is_accepted) = requested.map_err(tcp_error)?;
        if is_accepted {
            read_blocks(
                &mut socket,
                LockedBlocks::lock(pool, plan, ready, destination)?,
            )
            .await?;
        }

        *idle = Some(socket);
        is_accepted
            .then(|| started_at.elapsed())
            .ok_or(DirectError::Withdrawn)
    }

    async fn request(
        &self,
        idle: Option<Box<dyn Socket>>,
        token: Token,
    ) -> io::Result<(Box<dyn Socket>, bool)> {
        // An idle connection may have been reset.
        if let Some(mut socket) = idle
            && let Ok(is_accepted) = present(&mut socket, token).await
        {
            return Ok((socket, is_accepted));
        }

        let mut socket = connect(&self.offer).await?;
        let is_accepted = present(&mut socket, token).await?;
        Ok((socket, is_accepted))
    }
}

fn tcp_error(error: io::Error) -> DirectError {
    DirectError::Tcp(error.kind())
}

async fn connect(offer: &TcpOffer) -> io::Result<Box<dyn Socket>> {
    let stream = TcpStream::connect(offer.address).await?;
    configure(&stream)?;
    let stream = BufReader::with_capacity(READ_BUFFER_BYTES, stream);

    let mut socket: Box<dyn Socket> = match &offer.tls {
        Some(credentials) => {
            let connector =
                TlsConnector::from(credentials.client_config().map_err(io::Error::other)?);
            Box::new(connector.connect(offer.address.ip().into(), stream).await?)
        }
        None => Box::new(stream),
    };
    if !present(&mut socket, offer.token).await? {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    Ok(socket)
}

/// Returns whether the server accepts `token`.
async fn present(socket: &mut impl Socket, token: Token) -> io::Result<bool> {
    socket.write_all(&token.0).await?;
    socket.flush().await?;

    let mut status = [0; _];
    socket.read_exact(&mut status).await?;
    match status {
        ACCEPTED => Ok(true),
        UNKNOWN_TOKEN => Ok(false),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Hashes each chunk while it is in the CPU's cache.
async fn read_blocks(
    socket: &mut impl Socket,
    mut locked: LockedBlocks<'_>,
) -> Result<(), DirectError> {
    let mut bytes_since_yield = 0;

    for index in 0..locked.blocks.len() {
        let block = locked.blocks[index];
        let (payload, _) = locked.pool.split_block(block);
        let bytes = locked
            .guard
            .bytes_mut(&block.range())
            .ok_or(DeviceError::OutOfBounds)?;
        let (payload, trailer) = bytes.split_at_mut(payload.len as usize);

        let mut hasher = XxHash3_64::new();
        for chunk in payload.chunks_mut(CHUNK_BYTES) {
            if bytes_since_yield >= CHUNK_BYTES {
                bytes_since_yield = 0;
                tokio::task::yield_now().await;
            }
            bytes_since_yield += with_timeout(socket.read_exact(chunk))
                .await
                .map_err(tcp_error)?;
            hash_chunk(&mut hasher, chunk);
        }

        if !trailer.is_empty() {
            with_timeout(socket.read_exact(trailer))
                .await
                .map_err(tcp_error)?;
        }
        locked.compare(index, hasher.finish())?;
    }
    Ok(())
}

/// An async function is compiled in the crate that awaits it, which a debug build may not optimize.
#[inline(never)]
fn hash_chunk(hasher: &mut XxHash3_64, chunk: &[u8]) {
    hasher.write(chunk);
}
