//! Tracks the LoRA adapters that a server lists in `/v1/models`.
//!
//! A name can be reloaded with other weights, so each adapter also has a digest, which is part of
//! its KV block hashes. The digest covers the adapter's files if this process can read them, and
//! otherwise its path.
//!
//! Once the files of a loaded adapter change, the server may hold either content: the listing does
//! not show a reload, and vLLM reads an evicted adapter again. Until a load is seen, the adapter has
//! a random digest and its blocks are not reused.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use serde_json::Value;
use starling_engine::identity::Checkpoint;
use starling_ids::ModelId;
use starling_kv_connector::{AdapterLoad, StateReport};
use starling_protocol::adapters::split_versioned;
use starling_protocol::model::hash_fields;

use crate::shared::checkpoint_identity::is_unmodified;
use crate::shared::state::Adapter;

/// Space for one worker's adapters in its node's service discovery record.
const MAX_WORKER_BYTES: usize = 16 << 10;
/// Space for the adapters of all data-parallel ranks: a third of the record.
const MAX_NODE_BYTES: usize = 64 << 10;
/// Encoded size of an adapter in the worker's status, excluding the name.
const ADAPTER_OVERHEAD_BYTES: usize = 28;

/// The path of each adapter on the server, by name.
pub(super) type AdapterPaths = BTreeMap<String, PathBuf>;

/// The adapters of one server process.
#[derive(Debug, Default)]
pub(super) struct AdapterTracker {
    paths: AdapterPaths,
    adapters: BTreeMap<String, (AdapterLoad, Adapter)>,
    /// Renewed whenever an adapter leaves, because its blocks stay in the server's cache.
    cache_epoch: u64,
}

impl AdapterTracker {
    pub(super) fn adapters(&self) -> BTreeMap<String, Adapter> {
        let entries = self.adapters.iter();
        entries
            .map(|(name, (_, adapter))| (name.clone(), adapter.clone()))
            .collect()
    }

    /// Applies a listing, or the previous one if there is none. Blocks while files are read.
    pub(super) fn update(
        &mut self,
        listing: Option<AdapterPaths>,
        report: Option<&StateReport>,
        num_ranks: usize,
    ) {
        let names = match listing.filter(|paths| *paths != self.paths) {
            Some(paths) => {
                self.paths = paths;
                self.select_advertised(num_ranks)
            }
            None => self.adapters.keys().cloned().collect(),
        };
        let find_load = |name: String| {
            let reported = report.and_then(|report| report.adapters.get(&name));
            let load = reported
                .cloned()
                .unwrap_or_else(|| listed_load(&self.paths[&name]));
            (name, load)
        };
        let loads: BTreeMap<_, _> = names.into_iter().map(find_load).collect();

        let num_before = self.adapters.len();
        self.adapters
            .retain(|name, (load, _)| loads.get(name) == Some(load));
        if self.adapters.len() < num_before {
            self.cache_epoch = rand::random();
        }

        for (name, load) in loads {
            if let Some((_, digest)) = split_versioned(&name) {
                // The files never change, so the blocks of earlier loads stay valid.
                let adapter = Adapter {
                    digest: digest.to_owned(),
                    cache_epoch: Some(0),
                    files: None,
                };
                self.adapters.insert(name, (load, adapter));
            } else if let Some((_, adapter)) = self.adapters.get_mut(&name) {
                check_files(adapter, &load.files.path);
            } else {
                let adapter = identify(&load, self.cache_epoch);
                self.adapters.insert(name, (load, adapter));
            }
        }
    }

    /// Returns the listed names that fit in the discovery record. Advertised ones keep their place.
    fn select_advertised(&self, num_ranks: usize) -> Vec<String> {
        let max_bytes = MAX_WORKER_BYTES.min(MAX_NODE_BYTES / num_ranks);
        let mut names: Vec<_> = self.paths.keys().cloned().collect();
        names.sort_by_key(|name| !self.adapters.contains_key(name));

        let mut total_bytes = 0;
        names.retain(|name| {
            if let Err(error) = ModelId::new(name) {
                tracing::warn!(%error, "ignoring a LoRA adapter with an invalid name");
                return false;
            }
            total_bytes += name.len() + ADAPTER_OVERHEAD_BYTES;
            total_bytes <= max_bytes
        });

        if total_bytes > max_bytes {
            tracing::warn!(
                listed = self.paths.len(),
                advertised = names.len(),
                "too many LoRA adapters to advertise; spread them over more servers"
            );
        }
        names
    }
}

/// Extracts the adapters, which are the models with a `parent`.
pub(super) fn parse_listing(listing: &Value) -> Option<AdapterPaths> {
    let parse_adapter = |model: &Value| {
        model["parent"].as_str()?;
        let path = model["root"].as_str().unwrap_or_default();
        Some((model["id"].as_str()?.to_owned(), path.into()))
    };
    let models = listing["data"].as_array()?;
    Some(models.iter().filter_map(parse_adapter).collect())
}

/// Describes a load of which only the path is known.
fn listed_load(path: &Path) -> AdapterLoad {
    let mut load = AdapterLoad::default();
    load.files.path = path.to_owned();
    load
}

