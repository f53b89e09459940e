//! Compares token streaming over mesh links (Starling's multiplexed node-to-node connections) with
//! raw TCP and other libraries.
//!
//! Each measurement starts two processes: a source on core 0 and a sink, which opens the streams,
//! on core 1.
//!
//! ```text
//! microbench links --all
//! microbench links [--only unpaced|paced|unary|10k|handshake] [--carriers NAME,..] [--rounds N]
//! ```
//!
//! `--carriers` selects the transports:
//! - `mesh`: Starling links over TLS 1.3.
//! - `bare`: length-delimited frames over TCP, with one task per stream.
//! - `tls`: `bare` with the mesh's TLS.
//! - `loop`: TCP without tasks or queues.
//! - `actors`: `ractor_cluster` casts.
//! - `velo`: requires building `bench/peers/velo` with `CARGO_TARGET_DIR=target/peers`.

mod handshake;
mod mesh;
mod ractor_casts;
mod raw_tcp;
mod runner;
mod workload;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use raw_tcp::RawTcpClient;
pub use runner::run;
use starling_cluster::security::{Alpn, ClusterTls, Connection};
use starling_ids::NodeId;
use tokio::net::{TcpListener, TcpStream};
pub use workload::BoxError;
use workload::{
    ChildArgs, Report, SinkStats, StreamSpec, combined_rss, measure, pin_to_core, run_sink, runtime,
};

/// Runs the source or sink process of a measurement.
///
/// # Errors
/// Fails on invalid arguments or transport errors.
pub fn run_child(arguments: &[String]) -> Result<(), BoxError> {
    let args = ChildArgs::parse(arguments)?;
    pin_to_core(usize::from(!args.is_source))?;
    let runtime = runtime()?;
    // Run on the worker thread; the main thread only waits.
    if args.is_source {
        runtime.block_on(async { tokio::spawn(source(args.transport)).await? })
    } else {
        let report = runtime.block_on(async { tokio::spawn(sink(args)).await? })?;
        println!("{}", serde_json::to_string(&report)?);
        // Skip graceful shutdown: the parent process kills the source once this sink exits.
        std::process::exit(0);
    }
}

fn print_address(address: SocketAddr) {
    println!("{address}");
}

async fn source(transport: String) -> Result<(), BoxError> {
    match transport.as_str() {
        "mesh" => {
            let (mesh, _data_dir) = mesh::serve().await?;
            print_address(mesh.address());
            std::future::pending().await
        }
        "actors" => {
            let port = ractor_casts::serve().await?;
            print_address(SocketAddr::from(([127, 0, 0, 1], port)));
            std::future::pending().await
        }
        _ => {
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            print_address(listener.local_addr()?);

            loop {
                let (stream, _) = listener.accept().await?;
                let transport = transport.clone();
                tokio::spawn(async move {
                    if let Err(error) = serve_connection(stream, &transport).await {
                        eprintln!("source: {error}");
                    }
                });
            }
        }
    }
}

async fn serve_connection(stream: TcpStream, transport: &str) -> Result<(), BoxError> {
    stream.set_nodelay(true)?;
    if transport == "tls" {
        let (connection, _) = tls("source")?.accept(stream.into()).await?;
        let (reader, writer) = tokio::io::split(connection);
        return raw_tcp::serve(reader, writer).await;
    }
    let (reader, writer) = stream.into_split();
    raw_tcp::serve(reader, writer).await
}

fn tls(name: &str) -> Result<ClusterTls, BoxError> {
    Ok(ClusterTls::new(&mesh::key(), &NodeId::new(name)?)?)
}

async fn sink(args: ChildArgs) -> Result<Report, BoxError> {
    let address = args.address.ok_or("a sink needs --address")?;
    match args.transport.as_str() {
        "mesh" => run_sink(mesh::MeshClient::connect(address).await?, args).await,
        "actors" => run_sink(ractor_casts::RactorClient::connect(address).await?, args).await,
        "tls" => {
            let connection: Connection = tls("sink")?
                .connect(address, None, Alpn::Link, Duration::from_secs(5))
                .await?;
            let (reader, writer) = tokio::io::split(connection);
            run_sink(RawTcpClient::new(reader, writer), args).await
        }
        "loop" => {
            let (reader, writer) = connect_tcp(address).await?.into_split();
            let stats = SinkStats::new(args.config.streams, false);
            let spec = StreamSpec {
                stream: 0,
                streams: args.config.streams,
                interval_us: 0,
            };

            let baseline_rss = combined_rss(args.pid);
            let consumer_task = tokio::spawn(raw_tcp::consume_all_streams(
                reader,
                writer,
                spec,
                Arc::clone(&stats),
            ));

            let report = measure(&stats, args.config, args.pid, baseline_rss).await;
            consumer_task.abort();
            report
        }
        _ => {
            let (reader, writer) = connect_tcp(address).await?.into_split();
            run_sink(RawTcpClient::new(reader, writer), args).await
        }
    }
}

async fn connect_tcp(address: SocketAddr) -> Result<TcpStream, BoxError> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}
