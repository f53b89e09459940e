//! Out-of-process test peers. The test binary re-executes itself and sends commands over pipes.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use super::super::*;

pub(super) const REGION_BYTES: usize = 8 << 20;
/// Size of the regions that receive long transfers. Only the pages that are written use memory.
pub(super) const SPARSE_BYTES: usize = 4 << 30;

/// Deterministic test data in which each 4 KiB chunk starts with a unique value.
pub(super) fn pattern(seed: u64, len: usize) -> Vec<u8> {
    let hash = |index: u64| {
        (index ^ seed)
            .wrapping_mul(0x9E37_79B9_7F4A_7C15)
            .rotate_left(29)
            .to_le_bytes()
    };
    let template: Vec<u8> = (0..512).flat_map(hash).collect();
    let mut bytes = template.repeat(len.div_ceil(4096));
    bytes
        .chunks_mut(4096)
        .zip(0..)
        .for_each(|(chunk, index)| chunk[..8].copy_from_slice(&hash(index << 20)));
    bytes.truncate(len);
    bytes
}

pub(super) fn token(number: u8) -> GrantToken {
    GrantToken([number; 16])
}

/// A transport configuration under test.
#[derive(Debug, Clone, Copy)]
pub(super) struct TransportCase {
    pub(super) kind: TransportKind,
    pub(super) ucx_transports: Option<&'static str>,
    pub(super) one_sided: bool,
}

/// Enables UCX in the child process and lists its transports.
const UCX_TRANSPORTS_ENV: &str = "STARLING_TEST_UCX_TRANSPORTS";
/// Forces one-sided operations in the child process.
const ONE_SIDED_ENV: &str = "STARLING_TEST_ONE_SIDED";

pub(super) fn config(id: u128) -> FabricConfig {
    // Host IDs must never be reused, even within one test.
    static HOSTS: AtomicU32 = AtomicU32::new(0);
    let id = (id << 64)
        | u128::from(HOSTS.fetch_add(1, Ordering::Relaxed)) << 32
        | u128::from(std::process::id());
    let transports = vec![
        TransportKind::Mem,
        TransportKind::Shm,
        TransportKind::Tcp,
        TransportKind::TcpPlaintext,
    ];
    FabricConfig {
        transports,
        ..FabricConfig::new(HostId(id), token(255))
    }
}

/// Starts a data plane (`Fabric`) without UCX, because UCX is slow to start.
pub(super) fn fabric(id: u128) -> Fabric {
    Fabric::start(config(id)).expect("the fabric starts")
}

fn fabric_with_ucx(id: u128, ucx_transports: Option<&str>, one_sided: bool) -> Fabric {
    let mut config = config(id);
    config.transports.push(TransportKind::Ucx);
    let library = std::env::var_os("STARLING_UCX_LIB").map(Into::into);
    config.ucx = UcxConfig {
        library,
        transports: ucx_transports.map(str::to_owned),
        one_sided,
    };
    Fabric::start(config).expect("the fabric starts")
}

/// A fabric with the given transport. Panics if that needs UCX and UCX is not installed.
pub(super) fn fabric_for(id: u128, case: TransportCase) -> Fabric {
    if case.kind != TransportKind::Ucx {
        return fabric(id);
    }
    let fabric = fabric_with_ucx(id, case.ucx_transports, case.one_sided);
    fabric
        .ucx_version()
        .expect("this test needs UCX; see docs/testing.md");
    fabric
}

fn fabric_from_env(id: u128) -> Fabric {
    match std::env::var_os(UCX_TRANSPORTS_ENV) {
        None => fabric(id),
        Some(ucx_transports) => {
            let ucx_transports = ucx_transports
                .to_str()
                .filter(|ucx_transports| !ucx_transports.is_empty());
            fabric_with_ucx(
                id,
                ucx_transports,
                std::env::var_os(ONE_SIDED_ENV).is_some(),
            )
        }
    }
}

/// Child entry point: runs commands from stdin until EOF.
#[test]
#[ignore = "child process entry point"]
fn peer_process() {
    let fabric = fabric_from_env(2);
    let region = Region::shared("peer", SPARSE_BYTES).expect("allocate region");
    region
        .write(0, &pattern(7, REGION_BYTES))
        .expect("in bounds");
    let id = fabric.register(&region).expect("register memory");

    let descriptor = fabric.describe(id, 0).expect("build region descriptor");
    println!(
        "\nPEER {}",
        serde_json::to_string(&descriptor).expect("json")
    );

    for line in std::io::stdin().lines().map_while(Result::ok) {
        let args: Vec<&str> = line.split(' ').collect();
        let number = |index: usize| {
            args[index]
                .parse::<u64>()
                .expect("numeric command argument")
        };

        match args[0] {
            "grant" => {
                let expires = Instant::now() + Duration::from_millis(number(4));
                let ranges = std::iter::once(number(2)..number(3)).collect();
                let grant = Grant {
                    token: token(number(1) as u8),
                    region: id,
                    ranges,
                    expires,
                };
                println!("PEER {}", fabric.grants().issue(grant).is_ok());
            }
            "revoke" => println!("PEER {}", fabric.grants().revoke(token(number(1) as u8))),
            "uses" => println!("PEER {}", fabric.grants().in_flight(token(number(1) as u8))),
            other => panic!("unknown command {other}"),
        }
    }
}

