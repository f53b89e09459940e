//! Calls a Python handler over a socket pair.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use starling_cluster::transport::stream::RpcError;
use starling_sdk::{Emitter, emit};
use tokio::io::{BufReader, Interest};
use tokio::net::UnixStream;
use tokio::sync::mpsc;

use super::wire::{Frame, InboundCall, disconnected, encode};

/// The encoded values that a generator yields. Dropping the stream cancels the generator.
pub(super) type Responses = BoxStream<'static, Result<Bytes, RpcError>>;

/// An async generator function in a Python process.
#[derive(Debug, Clone)]
pub(super) struct PythonHandler(mpsc::Sender<OwnedFd>);

/// The sockets of a handler's new calls. Dropping the queue fails all of the handler's calls.
pub(super) struct CallQueue(mpsc::Receiver<OwnedFd>);

impl PythonHandler {
    pub(super) fn new() -> (Self, CallQueue) {
        let (sender, receiver) = mpsc::channel(16);
        (Self(sender), CallQueue(receiver))
    }

    /// Returns a stream that starts the call when first polled.
    pub(super) fn call(&self, context: Option<InboundCall>, request: Bytes) -> Responses {
        let handler = self.clone();
        emit(|out| async move {
            tokio::select! {
                biased;
                result = handler.relay(context, request, out) => result,
                error = handler.deregistered() => Err(error),
            }
        })
        .boxed()
    }

    /// Opens a new socket to the process.
    pub(super) async fn connect(&self) -> Result<BufReader<UnixStream>, RpcError> {
        let (local, remote) = socket_pair()
            .map_err(|error| RpcError::unavailable(format!("failed to open a socket: {error}")))?;
        self.0.send(remote).await.map_err(|_| deregistered())?;
        Ok(BufReader::new(local))
    }

    /// Resolves when the process is lost or has drained.
    pub(super) async fn deregistered(&self) -> RpcError {
        self.0.closed().await;
        deregistered()
    }

    async fn relay(
        &self,
        context: Option<InboundCall>,
        request: Bytes,
        out: Emitter<Bytes>,
    ) -> Result<(), RpcError> {
        let mut socket = self.connect().await?;
        Frame::Message(encode(&context)?).write(&mut socket).await?;
        Frame::Message(request).write(&mut socket).await?;
        loop {
            match Frame::read(&mut socket).await? {
                Frame::Message(response) => out.send(response).await?,
                Frame::End => return Ok(()),
                Frame::Error(error) => return Err(error),
            }
        }
    }
}

impl CallQueue {
    /// Sends each call's socket to the Python process with `SCM_RIGHTS`, until a send fails.
    pub(super) async fn forward(mut self, connection: &UnixStream) -> Result<(), RpcError> {
        while let Some(socket) = self.0.recv().await {
            let send = connection.async_io(Interest::WRITABLE, || send_fd(connection, &socket));
            send.await.map_err(disconnected)?;
        }
        Ok(())
    }
}

fn socket_pair() -> io::Result<(UnixStream, OwnedFd)> {
    let (local, remote) = std::os::unix::net::UnixStream::pair()?;
    local.set_nonblocking(true)?;
    Ok((UnixStream::from_std(local)?, remote.into()))
}

fn send_fd(connection: &UnixStream, fd: &OwnedFd) -> io::Result<()> {
    let fds = [fd.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&fds));
    let data = [IoSlice::new(&[0])];
    sendmsg(connection, &data, &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

fn deregistered() -> RpcError {
    RpcError::unavailable("the Python process disconnected or stopped responding")
}
