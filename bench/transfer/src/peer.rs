//! The remote side of the transfer benchmarks: a child process that serves a memory region. It
//! exits when its stdin closes, so it cannot outlive its parent.

use std::io::{BufRead, BufReader, Write};
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use starling_cluster::security::{ClusterKey, ClusterTls};
use starling_kv_direct::{Handshake, RankOffer, ReadySlice, SliceServer, SliceTable, TcpOffer};
use starling_platform::net::TcpListener;
use tokio::io::AsyncBufReadExt;
use tokio::net::unix::pipe;
use tokio::task::JoinSet;

use crate::BoxError;
use crate::pool::{ServedPool, Transfer, plan};

const SENDER: &str = "sender";

/// How each transport reaches the peer's pool.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Offers {
    /// The cluster key, which is new for each run.
    key: [u8; 32],
    pub(crate) rank: RankOffer,
    pub(crate) tcp: TcpOffer,
    pub(crate) tcp_plaintext: TcpOffer,
}

impl Offers {
    /// Returns the receiver's side of the cluster's TLS.
    pub(crate) fn handshake(&self) -> Result<Handshake, BoxError> {
        let tls = ClusterTls::new(&ClusterKey::from_bytes(self.key), &"receiver".parse()?)?;
        let sender = SENDER.parse()?;
        Ok(Handshake::new(move |socket| {
            tls.connect_bulk(socket, &sender)
        }))
    }
}

/// Entry point of the peer process. Prints its offers, and then serves [`Peer::publish`].
#[allow(clippy::print_stdout, reason = "replies to the parent process")]
pub(crate) async fn serve() -> Result<(), BoxError> {
    let served = ServedPool::start().await?;
    let table = Arc::<SliceTable>::default();
    let key = ClusterKey::generate().derive("transfer benchmark");
    let tls = ClusterTls::new(&ClusterKey::from_bytes(key), &SENDER.parse()?)?;

    let mut servers = JoinSet::new();
    let mut listen = |tls| -> Result<_, BoxError> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0).into())?;
        let server = SliceServer::new(listener, Ipv4Addr::LOCALHOST.into(), tls)?;
        let offer = server.offer().clone();
        servers.spawn(server.serve(table.clone()));
        Ok(offer)
    };

    let offers = Offers {
        key,
        rank: served.offer.clone(),
        tcp: listen(Some(Handshake::new(move |socket| tls.accept_bulk(socket))))?,
        tcp_plaintext: listen(None)?,
    };
    println!("{}", serde_json::to_string(&offers)?);

    let stdin = pipe::Receiver::from_owned_fd(std::io::stdin().as_fd().try_clone_to_owned()?)?;
    let mut lines = tokio::io::BufReader::new(stdin).lines();
    let mut published = Vec::new();
    while let Some(line) = lines.next_line().await? {
        let (page_bytes, mut slices): (usize, Vec<ReadySlice>) = serde_json::from_str(&line)?;
        let plan = plan(&served.pool, page_bytes)?;

        published.clear();
        for ready in &mut slices {
            published.push(table.publish(&served.pool, &plan, ready, Arc::new(()))?);
        }
        println!("{}", serde_json::to_string(&slices)?);
    }
    Ok(())
}

/// Handle to the peer process, which is killed on drop.
#[derive(Debug)]
pub(crate) struct Peer {
    child: Child,
    pub(crate) offers: Offers,
}

impl Peer {
    /// Spawns the peer and waits until it is ready.
    pub(crate) fn start() -> Result<Self, BoxError> {
        let mut child = Command::new(std::env::current_exe()?)
            .arg("serve")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        Ok(Self {
            offers: serde_json::from_str(&read_reply(&mut child)?)?,
            child,
        })
    }

    /// Has the TCP servers offer the slices of `transfer` instead of the previous ones.
    pub(crate) fn publish(&mut self, transfer: &mut Transfer) -> Result<(), BoxError> {
        let request = serde_json::to_string(&(transfer.page_bytes, &transfer.slices))?;
        let stdin = self.child.stdin.as_mut().ok_or("stdin is not piped")?;
        writeln!(stdin, "{request}")?;

        transfer.slices = serde_json::from_str(&read_reply(&mut self.child)?)?;
        Ok(())
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        let _killed = self.child.kill();
        let _reaped = self.child.wait();
    }
}

/// Reads a line from a child that then waits for a request.
fn read_reply(child: &mut Child) -> Result<String, BoxError> {
    let mut line = String::new();
    BufReader::new(child.stdout.as_mut().ok_or("stdout is not piped")?).read_line(&mut line)?;
    if line.is_empty() {
        child.wait()?;
        return Err("peer process exited".into());
    }
    Ok(line)
}