/// The producer's descriptor, as JSON.
const PRODUCER_ENV: &str = "STARLING_TEST_PRODUCER";

/// Child entry point: runs a long pull from the producer, authorized by `token(1)`.
#[test]
#[ignore = "child process entry point"]
fn consumer_process() {
    let descriptor = std::env::var_os(PRODUCER_ENV).expect("read region descriptor");
    let descriptor: RegionDescriptor =
        serde_json::from_str(descriptor.to_str().expect("descriptor is UTF-8")).expect("json");
    let fabric = fabric_from_env(3);
    let kind = descriptor
        .offers
        .last()
        .expect("descriptor offers a transport")
        .kind;
    let session = fabric.connect(&descriptor, kind).expect("connect to peer");
    let local = Region::shared("local", SPARSE_BYTES).expect("allocate region");
    let transfer = session.submit(super::long_batch(&local, &descriptor, token(1)));
    super::wait_until_started(&transfer);
    println!("\nPEER {:?}", transfer.outcome().is_none());
    println!("PEER ended: {:?}", transfer.wait());
}

pub(super) fn kill_consumer_mid_transfer(case: TransportCase, producer: &RegionDescriptor) {
    let offers = producer
        .offers
        .iter()
        .filter(|offer| offer.kind == case.kind)
        .cloned()
        .collect();
    let producer = RegionDescriptor {
        offers,
        ..producer.clone()
    };

    let mut command = child_command("consumer_process", case);
    command
        .env(
            PRODUCER_ENV,
            serde_json::to_string(&producer).expect("json"),
        )
        .stdin(Stdio::null());
    let mut child = command.spawn().expect("spawn consumer");

    let mut stdout = BufReader::new(child.stdout.take().expect("piped"));
    assert_eq!(
        read_response(&mut stdout),
        "true",
        "the transfer must still be running"
    );

    child.kill().expect("kill consumer");
    child.wait().expect("wait for consumer");
}

/// Builds a command that runs `test` in a copy of this test binary.
fn child_command(test: &str, case: TransportCase) -> Command {
    let mut command = Command::new(std::env::current_exe().expect("locate test binary"));
    command.args([
        "--exact",
        &format!("tests::peer_process::{test}"),
        "--ignored",
        "--nocapture",
    ]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    if case.kind == TransportKind::Ucx {
        command.env(UCX_TRANSPORTS_ENV, case.ucx_transports.unwrap_or_default());
    }
    if case.one_sided {
        command.env(ONE_SIDED_ENV, "1");
    }
    command
}

/// Handle to a peer process, which is killed on drop.
pub(super) struct Peer {
    child: Child,
    stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
    pub(super) descriptor: RegionDescriptor,
}

impl Peer {
    pub(super) fn start(case: TransportCase) -> Self {
        let mut command = child_command("peer_process", case);
        let mut child = command.spawn().expect("the peer starts");
        let stdin = child.stdin.take().expect("piped");
        let mut stdout = BufReader::new(child.stdout.take().expect("piped"));
        let descriptor =
            serde_json::from_str(&read_response(&mut stdout)).expect("read region descriptor");
        Self {
            child,
            stdin,
            stdout,
            descriptor,
        }
    }

    pub(super) fn call(&mut self, command: &str) -> String {
        writeln!(self.stdin, "{command}").expect("write command to peer");
        read_response(&mut self.stdout)
    }

    /// Waits until no transfer uses the numbered grants (access permissions). The peer may notice
    /// the end of a transfer later than the client.
    pub(super) fn wait_until_released(&mut self, grants: &[u8]) {
        let deadline = Instant::now() + Duration::from_secs(20);
        while grants
            .iter()
            .any(|grant| self.call(&format!("uses {grant}")) != "0")
        {
            assert!(Instant::now() < deadline, "grants are still in use");
        }
    }

    pub(super) fn grant(&mut self, number: u8, range: std::ops::Range<usize>, lease_ms: u64) {
        let command = format!("grant {number} {} {} {lease_ms}", range.start, range.end);
        assert_eq!(self.call(&command), "true");
    }

    pub(super) fn signal(&self, signal: rustix::process::Signal) {
        let pid = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process(pid, signal).expect("signal peer");
    }

    /// Sends `SIGSTOP` and waits until the peer has stopped.
    pub(super) fn freeze(&self) {
        self.signal(rustix::process::Signal::STOP);
        let pid = rustix::process::Pid::from_child(&self.child);
        let (_, status) =
            rustix::process::waitpid(Some(pid), rustix::process::WaitOptions::UNTRACED)
                .expect("wait for peer")
                .expect("peer status");
        assert!(status.stopped());
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.child.kill().expect("kill peer");
        self.child.wait().expect("wait for peer");
    }
}

fn read_response(reader: &mut impl BufRead) -> String {
    let mut line = String::new();
    loop {
        line.clear();
        assert!(
            reader.read_line(&mut line).expect("read peer stdout") > 0,
            "peer exited unexpectedly"
        );
        if let Some((_, response)) = line.trim_end().split_once("PEER ") {
            return response.to_owned();
        }
    }
}
