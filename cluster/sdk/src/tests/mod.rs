//! SDK tests on in-process clusters, and their shared fixtures.

mod actors;
mod calls;
mod context;
mod discovery;
mod golden;
mod groups;
mod keyed_actors;
mod linked_actors;
mod load_balancing;
#[cfg(feature = "durable")]
mod long_methods;
mod pipelines;
mod send;
mod shutdown;
#[path = "../../../src/test_clock.rs"]
mod test_clock;

use std::path::Path;
use std::time::Duration;

use tokio::runtime::RuntimeFlavor;

use super::*;

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Serializes the tests, because ractor's name registry is process-wide.
static SERIAL_LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// A converged cluster of up to three nodes named `a`, `b` and `c`.
///
/// A test in which a short timeout must not fire uses a current-thread runtime, where the cluster
/// runs on [`test_clock`].
struct TestCluster {
    nodes: Vec<Mesh>,
    key: ClusterKey,
    dir: tempfile::TempDir,
    _serial_guard: tokio::sync::MutexGuard<'static, ()>,
}

impl TestCluster {
    async fn new(count: usize) -> Self {
        let serial_guard = SERIAL_LOCK.lock().await;
        if tokio::runtime::Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
            test_clock::install();
        }

        let key = ClusterKey::generate();
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = Self {
            nodes: Vec::new(),
            key,
            dir,
            _serial_guard: serial_guard,
        };
        for name in ["a", "b", "c"].into_iter().take(count) {
            let mesh = cluster.join(name).await;
            cluster.nodes.push(mesh);
        }
        for mesh in &cluster.nodes {
            wait_for_members(mesh, &cluster.nodes).await;
        }
        cluster
    }

    /// Starts a node that joins through the first one.
    async fn join(&self, name: &str) -> Mesh {
        join(&self.key, name, self.dir.path(), self.nodes.first()).await
    }

    fn a(&self) -> &Mesh {
        &self.nodes[0]
    }

    fn b(&self) -> &Mesh {
        &self.nodes[1]
    }

    fn c(&self) -> &Mesh {
        &self.nodes[2]
    }

    async fn leave(self) {
        for mesh in self.nodes.iter().rev() {
            mesh.leave_with_timeout(Duration::ZERO).await;
        }
    }
}

async fn join(key: &ClusterKey, name: &str, dir: &Path, seed: Option<&Mesh>) -> Mesh {
    let bind = "127.0.0.1:0".parse().unwrap();
    let mut config = JoinConfig::new(name)
        .key(key.clone())
        .bind(bind)
        .data_dir(dir.join(name));
    if let Some(seed) = seed {
        config = config.seed(seed.address().to_string());
    }
    Mesh::join(config).await.unwrap()
}

/// Waits until `mesh` lists the current incarnation of every node in `others`.
async fn wait_for_members(mesh: &Mesh, others: &[Mesh]) {
    let mut watch = mesh.watch();
    let converged = watch.wait_for(|snapshot| {
        let is_member = |other: &Mesh| {
            snapshot
                .node(other.node())
                .is_some_and(|view| view.record.incarnation == other.incarnation())
        };
        others.iter().all(is_member)
    });
    with_timeout("membership converges", converged)
        .await
        .unwrap();
}

/// Simulates a crash by stopping the node without a leave announcement.
async fn kill(mesh: &Mesh) {
    mesh.supervisor().stop_all().await.unwrap();
}

fn endpoint<Req, Resp>(mesh: &Mesh, name: &str) -> Endpoint<Req, Resp> {
    mesh.namespace("test")
        .unwrap()
        .component("t")
        .unwrap()
        .endpoint(name)
        .unwrap()
}

async fn wait_for_instances<Req, Resp>(client: &Client<Req, Resp>, count: usize) {
    assert!(
        client.wait_for(count, TEST_TIMEOUT).await,
        "{client:?}: {:?}",
        client.instances()
    );
}

async fn with_timeout<T>(description: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TEST_TIMEOUT, future)
        .await
        .unwrap_or_else(|_| panic!("timed out after {TEST_TIMEOUT:?}: {description}"))
}

/// Polls until `condition` is true.
async fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let poll = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    with_timeout(description, poll).await;
}

/// Keeps a running sum. Panics on negative input.
struct Counter {
    sum: i64,
}

impl Actor for Counter {
    type Request = i64;
    type Reply = i64;

    async fn handle(&mut self, number: i64, _: &mut ActorContext<Self>) -> Result<i64, RpcError> {
        assert!(number >= 0, "injected panic");
        self.sum += number;
        Ok(self.sum)
    }
}
