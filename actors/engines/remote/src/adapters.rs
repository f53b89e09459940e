//! Tracks the LoRA adapters that vLLM or SGLang lists in `/v1/models`.
//!
//! A name can be reloaded with other weights, so each adapter also has a digest, which is part of
//! its KV block hashes. The digest covers the adapter's files if this process can read them, and
//! otherwise its path.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, SystemTime};

use serde_json::Value;
use starling_engine::identity::Checkpoint;
use starling_ids::ModelId;
use starling_protocol::model::{LoraAdapters, hash_fields};

use crate::protocol::EngineProtocol;
use crate::task_context::TaskContext;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Space for one worker's adapters in its node's service discovery record.
const MAX_WORKER_BYTES: usize = 16 << 10;
/// Space for the adapters of all data-parallel ranks: a third of the record.
const MAX_NODE_BYTES: usize = 64 << 10;
/// Encoded size of an adapter's label, excluding the name.
const LABEL_OVERHEAD_BYTES: usize = 28;

/// The path of each adapter on the server, by name.
type AdapterPaths = BTreeMap<String, String>;

/// The adapters of one server process.
#[derive(Debug, Clone, Default)]
pub(crate) struct AdapterTracker {
    /// `None` before the first listing.
    paths: Option<AdapterPaths>,
    adapters: LoraAdapters,
}

impl AdapterTracker {
    /// Lists the server's adapters. Returns `None` if they are unchanged or the request fails.
    pub(crate) async fn poll(&mut self, context: &TaskContext) -> Option<LoraAdapters> {
        if !matches!(
            context.protocol,
            EngineProtocol::Vllm | EngineProtocol::Sglang
        ) {
            return None;
        }
        let Ok((200, body)) = context.client.get("/v1/models", REQUEST_TIMEOUT).await else {
            return None;
        };
        let paths = parse_listing(&serde_json::from_slice(&body).ok()?)?;
        if self.paths.as_ref() == Some(&paths) {
            return None;
        }
        let previous = self.clone();
        let num_ranks = context.expected.ranks.len();
        let hashing = tokio::task::spawn_blocking(move || previous.with_listing(paths, num_ranks));
        *self = hashing.await.ok()?;
        Some(self.adapters.clone())
    }

    /// Applies a listing. Blocks while new adapters are hashed. Known adapters keep their digest,
    /// because overwriting the files does not change the weights that the server has loaded.
    fn with_listing(self, paths: AdapterPaths, num_ranks: usize) -> Self {
        let max_bytes = MAX_WORKER_BYTES.min(MAX_NODE_BYTES / num_ranks);
        let previous_paths = self.paths.unwrap_or_default();
        let mut adapters = self.adapters;
        adapters.retain(|name, _| paths.get(name) == previous_paths.get(name));

        let label_bytes = |name: &String| name.len() + LABEL_OVERHEAD_BYTES;
        let mut total_bytes: usize = adapters.keys().map(label_bytes).sum();
        for (name, path) in &paths {
            if adapters.contains_key(name) {
                continue;
            }
            if let Err(error) = ModelId::new(name) {
                tracing::warn!(%error, "ignoring a LoRA adapter with an invalid name");
                continue;
            }

            total_bytes += label_bytes(name);
            if total_bytes > max_bytes {
                tracing::warn!(
                    listed = paths.len(),
                    advertised = adapters.len(),
                    "too many LoRA adapters to advertise; spread them over more servers"
                );
                break;
            }
            adapters.insert(name.clone(), digest_adapter(path));
        }

        Self {
            paths: Some(paths),
            adapters,
        }
    }
}

/// Extracts the adapters, which are the models with a `parent`.
fn parse_listing(listing: &Value) -> Option<AdapterPaths> {
    let parse_adapter = |model: &Value| {
        model["parent"].as_str()?;
        let path = model["root"].as_str().unwrap_or_default();
        Some((model["id"].as_str()?.to_owned(), path.to_owned()))
    };
    let models = listing["data"].as_array()?;
    Some(models.iter().filter_map(parse_adapter).collect())
}

fn digest_adapter(path: &str) -> String {
    let identity = digest_files(Path::new(path)).unwrap_or_else(|| {
        tracing::warn!(path, "cannot read the LoRA adapter, so changes to it go undetected; load new weights from a new path");
        path.to_owned()
    });
    format!("{:016x}", hash_fields([identity]) as u64)
}

fn digest_files(path: &Path) -> Option<String> {
    // A relative path is a Hugging Face ID or depends on the server's working directory.
    if !path.is_absolute() || !path.is_dir() {
        return None;
    }
    let files = Checkpoint::list(path)
        .ok()
        .filter(Checkpoint::has_weights)?;
    files.digest(None, SystemTime::now(), &mut |_| {}).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_follows_the_files_at_load_time() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name, text| std::fs::write(folder.path().join(name), text).unwrap();
        let listing = || [("law".to_owned(), folder.path().display().to_string())].into();
        write("adapter_model.safetensors", "old");
        let mut tracker = AdapterTracker::default().with_listing(listing(), 1);
        for file in ["adapter_model.safetensors", "adapter_config.json"] {
            let loaded = tracker.adapters.clone();
            write(file, "new");
            tracker = tracker.with_listing(listing(), 1);
            assert_eq!(tracker.adapters, loaded);
            let unloaded = tracker.with_listing(AdapterPaths::new(), 1);
            tracker = unloaded.with_listing(listing(), 1);
            assert_ne!(tracker.adapters, loaded, "{file}");
        }
    }

    #[test]
    fn excess_adapters_do_not_displace_advertised_ones() {
        let mut paths = AdapterPaths::from([("law".to_owned(), String::new())]);
        let tracker = AdapterTracker::default().with_listing(paths.clone(), 1);
        paths.extend((0..1_000).map(|index| (format!("{index:0100}"), String::new())));
        let adapters = tracker.with_listing(paths, 1).adapters;
        assert_eq!(adapters.len(), 128);
        assert!(adapters.contains_key("law"));
    }

    #[test]
    fn ranks_share_the_node_budget() {
        let paths = (0..1_000).map(|index| (format!("{index:0100}"), String::new()));
        let tracker = AdapterTracker::default().with_listing(paths.collect(), 64);
        assert_eq!(tracker.adapters.len(), 8);
    }
}
