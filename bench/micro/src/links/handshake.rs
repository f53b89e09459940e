//! Measures full and resumed TLS handshakes between nodes.

use std::time::{Duration, Instant};

use starling_cluster::security::{Alpn, ClusterTls};
use starling_ids::NodeId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::mesh;
use super::workload::{BoxError, cpu_ns};

/// Time from connect to the first response byte. CPU time covers both peers.
pub(crate) struct HandshakeTiming {
    pub(crate) wall_ms: f64,
    pub(crate) cpu_ms: f64,
}

/// Returns the median timings of full and resumed handshakes.
pub(crate) async fn measure_handshakes(
    samples: u32,
) -> Result<(HandshakeTiming, HandshakeTiming), BoxError> {
    let server = tls("server")?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;

    let server_task = tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await?;
            let (mut connection, _) = server.accept(stream.into()).await?;
            connection.read_u8().await?;
            connection.write_u8(1).await?;
            connection.flush().await?;
            connection.shutdown().await?;
        }
        #[allow(unreachable_code, reason = "fixes the error type of the async block")]
        Ok::<(), BoxError>(())
    });

    let mut fresh_clients = Vec::new();
    for _ in 0..samples {
        fresh_clients.push(tls("client")?);
    }
    let resuming_client = tls("client")?;
    connect_once(&resuming_client, address).await?;

    let full = median_timing(fresh_clients.iter(), address).await?;
    let resumed = median_timing((0..samples).map(|_| &resuming_client), address).await?;

    server_task.abort();
    Ok((full, resumed))
}

fn tls(name: &str) -> Result<ClusterTls, BoxError> {
    Ok(ClusterTls::new(&mesh::key(), &NodeId::new(name)?)?)
}

async fn median_timing(
    clients: impl Iterator<Item = &ClusterTls>,
    address: std::net::SocketAddr,
) -> Result<HandshakeTiming, BoxError> {
    let mut wall_times = Vec::new();
    let mut cpu_times = Vec::new();
    for client in clients {
        let start = Instant::now();
        let cpu = cpu_ns(std::process::id());
        connect_once(client, address).await?;
        wall_times.push(start.elapsed().as_secs_f64() * 1e3);
        #[allow(clippy::cast_precision_loss)]
        cpu_times.push((cpu_ns(std::process::id()) - cpu) as f64 / 1e6);
    }
    Ok(HandshakeTiming {
        wall_ms: crate::median(&wall_times),
        cpu_ms: crate::median(&cpu_times),
    })
}

async fn connect_once(client: &ClusterTls, address: std::net::SocketAddr) -> Result<(), BoxError> {
    let node = NodeId::new("server")?;
    let mut connection = client
        .connect(address, Some(&node), Alpn::Link, Duration::from_secs(5))
        .await?;
    connection.write_u8(1).await?;
    connection.flush().await?;
    connection.read_u8().await?;
    // Read to EOF, because TLS session tickets arrive after the first byte.
    let mut rest = [0; 8];
    while connection.read(&mut rest).await.is_ok_and(|read| read > 0) {}
    Ok(())
}
