//! Tests the direct KV paths between all GPUs of one or more machines, without an engine.
//!
//! Each machine runs a checker, and the checkers form a cluster of their own. CUDA IPC works only
//! between processes, so a checker also starts a child that offers the same GPUs. The checkers take
//! turns in the order of their names, so that no measurement disturbs another.

use std::io::Read;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use starling_actors::node_status::update_node_status;
use starling_actors::path_check::{CheckError, HostReport, PairReport, PathChecker};
use starling_cluster::config::ClusterConfig;
use starling_cluster::discovery::{NodeRecord, NodeState, Snapshot};
use starling_cluster::membership::Seeds;
use starling_cluster::mesh::{ClusterError, Mesh};
use starling_cluster::security::{KeyFileError, KeyRing};
use starling_cuda::{CudaDevice, CudaError};
use starling_ids::{NameError, NodeId};
use starling_kv_transport::{Device, DeviceError, HostDevice, TransportPreference};
use starling_platform::thread::spawn_blocking;
use starling_protocol::status::{GpuCheckStage, NodeStatus};

use crate::node::data_dir::{KEY_FILE, random_node_name};
use crate::node::default_bind_address;

/// Holds the name of the checker that started a child.
pub(crate) const PARENT_ENV: &str = "STARLING_CHECK_GPUS_PARENT";
/// Leaves time to start the command on the other machines.
const WAIT_TIMEOUT: Duration = Duration::from_secs(600);

/// What to check, and how to meet the other machines.
#[derive(Debug)]
pub(crate) struct CheckOptions {
    pub(crate) seeds: Vec<String>,
    pub(crate) num_machines: usize,
    pub(crate) bind: Option<SocketAddr>,
    /// A key is generated if this is `None`.
    pub(crate) key_file: Option<PathBuf>,
    /// Whether the CPU stands in for the GPUs.
    pub(crate) uses_cpu: bool,
    pub(crate) transports: TransportPreference,
}

/// The result for a read from one device into another.
#[derive(Debug, Serialize)]
pub(crate) struct CheckedPair {
    pub(crate) source_node: NodeId,
    pub(crate) target_node: NodeId,
    #[serde(flatten)]
    pub(crate) report: PairReport,
}

