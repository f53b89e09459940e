//! Importing, fetching and evicting adapters, on real nodes.

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use starling_cluster::blobs::DISK_RETENTION;
use starling_protocol::adapters::{is_on_demand, versioned_name};
use starling_sdk::{ClusterConfig, ClusterKey, Mesh};
use tempfile::TempDir;

use super::*;

struct TestNode {
    mesh: Mesh,
    cache: Arc<AdapterCache>,
    dir: TempDir,
}

impl TestNode {
    async fn start(seed: Option<&Self>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let name = format!("files-{}", rand::random::<u32>());
        let config = ClusterConfig::application(&name, ClusterKey::from_bytes([7; 32]));
        let mut config = config.unwrap().data_dir(dir.path());
        config.bind = "127.0.0.1:0".parse().unwrap();
        config
            .seeds
            .extend(seed.map(|seed| seed.mesh.address().to_string()));

        let mesh = Box::pin(Mesh::join(config)).await.unwrap();
        if let Some(seed) = seed {
            let timeout = Duration::from_secs(20);
            mesh.wait_for_node(seed.mesh.node(), timeout).await.unwrap();
            seed.mesh.wait_for_node(mesh.node(), timeout).await.unwrap();
        }
        let cache = AdapterCache::new(&mesh, dir.path().join("adapters"), None);
        Self { mesh, cache, dir }
    }

    /// Overwrites this node's one source directory, and imports it.
    async fn import(&self, weights: &[u8]) -> RegisteredAdapter {
        fs::write(self.dir.path().join(FILES[0]), "{}").unwrap();
        fs::write(self.dir.path().join(FILES[1]), weights).unwrap();
        self.try_import(self.dir.path()).await.unwrap()
    }

    async fn try_import(&self, source: &Path) -> Result<RegisteredAdapter, RpcError> {
        let model = ModelId::new("m").unwrap();
        self.cache.import(model, source.to_str().unwrap()).await
    }

    async fn fetch(&self, adapter: &RegisteredAdapter) -> Result<Vec<u8>, ControlError> {
        let dir = self
            .cache
            .fetch(adapter.digest.clone(), Some(adapter.clone()))
            .await?;
        Ok(fs::read(dir.join(FILES[1])).unwrap())
    }

    fn root(&self) -> PathBuf {
        self.dir.path().join("adapters")
    }

    fn copy_of(&self, adapter: &RegisteredAdapter) -> PathBuf {
        self.root().join(&adapter.digest)
    }
}

#[tokio::test]
async fn import_keeps_a_private_copy_of_only_the_two_files() {
    let node = TestNode::start(None).await;
    fs::write(node.dir.path().join("adapter_model.bin"), "pickle").unwrap();
    let first = node.import(b"first").await;
    assert!(is_on_demand(&versioned_name("a", &first.digest)));
    assert_eq!(node.import(b"first").await, first);
    assert_ne!(node.import(b"other").await.digest, first.digest);

    assert_eq!(node.fetch(&first).await.unwrap(), b"first");
    assert_eq!(fs::read_dir(node.copy_of(&first)).unwrap().count(), 2);
    let permissions = fs::metadata(node.root()).unwrap().permissions();
    assert_eq!(permissions.mode() & 0o777, 0o700);
}

#[tokio::test]
async fn invalid_source_is_explained_and_leaves_no_files() {
    let node = TestNode::start(None).await;
    let error = node.try_import(Path::new(".")).await.unwrap_err();
    assert!(error.message.contains("absolute"), "{error}");

    for (name, remedy) in [(FILES[0], "safe_serialization"), (FILES[1], "JSON object")] {
        fs::write(node.dir.path().join(name), "[]").unwrap();
        let error = node.try_import(node.dir.path()).await.unwrap_err();
        assert!(error.message.contains(remedy), "{error}");
    }
    assert_eq!(fs::read_dir(node.root()).unwrap().count(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn origin_streams_an_adapter_whose_source_was_overwritten() {
    let origin = TestNode::start(None).await;
    let worker = TestNode::start(Some(&origin)).await;
    let weights: Vec<u8> = (0..=250).cycle().take(9_000_000).collect();
    let adapter = origin.import(&weights).await;
    origin.import(b"other").await;

    assert!(worker.fetch(&adapter).await.unwrap() == weights);
    let escape = worker.cache.copy_peer("..", Some(adapter.origin)).await;
    assert!(escape.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_copy_is_never_returned_and_is_repaired_from_the_source() {
    let origin = TestNode::start(None).await;
    let worker = TestNode::start(Some(&origin)).await;
    let adapter = origin.import(b"first").await;
    fs::write(origin.copy_of(&adapter).join(FILES[1]), "wrong").unwrap();

    let source = origin.dir.path().join(FILES[1]);
    for node in [&worker, &origin] {
        fs::write(&source, "other").unwrap();
        assert!(node.fetch(&adapter).await.is_err());

        fs::write(&source, "first").unwrap();
        assert_eq!(node.fetch(&adapter).await.unwrap(), b"first");
    }
}

#[tokio::test]
async fn eviction_spares_recent_copies_and_those_registered_here() {
    let node = TestNode::start(None).await;
    let registered = node.import(b"first").await;
    let unused = node.import(b"other").await;
    node.fetch(&unused).await.unwrap();
    let mut desired = DesiredState::default();
    desired.adapters.insert("a".to_owned(), registered.clone());

    node.cache.evict(&desired, Instant::now());
    assert!(node.copy_of(&unused).exists());

    node.cache.evict(&desired, Instant::now() + DISK_RETENTION);
    assert!(node.copy_of(&registered).exists());
    assert!(!node.copy_of(&unused).exists());
    assert_eq!(node.fetch(&unused).await.unwrap(), b"other");
}

#[tokio::test]
async fn frozen_data_directories_give_every_adapter_and_the_weights() {
    let node = TestNode::start(None).await;
    for version in [0, 1] {
        let sample = starling_golden::stored_sample("data-dir", version);
        let path = sample.path().join("desired-state.json");
        let (state, is_writer) = DesiredStore::peek(&path).unwrap();
        let mut stored: serde_json::Value =
            serde_json::from_slice(&fs::read(path).unwrap()).unwrap();
        stored["state"]["aliases"] = serde_json::json!({});
        assert!(is_writer);
        assert_eq!(serde_json::to_value(&state).unwrap(), stored["state"]);
        assert_eq!(Vec::from_iter(state.adapters.keys()), ["law", "private"]);

        let cache = AdapterCache::new(&node.mesh, sample.path().join("adapters"), None);
        for (name, adapter) in &state.adapters {
            let dir = cache.fetch(adapter.digest.clone(), None).await.unwrap();
            let files = FILES.map(|file| fs::read_to_string(dir.join(file)).unwrap());
            assert_eq!(files, ["{}", name.as_str()]);
        }
    }
}
