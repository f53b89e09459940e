//! Verifies that a TCP connection leads to the engine that this process started.
//!
//! Any user can bind the engine's port while the engine loads or restarts. A connection is therefore
//! used only if a descendant of this process held the listening socket both before and after it was
//! opened. Finding that descendant takes a scan of `/proc`; confirming it takes one `readlink`.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use hyper_util::client::legacy::connect::{Connection, HttpInfo};
use parking_lot::Mutex;
use starling_metrics::Metric;
use starling_platform::thread::spawn_blocking;
use tower::{Service, ServiceExt};

/// The `st` column of a listening socket in `/proc/net/tcp`.
const TCP_LISTEN: &str = "0A";
/// Ends the walk up the process tree, which reused process IDs could turn into a cycle.
const MAX_PROCESS_DEPTH: usize = 64;

#[derive(Debug, thiserror::Error)]
#[error(
    "the listener on port {0} is not a process of the managed engine, so it is sent nothing; stop that program or choose another port, and run the engine as the node's user"
)]
struct ForeignListenerError(u16);

/// A listening TCP socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Listener {
    address: SocketAddr,
    inode: u64,
}

impl Listener {
    /// Parses a row of `/proc/net/tcp` or `/proc/net/tcp6`.
    fn parse(row: &str) -> Option<Self> {
        let columns = Vec::from_iter(row.split_whitespace());
        let &[_, local, _, TCP_LISTEN, _, _, _, _, _, inode, ..] = columns.as_slice() else {
            return None;
        };

        // The kernel prints an address as 32-bit words in the host's byte order.
        let (words, port) = local.split_once(':')?;
        let mut octets = Vec::new();
        for start in (0..words.len()).step_by(8) {
            let word = u32::from_str_radix(words.get(start..start + 8)?, 16).ok()?;
            octets.extend(word.to_ne_bytes());
        }
        let ip = match <[u8; 4]>::try_from(octets.as_slice()) {
            Ok(v4) => IpAddr::from(v4),
            Err(_) => IpAddr::from(<[u8; 16]>::try_from(octets).ok()?).to_canonical(),
        };

        Some(Self {
            address: SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?),
            inode: inode.parse().ok()?,
        })
    }

    /// Whether this socket receives the connections to its port at `peer`.
    fn accepts(&self, peer: IpAddr) -> bool {
        let ip = self.address.ip();
        ip == peer || ip == Ipv6Addr::UNSPECIFIED || (ip.is_unspecified() && peer.is_ipv4())
    }
}

/// A listener, and the engine's file descriptor for it.
#[derive(Debug, Clone)]
struct EngineListener {
    listener: Listener,
    descriptor: PathBuf,
}

impl EngineListener {
    fn is_held(&self) -> bool {
        let expected = format!("socket:[{}]", self.listener.inode);
        fs::read_link(&self.descriptor).is_ok_and(|target| target.as_os_str() == expected.as_str())
    }
}

/// Verifies the connections to one port. Clones share the result of the last scan.
#[derive(Debug, Clone)]
pub(crate) struct ListenerVerifier {
    port: u16,
    /// The process whose descendants make up the engine.
    ancestor: u32,
    known: Arc<Mutex<Vec<EngineListener>>>,
}

impl ListenerVerifier {
    pub(crate) fn new(port: u16) -> Self {
        Self {
            port,
            ancestor: std::process::id(),
            known: Arc::default(),
        }
    }

    /// Runs `connect`, and fails unless the engine listens at the connection's `peer_address`.
    pub(crate) async fn connect<C, E: From<io::Error>>(
        &self,
        connect: impl Future<Output = Result<C, E>>,
        peer_address: fn(&C) -> Option<SocketAddr>,
    ) -> Result<C, E> {
        let listeners = self.find_listeners().await?;
        let connection = connect.await?;

        // A host name can also resolve to an address that the engine has not bound.
        let peer = peer_address(&connection).ok_or(io::Error::from(ErrorKind::NotConnected))?;
        let is_peer = |held: &&EngineListener| held.listener.accepts(peer.ip().to_canonical());
        match listeners.iter().find(is_peer) {
            Some(listener) if listener.is_held() => Ok(connection),
            Some(_) => Err(io::Error::from(ErrorKind::ConnectionReset).into()),
            None => Err(self.reject().into()),
        }
    }

    /// Returns the engine's listeners on the port, of which there is at least one.
    async fn find_listeners(&self) -> io::Result<Vec<EngineListener>> {
        let known = self.known.lock().clone();
        if !known.is_empty() && known.iter().all(EngineListener::is_held) {
            return Ok(known);
        }

        let verifier = self.clone();
        let found = spawn_blocking(move || verifier.scan()).await??;
        self.known.lock().clone_from(&found);
        Ok(found)
    }