/// The results of one machine.
#[derive(Debug, Default, Serialize)]
pub(crate) struct CheckResults {
    pub(crate) host: Vec<HostReport>,
    pub(crate) pairs: Vec<CheckedPair>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum GpuCheckError {
    #[error("{0}; pass --cpu to check the paths between engines that run on the CPU")]
    NoGpu(CudaError),
    #[error(transparent)]
    Cuda(#[from] CudaError),
    #[error(transparent)]
    Device(#[from] DeviceError),
    #[error(transparent)]
    Check(#[from] CheckError),
    #[error(transparent)]
    Key(#[from] KeyFileError),
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error(transparent)]
    Name(#[from] NameError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("the second process on this machine exited; see its message above")]
    ChildExited,
    #[error(
        "gave up waiting for {0} after {WAIT_TIMEOUT:?}; check the seeds, --nodes and --key-file on all machines"
    )]
    TimedOut(&'static str),
}

/// One process's node and transfer actors.
struct Checker {
    mesh: Mesh,
    paths: PathChecker,
    key_file: PathBuf,
    dir: tempfile::TempDir,
}

impl Checker {
    async fn start(options: &CheckOptions, name: &str) -> Result<Self, GpuCheckError> {
        let devices = open_devices(options.uses_cpu)?;
        let dir = tempfile::tempdir()?;
        let (key_file, keys) = load_key(options.key_file.as_deref(), dir.path())?;

        let mut config = ClusterConfig::application(name, keys)?.data_dir(dir.path());
        config.seeds.clone_from(&options.seeds);
        config.bind = match (options.bind, Seeds::new(&options.seeds)) {
            (Some(bind), _) => bind,
            (None, Ok(seeds)) if !options.seeds.is_empty() => {
                default_bind_address(&seeds.resolve().await)
            }
            (None, _) => SocketAddr::from(([127, 0, 0, 1], 0)),
        };

        let mesh = Mesh::start(config).await?;
        Ok(Self {
            paths: PathChecker::start(&mesh, devices, &options.transports)?,
            mesh,
            key_file,
            dir,
        })
    }

    fn announce(&self, stage: GpuCheckStage) {
        update_node_status(&self.mesh, |status| status.check_gpus = Some(stage));
    }

    async fn wait_for<T>(
        &self,
        what: &'static str,
        find: impl Fn(&Snapshot) -> Option<T>,
    ) -> Result<T, GpuCheckError> {
        let mut snapshots = self.mesh.watch();
        let found = snapshots.wait_for(|snapshot| find(snapshot).is_some());
        let found = tokio::time::timeout(WAIT_TIMEOUT, found).await;
        let found = found
            .ok()
            .and_then(|snapshot| find(snapshot.ok()?.as_ref()));
        found.ok_or(GpuCheckError::TimedOut(what))
    }

    /// Waits until each checker that satisfies `filter` has finished or is gone.
    async fn wait_for_checkers(
        &self,
        filter: impl Fn(&NodeId) -> bool,
    ) -> Result<(), GpuCheckError> {
        let are_done = |snapshot: &Snapshot| {
            let mut running = members(snapshot, &[GpuCheckStage::Checking]);
            (!running.any(|record| filter(&record.node))).then_some(())
        };
        self.wait_for("the other machines to finish", are_done)
            .await
    }

    /// Returns the records of the child and of the other machines' checkers.
    async fn find_peers(&self, num_machines: usize) -> Result<Vec<Arc<NodeRecord>>, GpuCheckError> {
        let local = self.mesh.node();
        let child_name = child_name(local.as_str());

        let find = |snapshot: &Snapshot| {
            let mut children = members(snapshot, &[GpuCheckStage::Child]);
            let child = children.find(|record| record.node.as_str() == child_name)?;
            let checkers = members(snapshot, &[GpuCheckStage::Checking, GpuCheckStage::Done]);
            let others = checkers.filter(|record| record.node != *local);

            let peers: Vec<_> = std::iter::once(child).chain(others).cloned().collect();
            (peers.len() >= num_machines).then_some(peers)
        };
        self.wait_for("the other machines", find).await
    }
}

/// Tests the loads and saves of each local GPU, and reads into it from every GPU of every machine.
pub(crate) async fn check(
    options: &CheckOptions,
    results: &mut CheckResults,
    on_pair: impl Fn(),
) -> Result<(), GpuCheckError> {
    let checker = Checker::start(options, &random_node_name()).await?;
    let local = checker.mesh.node();
    checker.announce(GpuCheckStage::Checking);

    // The child inherits the flags. It exits when its standard input closes.
    let address = checker.mesh.address();
    let mut child = tokio::process::Command::new(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .env(
            PARENT_ENV,
            format!("{local} {address} {}", checker.key_file.display()),
        )
        .env("TMPDIR", checker.dir.path())
        .stdin(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let _stdin = child.stdin.take();

    if options.num_machines > 1 {
        let count = options.num_machines;
        eprintln!("waiting up to {WAIT_TIMEOUT:?} for {count} machines that have the same key");
    }
    let peers = tokio::select! {
        peers = checker.find_peers(options.num_machines) => peers?,
        _ = child.wait() => return Err(GpuCheckError::ChildExited),
    };
    checker.wait_for_checkers(|node| node < local).await?;

    results.host = checker.paths.check_host_copies().await;
    for (index, peer) in peers.iter().enumerate() {
        let on_report = |report| {
            on_pair();
            results.pairs.push(CheckedPair {
                source_node: if index == 0 { local } else { &peer.node }.clone(),
                target_node: local.clone(),
                report,
            });
        };
        let checking = checker.paths.check(&peer.node, peer.incarnation, on_report);
        checking.await?;
    }

    checker.announce(GpuCheckStage::Done);
    checker.wait_for_checkers(|node| node != local).await?;
    checker.mesh.leave().await;
    Ok(())
}

/// Offers this machine's GPUs to the checker that `parent`, the value of [`PARENT_ENV`], describes.
pub(crate) async fn serve_parent(
    mut options: CheckOptions,
    parent: &str,
) -> Result<(), GpuCheckError> {
    let mut fields = parent.splitn(3, ' ');
    let name = child_name(fields.next().unwrap_or_default());
    options.seeds = fields.next().map(str::to_owned).into_iter().collect();
    options.key_file = fields.next().map(PathBuf::from);
    options.bind = None;

    let checker = Checker::start(&options, &name).await?;
    checker.announce(GpuCheckStage::Child);
    let parent_exit = spawn_blocking(|| std::io::stdin().read(&mut [0]));
    parent_exit.await.ok();
    Ok(())
}

fn child_name(parent: &str) -> String {
    format!("{parent}-child")
}

fn members<'a>(
    snapshot: &'a Snapshot,
    stages: &'a [GpuCheckStage],
) -> impl Iterator<Item = &'a Arc<NodeRecord>> {
    let stage = |record: &NodeRecord| NodeStatus::decode(&record.status).ok()?.check_gpus;
    let nodes = snapshot.nodes.iter();
    nodes
        .filter(|node| matches!(node.state, NodeState::Alive | NodeState::Suspect))
        .map(|node| &node.record)
        .filter(move |record| stage(record).is_some_and(|stage| stages.contains(&stage)))
}

fn open_devices(uses_cpu: bool) -> Result<Vec<Arc<dyn Device>>, GpuCheckError> {
    if uses_cpu {
        return Ok(vec![Arc::new(HostDevice)]);
    }

    let open = |ordinal| Ok(Arc::new(CudaDevice::open(ordinal)?) as Arc<dyn Device>);
    let count = starling_cuda::device_count().map_err(GpuCheckError::NoGpu)?;
    // Without any GPU, opening the first one reports the driver's error.
    (0..count.max(1)).map(open).collect()
}

fn load_key(file: Option<&Path>, dir: &Path) -> Result<(PathBuf, KeyRing), KeyFileError> {
    match file {
        Some(file) => Ok((file.to_owned(), KeyRing::load(file)?)),
        None => {
            let file = dir.join(KEY_FILE);
            let keys = KeyRing::load_or_create(&file)?;
            Ok((file, keys))
        }
    }
}
