//! Nodes that are more than one minor release apart refuse each other, and name both releases.

use bytes::BytesMut;
use starling::{Incarnation, JoinConfig, KeyRing, Mesh, NodeId};
use starling_cluster::security::ClusterTls;
use starling_cluster::transport::wire::{
    CloseReason, Decoder, Frame, Hello, PeerKind, encode, negotiate_version,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::support::harness::{Cluster, WAIT_TIMEOUT, wait_until};

const THIS_RELEASE: &str = concat!("starling ", env!("CARGO_PKG_VERSION"));
const FUTURE_RELEASE: &str = "starling 0.90.0";
const FUTURE_PROTOCOL: (u16, u16) = (93, 94);

/// Answers link handshakes as a node of a much later release does.
async fn serve_future_release(listener: TcpListener, keys: KeyRing) {
    let name = NodeId::new("future").unwrap();
    let tls = ClusterTls::new(keys, &name).unwrap();
    let mut local = Hello::new(PeerKind::Node, name, Incarnation(1), FUTURE_RELEASE.into());
    local.protocol = FUTURE_PROTOCOL;
    loop {
        let (stream, _) = listener.accept().await.unwrap();
        // A node of another test may still be dialing a previous owner of this port.
        let Ok((mut connection, _)) = tls.accept(stream.into()).await else {
            continue;
        };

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

#[tokio::test]
async fn nodes_and_doctor_fail_and_name_both_releases() {
    let cluster = Cluster::new().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let seed = listener.local_addr().unwrap().to_string();
    let key = cluster.key_path();
    let mut tasks = JoinSet::new();
    tasks.spawn(serve_future_release(listener, KeyRing::load(&key).unwrap()));

    for command in [&["nodes", "--node", &seed][..], &["doctor", &seed]] {
        let args = [command, &["--key-file", key.to_str().unwrap()]].concat();
        let output = cluster.run(&args).await;
        assert!(!output.status.success(), "{command:?}");

        let message = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        for expected in [
            THIS_RELEASE,
            FUTURE_RELEASE,
            "start them with the same release",
        ] {
            assert!(message.contains(expected), "no {expected} in {message}");
        }
    }
}

#[tokio::test]
async fn nodes_lists_a_member_of_a_distant_release_as_incompatible() {
    let cluster = Cluster::new().await;
    let node = cluster.up("a", &[]).await;
    let config = JoinConfig::new("future")
        .key_file(cluster.key_path())
        .data_dir(cluster.data_dir("future"))
        .software(FUTURE_RELEASE)
        .seed(&node.address);
    let member = Box::pin(Mesh::join(config)).await.unwrap();

    let is_listed_as = async |state: &str| {
        let rows = cluster.inspect("nodes", &node).await;
        rows[1]["software"] == FUTURE_RELEASE && rows[1]["state"] == state
    };
    wait_until("the member is alive", WAIT_TIMEOUT, || {
        is_listed_as("alive")
    })
    .await;

    let published = member.publish(|record| record.protocol = Some(FUTURE_PROTOCOL));
    published.unwrap();
    wait_until("the member is incompatible", WAIT_TIMEOUT, || {
        is_listed_as("incompatible")
    })
    .await;

    member.leave().await;
}