fn identify(load: &AdapterLoad, cache_epoch: u64) -> Adapter {
    let path = &load.files.path;
    let replacement = load.is_replacement.then_some(load.serial);
    let files = list_files(path);

    let digest = match &files {
        Some(files) => digest_files(files).filter(|_| is_unmodified(&load.files)),
        None => {
            tracing::warn!(path = %path.display(), "cannot read the LoRA adapter, so only its path identifies it; load new weights from a new path");
            Some(shorten(&format!(
                "{} {:?} {replacement:?}",
                path.display(),
                load.files.stats
            )))
        }
    };
    match digest {
        Some(digest) => Adapter {
            digest,
            cache_epoch: Some(replacement.unwrap_or(cache_epoch)),
            files,
        },
        None => unidentified(path, files),
    }
}

/// Gives up the adapter's identity if its files have other contents. Deleted files cannot be loaded.
fn check_files(adapter: &mut Adapter, path: &Path) {
    let files = list_files(path);
    let is_intact = files == adapter.files
        || files
            .as_deref()
            .is_none_or(|files| digest_files(files).as_ref() == Some(&adapter.digest));

    if is_intact {
        adapter.files = files;
    } else {
        *adapter = unidentified(path, files);
    }
}

fn unidentified(path: &Path, files: Option<Arc<Checkpoint>>) -> Adapter {
    tracing::warn!(path = %path.display(), "the files of a loaded LoRA adapter changed, so its KV blocks are not reused; unload the adapter and load it again");
    Adapter {
        digest: format!("{:016x}", rand::random::<u64>()),
        cache_epoch: None,
        files,
    }
}

fn list_files(path: &Path) -> Option<Arc<Checkpoint>> {
    // A relative path is a Hugging Face ID or depends on the server's working directory.
    if !path.is_absolute() || !path.is_dir() {
        return None;
    }
    let files = Checkpoint::list(path).ok();
    files.filter(Checkpoint::has_weights).map(Arc::new)
}

fn digest_files(files: &Checkpoint) -> Option<String> {
    let digest = files.digest(None, SystemTime::now(), &mut |_| {}).ok()?;
    Some(shorten(&digest))
}

fn shorten(identity: &str) -> String {
    format!("{:016x}", hash_fields([identity]) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEIGHTS: &str = "adapter_model.safetensors";

    fn poll(tracker: &mut AdapterTracker, path: &Path, report: Option<&StateReport>) -> Adapter {
        tracker.update(
            Some([("law".to_owned(), path.to_owned())].into()),
            report,
            1,
        );
        tracker.adapters()["law"].clone()
    }

    #[test]
    fn overwritten_adapter_shares_no_blocks_until_it_is_loaded_again() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();
        std::fs::write(path.join(WEIGHTS), "old").unwrap();
        let mut tracker = AdapterTracker::default();

        for file in [WEIGHTS, "adapter_config.json"] {
            let loaded = poll(&mut tracker, path, None);
            std::fs::write(path.join(file), "newer").unwrap();
            let overwritten = poll(&mut tracker, path, None);
            assert_ne!(overwritten.digest, loaded.digest, "{file}");
            assert_eq!(overwritten.cache_epoch, None);

            tracker.update(Some(AdapterPaths::new()), None, 1);
            let reloaded = poll(&mut tracker, path, None);
            assert_ne!(reloaded.digest, loaded.digest, "{file}");
            assert!(reloaded.cache_epoch.is_some() && reloaded.cache_epoch != loaded.cache_epoch);
        }
    }

    #[test]
    fn deleting_and_restoring_the_files_changes_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path();
        std::fs::write(path.join(WEIGHTS), "old").unwrap();
        let mut tracker = AdapterTracker::default();
        let digest = poll(&mut tracker, path, None).digest;

        std::fs::remove_file(path.join(WEIGHTS)).unwrap();
        assert_eq!(poll(&mut tracker, path, None).digest, digest);
        std::fs::write(path.join(WEIGHTS), "old").unwrap();
        assert_eq!(poll(&mut tracker, path, None).digest, digest);
    }

    #[test]
    fn reported_replacement_of_an_unreadable_adapter_has_a_new_digest() {
        let path = Path::new("org/law");
        let mut tracker = AdapterTracker::default();
        let first = poll(&mut tracker, path, None);

        let mut report = StateReport::default();
        let load = AdapterLoad {
            serial: 2,
            is_replacement: true,
            ..listed_load(path)
        };
        report.adapters.insert("law".to_owned(), load);
        assert_ne!(poll(&mut tracker, path, Some(&report)).digest, first.digest);
    }

    fn many_adapters() -> AdapterPaths {
        (0..1_000)
            .map(|index| (format!("{index:0100}"), PathBuf::new()))
            .collect()
    }

    #[test]
    fn excess_adapters_do_not_displace_advertised_ones() {
        let mut tracker = AdapterTracker::default();
        poll(&mut tracker, Path::new(""), None);

        let mut paths = many_adapters();
        paths.extend(tracker.paths.clone());
        tracker.update(Some(paths), None, 1);
        assert_eq!(tracker.adapters.len(), 128);
        assert!(tracker.adapters.contains_key("law"));
    }

    #[test]
    fn ranks_share_the_node_budget() {
        let mut tracker = AdapterTracker::default();
        tracker.update(Some(many_adapters()), None, 64);
        assert_eq!(tracker.adapters.len(), 8);
    }
}
