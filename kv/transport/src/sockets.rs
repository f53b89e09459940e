//! Socket helpers: TCP options, connecting with a deadline, fd passing and peer credentials.

use std::io::{IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr as LocalAddr, UnixListener};
use std::time::Duration;

use rustix::event::PollFlags;
use rustix::io::{Errno, ioctl_fionbio};
use rustix::net;
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvFlags, SendAncillaryBuffer, SendFlags, SocketFlags,
    SocketType, sockopt,
};

use crate::deadline_io::{WaitContext, wait_ready};
use crate::descriptor::HostId;
use crate::error::{ConnectError, TransferError};
use crate::protocol::RESPONSE_BYTES;

/// Requested send and receive buffer size. The kernel may cap it.
const SOCKET_BUFFER_BYTES: usize = 4 << 20;
/// A peer that acknowledges nothing for this long is considered dead.
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(10);

/// Enables non-blocking mode, large buffers, `TCP_NODELAY` and keepalive.
pub(crate) fn configure_tcp(fd: BorrowedFd<'_>) -> Result<(), TransferError> {
    ioctl_fionbio(fd, true)?;
    sockopt::set_tcp_nodelay(fd, true)?;
    sockopt::set_socket_send_buffer_size(fd, SOCKET_BUFFER_BYTES)?;
    sockopt::set_socket_recv_buffer_size(fd, SOCKET_BUFFER_BYTES)?;
    sockopt::set_socket_keepalive(fd, true)?;
    sockopt::set_tcp_keepidle(fd, DEAD_PEER_TIMEOUT / 2)?;
    sockopt::set_tcp_keepintvl(fd, Duration::from_secs(1))?;
    sockopt::set_tcp_keepcnt(fd, 5)?;
    sockopt::set_tcp_user_timeout(fd, DEAD_PEER_TIMEOUT.as_millis() as u32)?;
    Ok(())
}

pub(crate) fn connect_tcp(
    address: SocketAddr,
    wait: &impl WaitContext,
) -> Result<OwnedFd, TransferError> {
    let family = if address.is_ipv4() {
        AddressFamily::INET
    } else {
        AddressFamily::INET6
    };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let fd = net::socket_with(family, SocketType::STREAM, flags, None)?;
    configure_tcp(fd.as_fd())?;
    finish_connect(net::connect(&fd, &address), fd, wait)
}

pub(crate) fn connect_unix(name: &str, wait: &impl WaitContext) -> Result<OwnedFd, TransferError> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let fd = net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    let address = net::SocketAddrUnix::new_abstract_name(name.as_bytes())?;
    finish_connect(net::connect(&fd, &address), fd, wait)
}

fn finish_connect(
    result: rustix::io::Result<()>,
    fd: OwnedFd,
    wait: &impl WaitContext,
) -> Result<OwnedFd, TransferError> {
    let unreachable = |error: Errno| TransferError::Unreachable(ConnectError::Socket(error));
    match result {
        Ok(()) => return Ok(fd),
        Err(Errno::INPROGRESS | Errno::AGAIN) => {}
        Err(error) => return Err(unreachable(error)),
    }
    wait_ready(fd.as_fd(), PollFlags::OUT, wait)?;
    match sockopt::socket_error(&fd) {
        Ok(Ok(())) => Ok(fd),
        Ok(Err(error)) | Err(error) => Err(unreachable(error)),
    }
}

/// Returns the host's abstract socket name, which leaves no file behind after a crash.
pub(crate) fn unix_socket_name(host: HostId) -> String {
    format!("starling-kv-{:032x}", host.0)
}

pub(crate) fn listen_unix(name: &str) -> Result<UnixListener, TransferError> {
    let listener = UnixListener::bind_addr(&LocalAddr::from_abstract_name(name.as_bytes())?)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// Whether the Unix socket's peer runs as this user or as root.
pub(crate) fn is_same_user_or_root(fd: BorrowedFd<'_>) -> bool {
    let own_uid = rustix::process::geteuid();
    sockopt::socket_peercred(fd).is_ok_and(|peer| peer.uid == own_uid || peer.uid.is_root())
}

/// Sends a response with an attached file descriptor.
pub(crate) fn send_with_fd(
    fd: BorrowedFd<'_>,
    bytes: &[u8; RESPONSE_BYTES],
    passed_fd: BorrowedFd<'_>,
    wait: &impl WaitContext,
) -> Result<(), TransferError> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let fds = [passed_fd];
    loop {
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(net::SendAncillaryMessage::ScmRights(&fds));
        let data = [IoSlice::new(bytes)];
        match net::sendmsg(fd, &data, &mut control, SendFlags::NOSIGNAL) {
            // A response is smaller than any socket buffer, so there are no partial writes.
            Ok(RESPONSE_BYTES) => return Ok(()),
            Ok(_) => return Err(TransferError::PeerDisconnected),
            Err(Errno::AGAIN) => wait_ready(fd, PollFlags::OUT, wait)?,
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

/// Receives a response and its attached file descriptor, if any.
pub(crate) fn receive_with_fd(
    fd: BorrowedFd<'_>,
    wait: &impl WaitContext,
) -> Result<([u8; RESPONSE_BYTES], Option<OwnedFd>), TransferError> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut bytes = [0; RESPONSE_BYTES];

    loop {
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut data = [IoSliceMut::new(&mut bytes)];
        let received = match net::recvmsg(fd, &mut data, &mut control, RecvFlags::CMSG_CLOEXEC) {
            Ok(message) => message.bytes,
            Err(Errno::AGAIN) => {
                wait_ready(fd, PollFlags::IN, wait)?;
                continue;
            }
            Err(Errno::INTR) => continue,
            Err(error) => return Err(error.into()),
        };

        let passed_fd = control.drain().find_map(|message| match message {
            net::RecvAncillaryMessage::ScmRights(mut fds) => fds.next(),
            _ => None,
        });

        // A response is sent in one call, and Unix sockets do not split a message this small.
        if received < RESPONSE_BYTES {
            return Err(TransferError::PeerDisconnected);
        }
        return Ok((bytes, passed_fd));
    }
}
