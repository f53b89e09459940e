//! UCX reads with a peer process that is killed or frozen.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::Arc;

use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use starling_kv_transport::TransportKind::Ucx;
use starling_kv_transport::{EngineCache, Extent};

use super::{Pools, TestDevice, ucx_config};
use crate::ucx::UcxPort;
use crate::{DirectError, RankOffer};

/// Tells the peer's replies from the output of the test harness.
const REPLY_PREFIX: &str = "PEER ";

/// Both processes have the same source. A block exceeds UCX's queues.
fn new_pools() -> Arc<Pools> {
    Pools::new(2, 8 << 20, false)
}

/// Serves a pool. Given an offer, begins to read from that, and leaves the read unfinished.
#[test]
#[ignore = "child process entry point"]
fn peer_process() {
    let pools = new_pools();
    let sender = TestDevice::start(&pools.source, Ucx);
    println!("{REPLY_PREFIX}{}", serde_json::json!(sender.offer));

    let Some(Ok(offer)) = std::io::stdin().lines().next() else {
        return;
    };
    let offer: RankOffer = serde_json::from_str(&offer).unwrap();
    let cache = EngineCache::from_pool(pools.target.clone(), 0).unwrap();
    let (memory, len) = (&cache.ranks[0].memory, pools.target.block_bytes as u32);
    cache.ranks[0].device.bind_to_thread().unwrap();
    let mut port = UcxPort::open(&ucx_config(), None, memory).unwrap();

    // UCX's shared-memory queue blocks if a writer stops in the middle of a message, so the peer
    // stops between two calls. The second and longer read is then in flight.
    let reads = [1, len].map(|len| (0, Extent { offset: 0, len }));
    let read = port.read(offer.ucx.as_ref().unwrap(), reads, |_| {
        println!("{REPLY_PREFIX}reading");
        loop {
            std::thread::park();
        }
    });
    read.unwrap();
}

/// A copy of the test binary that runs [`peer_process`]. Killed on drop.
struct Peer {
    child: Child,
    stdout: BufReader<ChildStdout>,
}

impl Peer {
    fn start() -> (Self, RankOffer) {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["tests::ucx::peer_process", "--ignored", "--nocapture"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();

        let mut peer = Self {
            stdout: BufReader::new(child.stdout.take().unwrap()),
            child,
        };
        let offer = serde_json::from_str(&peer.read_reply()).unwrap();
        (peer, offer)
    }

    fn read_reply(&mut self) -> String {
        let mut lines = (&mut self.stdout).lines();
        let reply =
            lines.find_map(|line| Some(line.unwrap().split_once(REPLY_PREFIX)?.1.to_owned()));
        reply.expect("the peer has exited")
    }

    fn freeze(&self) {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, Signal::STOP).unwrap();
        let (_, status) = waitpid(Some(pid), WaitOptions::UNTRACED).unwrap().unwrap();
        assert!(status.stopped());
    }

    fn resume(&self) {
        kill_process(Pid::from_child(&self.child), Signal::CONT).unwrap();
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

#[test]
#[ignore = "needs UCX"]
fn killed_sender_fails_the_read_and_its_successor_is_reachable() {
    let pools = new_pools();
    let receiver = TestDevice::start(&pools.target, Ucx);
    let (peer, offer) = Peer::start();
    receiver.connect(&offer);

    drop(peer);
    let error = receiver.fetch(&pools, pools.slice(0)).unwrap_err();
    assert!(
        matches!(error, DirectError::Ucx(_) | DirectError::UcxTimeout),
        "{error}"
    );

    let (_successor, offer) = Peer::start();
    receiver.connect(&offer);
    receiver.fetch(&pools, pools.slice(0)).unwrap();
    assert!(pools.has_arrived(0));
}

#[test]
#[ignore = "needs UCX"]
fn frozen_sender_times_out_and_writes_nothing_when_it_resumes() {
    let pools = new_pools();
    let receiver = TestDevice::start(&pools.target, Ucx);
    let (peer, offer) = Peer::start();
    receiver.connect(&offer);
    let fetch = |id| receiver.fetch(&pools, pools.slice(id));

    peer.freeze();
    assert_eq!(fetch(0), Err(DirectError::UcxTimeout));
    peer.resume();
    assert_eq!(fetch(0), Err(DirectError::UcxTimeout), "no second attempt");

    // The peer answers the abandoned read before this one.
    receiver.connect(&offer);
    fetch(1).unwrap();
    assert!(pools.has_arrived(1) && pools.is_untouched(0));
}

#[test]
#[ignore = "needs UCX"]
fn sender_serves_others_while_a_receiver_is_frozen_or_dead() {
    let pools = new_pools();
    let [sender, receiver] =
        [&pools.source, &pools.target].map(|pool| TestDevice::start(pool, Ucx));
    receiver.connect(&sender.offer);

    let (mut peer, _) = Peer::start();
    let stdin = peer.child.stdin.as_mut().unwrap();
    writeln!(stdin, "{}", serde_json::json!(sender.offer)).unwrap();
    peer.read_reply();

    peer.freeze();
    receiver.fetch(&pools, pools.slice(0)).unwrap();
    drop(peer);
    receiver.fetch(&pools, pools.slice(1)).unwrap();
    assert!(pools.has_arrived(0) && pools.has_arrived(1));
}
