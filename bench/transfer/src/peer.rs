//! The remote side of the transfer benchmarks: a child process that serves a memory region. It
//! exits when its stdin closes, so it cannot outlive its parent.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustix::process::{Pid, Signal, kill_process};
use starling_kv_transport::{
    Fabric, FabricConfig, Grant, GrantToken, HostId, Region, RegionDescriptor, RegionId,
    TransportKind,
};

use crate::BoxError;
use crate::workloads::REGION_BYTES;

/// The hard-coded token that authorizes every pull.
pub(crate) const TOKEN: GrantToken = GrantToken([1; 16]);

/// Starts a `Fabric`, the KV transfer engine, with a unique host ID.
pub(crate) fn start_fabric() -> Result<Fabric, BoxError> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_nanos();
    let id = HostId((u128::from(std::process::id()) << 96) | now);
    let mut config = FabricConfig::new(id, GrantToken([3; 16]));
    config.transports.push(TransportKind::TcpPlaintext);
    Ok(Fabric::start(config)?)
}

/// Returns the initial contents of every region.
pub(crate) fn pattern() -> Vec<u8> {
    let chunk = |index: usize| {
        (index as u64)
            .wrapping_mul(0x9E37_79B9_7F4A_7C15)
            .to_le_bytes()
    };
    (0..REGION_BYTES / 8).flat_map(chunk).collect()
}

/// Allocates, fills and registers a shared region.
pub(crate) fn register_region(fabric: &Fabric) -> Result<(Region, RegionId), BoxError> {
    let region = Region::shared("transfer", REGION_BYTES)?;
    region.populate()?;
    region.write(0, &pattern()).ok_or("region is too small")?;
    let id = fabric.register(&region)?;
    Ok((region, id))
}

/// Grants read access to a whole region for one hour.
pub(crate) fn grant_region(fabric: &Fabric, region: RegionId) -> Result<(), BoxError> {
    fabric.grants().issue(Grant {
        token: TOKEN,
        region,
        ranges: std::iter::once(0..REGION_BYTES as u64).collect(),
        expires: Instant::now() + Duration::from_secs(3_600),
    })?;
    Ok(())
}

/// Entry point of the peer process.
#[allow(
    clippy::print_stdout,
    reason = "reports the descriptor to the parent process"
)]
pub(crate) fn serve() -> Result<(), BoxError> {
    let fabric = start_fabric()?;
    let (_region, id) = register_region(&fabric)?;
    grant_region(&fabric, id)?;
    println!("{}", serde_json::to_string(&fabric.describe(id, 0)?)?);
    for line in std::io::stdin().lines() {
        line?;
    }
    Ok(())
}

/// Handle to the peer process, which is killed on drop.
#[derive(Debug)]
pub(crate) struct Peer {
    child: Child,
    pub(crate) descriptor: RegionDescriptor,
}

impl Peer {
    /// Spawns the peer and waits until it is ready.
    pub(crate) fn start() -> Result<Self, BoxError> {
        let (child, line) = spawn("serve")?;
        Ok(Self {
            descriptor: serde_json::from_str(&line)?,
            child,
        })
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn signal(&self, signal: Signal) -> Result<(), BoxError> {
        Ok(kill_process(Pid::from_child(&self.child), signal)?)
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        // Fault injection may have killed the peer already.
        let _killed = self.child.kill();
        let _reaped = self.child.wait();
    }
}

/// Runs this executable with `subcommand` and reads its first line of output.
pub(crate) fn spawn(subcommand: &str) -> Result<(Child, String), BoxError> {
    let mut command = Command::new(std::env::current_exe()?);
    let mut child = command
        .arg(subcommand)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut line = String::new();
    BufReader::new(child.stdout.take().ok_or("child stdout is not piped")?).read_line(&mut line)?;
    if line.is_empty() {
        child.wait()?;
        return Err("peer process exited".into());
    }
    Ok((child, line))
}
