//! A node refuses a seed that is more than one minor release apart.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::BytesMut;
use starling::{Incarnation, JoinConfig, KeyRing, Mesh, NodeId};
use starling_cluster::security::ClusterTls;
use starling_cluster::transport::wire::{
    CloseReason, Decoder, Frame, Hello, PeerKind, encode, negotiate_version,
};
use starling_platform::net::TcpListener;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::harness::simulate;
use crate::os::{self, Process};

const THIS_RELEASE: &str = concat!("starling ", env!("CARGO_PKG_VERSION"));
const FUTURE_RELEASE: &str = "starling 0.90.0";
const PORT: u16 = 7400;

/// Answers link handshakes as a node of a much later release does.
async fn serve_future_release(keys: KeyRing) {
    let listener = TcpListener::bind(([0, 0, 0, 0], PORT).into()).unwrap();
    let name = NodeId::new("future").unwrap();
    let tls = ClusterTls::new(keys, &name).unwrap();
    let mut local = Hello::new(PeerKind::Node, name, Incarnation(1), FUTURE_RELEASE.into());
    local.protocol = (93, 94);

    loop {
        let (stream, _) = listener.accept().await.unwrap();
        let (mut connection, _) = tls.accept(stream).await.unwrap();
        let mut decoder = Decoder::default();
        let peer = loop {
            if let Some(Frame::Hello(peer)) = decoder.decode().unwrap() {
                break peer;
            }
            assert_ne!(connection.read_buf(decoder.buffer()).await.unwrap(), 0);
        };

        let reason = negotiate_version(&local, &peer).unwrap_err();
        let mut bytes = BytesMut::new();
        encode(&Frame::Goodbye(CloseReason::from(reason)), &mut bytes);
        connection.write_all(&bytes).await.unwrap();
        connection.flush().await.unwrap();
    }
}

#[test]
fn join_fails_and_names_both_releases() {
    simulate(async |cluster| {
        let key_file = cluster.path().join("cluster.key");
        let keys = KeyRing::load(&key_file).unwrap();
        let seed = os::add_machine(cluster.network.clone(), "future".to_owned()).await;
        os::spawn(&seed, Box::pin(serve_future_release(keys)));
        tokio::time::sleep(Duration::from_secs(1)).await;

        let local = Process::current_machine().unwrap();
        let config = JoinConfig::new("a")
            .key_file(&key_file)
            .data_dir(cluster.path().join("a"))
            .bind(([0, 0, 0, 0], PORT).into())
            .advertise((local.ip, PORT).into())
            .seed(SocketAddr::new(seed.ip, PORT).to_string());
        let error = Box::pin(Mesh::join(config))
            .await
            .map(drop)
            .expect_err("the join should fail");

        let message = error.to_string();
        for expected in [
            THIS_RELEASE,
            FUTURE_RELEASE,
            "start them with the same release",
        ] {
            assert!(message.contains(expected), "no {expected} in {message}");
        }
    });
}
