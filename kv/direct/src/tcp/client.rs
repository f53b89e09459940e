//! The receiver's side of a data connection.

use std::hash::Hasher;
use std::io;
use std::time::{Duration, Instant};

use futures::FutureExt;
use starling_kv_transport::{DeviceError, Pool};
use starling_platform::net::TcpStream;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::Mutex;
use twox_hash::XxHash3_64;

use super::socket::{CHUNK_BYTES, Connection, Handshake, Socket, configure, with_timeout};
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
    /// `None` if the server accepts only plaintext.
    tls: Option<Handshake>,
    /// A fetch that fails or is dropped closes the connection, and the next one reconnects.
    connection: Mutex<Option<Connection>>,
}

impl SliceClient {
    /// Connects and authenticates. `tls` must accept only the node that made `offer`, and is used
    /// if the offer requires encryption.
    pub async fn connect(offer: TcpOffer, tls: Handshake) -> Result<Self, DirectError> {
        let tls = offer.is_encrypted.then_some(tls);
        let connection = with_timeout(connect(&offer, tls.as_ref())).await;
        Ok(Self {
            offer,
            tls,
            connection: Mutex::new(Some(connection.map_err(tcp_error)?)),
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

        let mut idle = self.connection.lock().await;
        let started_at = Instant::now();
        let requested = with_timeout(self.request(idle.take(), token)).await;
        let (mut connection, is_accepted) = requested.map_err(tcp_error)?;
        if is_accepted {
            read_blocks(
                &mut connection.socket,
                LockedBlocks::lock(pool, plan, ready, destination)?,
            )
            .await?;
        }

        *idle = Some(connection);
        is_accepted
            .then(|| started_at.elapsed())
            .ok_or(DirectError::Withdrawn)
    }

    async fn request(
        &self,
        idle: Option<Connection>,
        token: Token,
    ) -> io::Result<(Connection, bool)> {
        // An idle connection may have been reset, or its key revoked.
        if let Some(mut connection) = idle
            && connection.revoked.as_mut().now_or_never().is_none()
            && let Ok(is_accepted) = present(&mut connection.socket, token).await
        {
            return Ok((connection, is_accepted));
        }

        let mut connection = connect(&self.offer, self.tls.as_ref()).await?;
        let is_accepted = present(&mut connection.socket, token).await?;
        Ok((connection, is_accepted))
    }
}

fn tcp_error(error: io::Error) -> DirectError {
    DirectError::Tcp(error.kind())
}

async fn connect(offer: &TcpOffer, tls: Option<&Handshake>) -> io::Result<Connection> {
    let stream = TcpStream::connect(offer.address).await?;
    configure(&stream)?;
    let stream = BufReader::with_capacity(READ_BUFFER_BYTES, stream);

    let mut connection = Connection::open(Box::new(stream), tls).await?;
    if !present(&mut connection.socket, offer.token).await? {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    Ok(connection)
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