    fn scan(&self) -> io::Result<Vec<EngineListener>> {
        let listeners = read_listeners(self.port)?;
        if listeners.is_empty() {
            return Err(ErrorKind::ConnectionRefused.into());
        }

        let descriptors = list_descendant_descriptors(self.ancestor)?;
        let find_holder = |&listener: &Listener| {
            let candidates = descriptors.iter().cloned();
            candidates
                .map(|descriptor| EngineListener {
                    listener,
                    descriptor,
                })
                .find(EngineListener::is_held)
        };
        let held = Vec::from_iter(listeners.iter().filter_map(find_holder));

        if !held.is_empty() {
            Ok(held)
        } else if read_listeners(self.port)? == listeners {
            Err(self.reject())
        } else {
            // The engine exited during the scan.
            Err(ErrorKind::ConnectionRefused.into())
        }
    }

    fn reject(&self) -> io::Error {
        self.known.lock().clear();
        metrics::counter!(Metric::EngineForeignListeners.name()).increment(1);
        io::Error::other(ForeignListenerError(self.port))
    }
}

fn read_listeners(port: u16) -> io::Result<Vec<Listener>> {
    let v4 = fs::read_to_string("/proc/net/tcp")
        .map_err(|error| io::Error::other(format!("cannot read /proc/net/tcp: {error}")))?;
    // A kernel without IPv6 lacks this file.
    let v6 = fs::read_to_string("/proc/net/tcp6").unwrap_or_default();

    let listeners = v4.lines().chain(v6.lines()).filter_map(Listener::parse);
    Ok(Vec::from_iter(
        listeners.filter(|listener| listener.address.port() == port),
    ))
}

/// Lists the open files of all descendants. Unlike the engine's process group, these include the
/// children of a wrapper that starts its own group, as `timeout` does.
fn list_descendant_descriptors(ancestor: u32) -> io::Result<Vec<PathBuf>> {
    let is_descendant = |pid: &u32| {
        let parents = std::iter::successors(read_parent(*pid), |parent| read_parent(*parent));
        parents.take(MAX_PROCESS_DEPTH).any(|pid| pid == ancestor)
    };

    let descriptors = fs::read_dir("/proc")?
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok())
        .filter(is_descendant)
        .filter_map(|pid| fs::read_dir(format!("/proc/{pid}/fd")).ok())
        .flatten()
        .filter_map(|entry| Some(entry.ok()?.path()));
    Ok(descriptors.collect())
}

fn read_parent(pid: u32) -> Option<u32> {
    let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
    // The process chooses its name, which ends at the last parenthesis.
    let fields = stat.rsplit(|byte| *byte == b')').next()?;
    let parent = str::from_utf8(fields).ok()?.split_whitespace().nth(1)?;
    parent.parse().ok()
}

/// An HTTP connector whose connections have passed a [`ListenerVerifier`].
#[derive(Clone)]
pub(crate) struct VerifiedConnector<S> {
    pub(crate) inner: S,
    pub(crate) verifier: ListenerVerifier,
}

impl<S, Target> Service<Target> for VerifiedConnector<S>
where
    S: Service<Target> + Clone + Send + 'static,
    S::Response: Connection + Send,
    S::Error: From<io::Error> + Send,
    S::Future: Send,
    Target: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<S::Response, S::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, target: Target) -> Self::Future {
        let Self { inner, verifier } = self.clone();
        Box::pin(async move {
            let connect = inner.oneshot(target);
            verifier.connect(connect, http_peer_address).await
        })
    }
}

fn http_peer_address<C: Connection>(connection: &C) -> Option<SocketAddr> {
    let mut extensions = Default::default();
    connection.connected().get_extras(&mut extensions);
    extensions.get::<HttpInfo>().map(HttpInfo::remote_addr)
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    /// Treats the test's own process as the engine.
    fn verifier_of(listener: &TcpListener) -> ListenerVerifier {
        ListenerVerifier {
            ancestor: std::os::unix::process::parent_id(),
            ..ListenerVerifier::new(listener.local_addr().unwrap().port())
        }
    }

    async fn connect(verifier: &ListenerVerifier, host: &str) -> io::Result<TcpStream> {
        let connect = TcpStream::connect((host, verifier.port));
        let peer_address = |stream: &TcpStream| stream.peer_addr().ok();
        verifier.connect(connect, peer_address).await
    }

    #[tokio::test]
    async fn listener_on_all_addresses_is_reached_on_loopback() {
        let listener = TcpListener::bind("0.0.0.0:0").await.unwrap();
        connect(&verifier_of(&listener), "127.0.0.1").await.unwrap();
    }

    #[tokio::test]
    async fn other_listener_on_another_address_of_the_port_is_rejected() {
        let engine = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let verifier = verifier_of(&engine);
        connect(&verifier, "127.0.0.1").await.unwrap();

        let _other = TcpListener::bind(("127.0.0.2", verifier.port))
            .await
            .unwrap();

        let error = connect(&verifier, "127.0.0.2").await.unwrap_err();
        assert!(error.to_string().contains("another port"), "{error}");
    }

    #[tokio::test]
    async fn connection_is_dropped_if_the_listener_closes_meanwhile() {
        let engine = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let verifier = verifier_of(&engine);

        let connect = async move { engine.local_addr() };
        let result = verifier.connect(connect, |peer| Some(*peer)).await;

        assert_eq!(result.unwrap_err().kind(), ErrorKind::ConnectionReset);
    }
}
