//! The `mesh` transport: streams multiplexed over the TLS connection between two Starling nodes.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use starling_cluster::config::{ClusterConfig, LinkTimeouts};
use starling_cluster::mesh::Mesh;
use starling_cluster::security::ClusterKey;
use starling_cluster::transport::stream::{
    Context, IncomingStream, StreamHandler, StreamRx, StreamTx,
};
use starling_ids::{EndpointName, Incarnation, NodeId, RequestId};

use super::workload::{
    BoxError, Client, Rx, StreamSpec, Tx, decode_spec, encode_spec, produce, wait_for,
};

const TOKENS_ENDPOINT: &str = "bench/links/tokens";
const ECHO_ENDPOINT: &str = "bench/links/echo";
const SOURCE: &str = "source";

/// Returns the fixed cluster key shared by both processes.
pub(crate) fn key() -> ClusterKey {
    ClusterKey::from_bytes([7; 32])
}

struct TokenHandler;

impl StreamHandler for TokenHandler {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Some(spec) = decode_spec(&incoming.body) else {
                return;
            };
            let Some((tx, _rx)) = incoming.acceptor.accept(Bytes::new()) else {
                return;
            };
            produce(tx, spec).await;
        })
    }
}

struct EchoHandler;

impl StreamHandler for EchoHandler {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            if let Some((tx, _rx)) = incoming.acceptor.accept(incoming.body) {
                tx.end();
            }
        })
    }
}

impl Tx for StreamTx {
    async fn send(&mut self, frame: Vec<u8>) -> bool {
        Self::send(self, frame.into()).await.is_ok()
    }
}

impl Rx for StreamRx {
    async fn recv(&mut self) -> Option<Bytes> {
        Self::recv(self).await.and_then(Result::ok)
    }
}

/// A data directory that is deleted on drop.
pub(crate) struct TempDataDir(PathBuf);

impl TempDataDir {
    fn new() -> Result<Self, BoxError> {
        let path = std::env::temp_dir().join(format!("starling-links-{}", std::process::id()));
        std::fs::create_dir_all(&path)?;
        Ok(Self(path))
    }
}

impl Drop for TempDataDir {
    fn drop(&mut self) {
        std::fs::remove_dir_all(&self.0).unwrap_or_default();
    }
}

async fn start_node(name: &str, seeds: Vec<String>) -> Result<(Mesh, TempDataDir), BoxError> {
    let data_dir = TempDataDir::new()?;
    let config = ClusterConfig {
        name: NodeId::new(name)?,
        bind: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
        advertise: None,
        seeds,
        data_dir: data_dir.0.clone(),
        keys: key().into(),
        roles: Vec::new(),
        http: None,
        software: "links benchmark".to_owned(),
        labels: Default::default(),
        timeouts: LinkTimeouts::default(),
    };
    Ok((Mesh::start(config).await?, data_dir))
}

/// Starts the source node.
pub(crate) async fn serve() -> Result<(Mesh, TempDataDir), BoxError> {
    let (mesh, data_dir) = start_node(SOURCE, Vec::new()).await?;
    mesh.endpoints()
        .serve(EndpointName::new(TOKENS_ENDPOINT)?, Arc::new(TokenHandler));
    mesh.endpoints()
        .serve(EndpointName::new(ECHO_ENDPOINT)?, Arc::new(EchoHandler));
    Ok((mesh, data_dir))
}

#[derive(Clone)]
pub(crate) struct MeshClient {
    mesh: Mesh,
    source: NodeId,
    incarnation: Incarnation,
    tokens: EndpointName,
    echo: EndpointName,
    _data_dir: Arc<TempDataDir>,
}

impl MeshClient {
    pub(crate) async fn connect(address: SocketAddr) -> Result<Self, BoxError> {
        let (mesh, data_dir) = start_node("sink", vec![address.to_string()]).await?;
        let source = NodeId::new(SOURCE)?;
        wait_for(
            || mesh.snapshot().node(&source).is_some(),
            "source node is discovered",
        )
        .await?;

        let incarnation = mesh
            .snapshot()
            .node(&source)
            .ok_or("source node disappeared")?
            .record
            .incarnation;

        let tokens = EndpointName::new(TOKENS_ENDPOINT)?;
        let echo = EndpointName::new(ECHO_ENDPOINT)?;
        Ok(Self {
            mesh,
            source,
            incarnation,
            tokens,
            echo,
            _data_dir: Arc::new(data_dir),
        })
    }

    fn context() -> Context {
        Context::new(RequestId(1), Duration::from_secs(600))
    }
}

impl Client for MeshClient {
    type Rx = StreamRx;

    async fn open(&self, spec: StreamSpec) -> Result<StreamRx, BoxError> {
        let body = encode_spec(spec).into();
        let opened = self
            .mesh
            .open(
                &self.source,
                self.incarnation,
                &self.tokens,
                Self::context(),
                body,
            )
            .await?;
        opened.tx.end();
        Ok(opened.rx)
    }

    async fn call(&self, body: Vec<u8>) -> Result<Bytes, BoxError> {
        let context = Self::context();
        let opened = self
            .mesh
            .open(
                &self.source,
                self.incarnation,
                &self.echo,
                context,
                body.into(),
            )
            .await?;
        opened.tx.end();
        Ok(opened.reply)
    }
}
