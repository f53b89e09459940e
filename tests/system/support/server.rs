//! Runs the simulation's fake vLLM server in real time, on TCP ports.

use std::net::SocketAddr;
use std::ops::Deref;
use std::path::PathBuf;
use std::time::Duration;

use starling_engine::simulated::{LinearCoefficients, TimingModel};
use starling_fake_server::{Dialect, FakeServer, Fault, ServerOptions, files};
use tempfile::TempDir;
use tokio::net::{TcpListener, UnixStream};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use super::harness::Cluster;
use super::ports::free_addresses;

const SPEEDUP: f64 = 5.0;

/// The addresses of the API, the KV events and their replay.
pub(crate) type Addresses = [SocketAddr; 3];

/// A running server. Dropping it closes its ports and all its connections.
pub(crate) struct Server {
    handle: FakeServer,
    pub(crate) addresses: Addresses,
    pub(crate) model: PathBuf,
    runtime: Option<Runtime>,
    _sockets: TempDir,
}

impl Server {
    /// Serves the model that all servers of `cluster` share.
    pub(crate) fn start(cluster: &Cluster) -> Self {
        Self::start_at(free_addresses(), shared_model(cluster))
    }

    /// Serves `model`, which [`files::write_model`] wrote.
    pub(crate) fn start_at(addresses: Addresses, model: PathBuf) -> Self {
        Self::start_with_ranks(addresses, model, 1)
    }

    /// Like [`Self::start_at`], with data parallelism. Only the first rank's KV events are served.
    pub(crate) fn start_with_ranks(addresses: Addresses, model: PathBuf, num_ranks: usize) -> Self {
        let sockets = tempfile::tempdir().unwrap();
        let options = ServerOptions {
            dialect: Dialect::Vllm,
            model: model.clone(),
            socket_prefix: format!("{}/server", sockets.path().display()),
            num_ranks,
            max_num_seqs: 64,
            timing: TimingModel {
                speedup: SPEEDUP,
                ..TimingModel::default()
            },
            has_connector: false,
            stream_lag: Duration::ZERO,
            replay_capacity: usize::MAX,
        };
        let paths = [
            options.http_socket(),
            options.events_socket(0),
            options.replay_socket(0),
        ];

        // With one thread, the server binds its sockets before a connection is forwarded to them.
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).enable_all().build().unwrap();
        let handle = FakeServer::new(options);
        drop(runtime.spawn(handle.clone().run()));
        for (address, path) in addresses.into_iter().zip(paths) {
            let listener = std::net::TcpListener::bind(address).unwrap();
            drop(runtime.spawn(forward(listener, path)));
        }

        Self {
            handle,
            addresses,
            model,
            runtime: Some(runtime),
            _sockets: sockets,
        }
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.addresses[0])
    }

    pub(crate) fn events_endpoint(&self) -> String {
        format!("tcp://{}", self.addresses[1])
    }

    /// Returns the flags that attach a node to the server's API, but not to its KV events.
    pub(crate) fn node_flags(&self) -> [String; 6] {
        let (url, model) = (self.url(), self.model.to_str().unwrap());
        ["--engine", "vllm", "--engine-url", &url, "--model", model].map(str::to_owned)
    }

    /// Makes each step take at least `delay`, until the next fault is set.
    pub(crate) fn set_token_delay(&self, delay: Duration) {
        let step_secs = LinearCoefficients::default().step_ms / 1e3 / SPEEDUP;
        self.set_fault(Fault::Slow(delay.as_secs_f64() / step_secs));
    }
}

impl Deref for Server {
    type Target = FakeServer;

    fn deref(&self) -> &FakeServer {
        &self.handle
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // A runtime cannot be dropped within another.
        let runtime = self.runtime.take();
        std::thread::scope(|scope| scope.spawn(|| drop(runtime)).join().unwrap());
    }
}

/// Returns the directory of the model that [`Server::start`] serves.
pub(crate) fn shared_model(cluster: &Cluster) -> PathBuf {
    let directory = cluster.path().join("simulated");
    if !directory.exists() {
        files::write_model(&directory, 0, false);
    }
    directory
}

async fn forward(listener: std::net::TcpListener, path: PathBuf) {
    listener.set_nonblocking(true).unwrap();
    let listener = TcpListener::from_std(listener).unwrap();

    let mut connections = JoinSet::new();
    while let Ok((mut client, _)) = listener.accept().await {
        let path = path.clone();
        connections.spawn(async move {
            client.set_nodelay(true)?;
            let mut server = UnixStream::connect(path).await?;
            tokio::io::copy_bidirectional(&mut client, &mut server).await
        });
    }
}
