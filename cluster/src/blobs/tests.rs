//! Blob transfer tests with in-process nodes.

use std::net::SocketAddr;
use std::path::Path;

use starling_ids::{EndpointName, NodeId};

use super::*;
use crate::config::ClusterConfig;
use crate::mesh::Mesh;
use crate::record::{Instance, InstanceKind, Lifecycle};
use crate::security::ClusterKey;

const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn start(key: &ClusterKey, name: &str, dir: &Path, seeds: &[SocketAddr]) -> Mesh {
    let mut config = ClusterConfig::application(name, key.clone()).unwrap();
    config = config
        .bind("127.0.0.1:0".parse().unwrap())
        .data_dir(dir.join(name));
    config.seeds = seeds.iter().map(SocketAddr::to_string).collect();
    Mesh::start(config).await.unwrap()
}

pub(super) async fn wait_for(
    mesh: &Mesh,
    description: &str,
    condition: impl Fn(&crate::record::Snapshot) -> bool,
) {
    let mut watch = mesh.watch();
    let wait = tokio::time::timeout(TIMEOUT, watch.wait_for(|snapshot| condition(snapshot)));
    assert!(
        wait.await.is_ok(),
        "{mesh:?} timed out waiting for {description}: {:?}",
        mesh.snapshot()
    );
}

fn advertise(mesh: &Mesh, digest: BlobDigest) {
    let endpoint = EndpointName::new("t/worker/run").unwrap();
    let instance = Instance::new(endpoint, InstanceKind::Worker, Lifecycle::Serving);
    mesh.publish(|record| {
        record.instances.push(Instance {
            bundle: Some(digest),
            ..instance
        })
    })
    .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fetched_blob_is_cached_and_served_to_peers() {
    let key = ClusterKey::generate();
    let dir = tempfile::tempdir().unwrap();
    let a = start(&key, "blob-a", dir.path(), &[]).await;
    let b = start(&key, "blob-b", dir.path(), &[a.address()]).await;
    let bytes: Vec<u8> = (0..3_000_000_u32).map(|i| (i % 251) as u8).collect();
    let digest = a.blobs().put(bytes.clone()).unwrap();
    advertise(&a, digest);
    let is_advertised = |snapshot: &crate::record::Snapshot| {
        snapshot
            .instances(InstanceKind::Worker)
            .any(|(_, instance)| instance.bundle == Some(digest))
    };
    wait_for(&b, "the advertisement", is_advertised).await;
    let fetches = (0..5).map(|_| {
        let blobs = b.blobs();
        async move { blobs.get(digest, TIMEOUT).await }
    });
    for fetched in futures::future::join_all(fetches).await {
        assert!(fetched.unwrap() == bytes);
    }
    assert!(
        b.blobs().cache.inflight.lock().is_empty(),
        "in-flight entry leaked"
    );

    // After `a` leaves, `b` serves its cached copy although no record advertises the blob.
    let c = start(&key, "blob-c", dir.path(), &[b.address()]).await;
    a.leave().await;
    let only_b = |snapshot: &crate::record::Snapshot| {
        snapshot.node(&NodeId::new("blob-a").unwrap()).is_none() && snapshot.nodes.len() == 2
    };
    wait_for(&c, "node a to leave", only_b).await;
    assert!(c.blobs().get(digest, TIMEOUT).await.unwrap() == bytes);

    let missing = BlobDigest::compute(b"missing blob");
    assert_eq!(
        c.blobs().get(missing, TIMEOUT).await,
        Err(BlobError::NotFound(missing))
    );
    let timed_out = c.blobs().get(missing, Duration::from_millis(1)).await;
    assert!(
        matches!(timed_out, Err(BlobError::Unavailable { timeout_ms: 1, .. })),
        "{timed_out:?}"
    );
    for mesh in [c, b] {
        mesh.leave().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_with_corrupt_blob_is_skipped() {
    let key = ClusterKey::generate();
    let dir = tempfile::tempdir().unwrap();
    let corrupt = start(&key, "la", dir.path(), &[]).await;
    let healthy = start(&key, "lb", dir.path(), &[corrupt.address()]).await;
    let reader = start(&key, "lc", dir.path(), &[corrupt.address()]).await;

    let digest = healthy.blobs().put(&b"the truth"[..]).unwrap();
    // Store content that does not match the digest.
    corrupt
        .blobs()
        .cache
        .store
        .lock()
        .put(digest, Bytes::from_static(b"something else"), true)
        .unwrap();
    advertise(&corrupt, digest);
    advertise(&healthy, digest);

    wait_for(&reader, "both advertisements", |snapshot| {
        snapshot.instances(InstanceKind::Worker).count() == 2
    })
    .await;
    assert_eq!(
        reader.blobs().get(digest, TIMEOUT).await.unwrap(),
        &b"the truth"[..]
    );

    for mesh in [reader, healthy, corrupt] {
        mesh.leave().await;
    }
}
