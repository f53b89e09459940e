use std::collections::BTreeSet;
use std::fs;
use std::fs::File;
use std::path::Path;
use std::time::{Duration, SystemTime};

use tempfile::TempDir;

use super::*;

fn model_directory(config: &str, weights: &str) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("config.json"), config).unwrap();
    fs::write(directory.path().join("model.safetensors"), weights).unwrap();
    directory
}

/// Returns the digest and whether any file was read. Passes a time one hour ahead, because digests
/// of recently modified files are not cached.
fn digest(model: &TempDir, cache: Option<&Path>) -> (String, bool) {
    let later = SystemTime::now() + Duration::from_secs(3_600);
    let mut read = false;
    let digest = Checkpoint::list(model.path())
        .unwrap()
        .digest(cache, later, &mut |_| read = true)
        .unwrap();
    (digest, read)
}

#[test]
fn digest_covers_weights_and_config_but_not_location_or_trainer_state() {
    let original = digest(&model_directory("{}", "aaaa"), None);
    let copy = model_directory("{}", "aaaa");
    fs::write(copy.path().join("optimizer.pt"), "state").unwrap();
    assert_eq!(digest(&copy, None), original);
    assert_ne!(digest(&model_directory("{}", "aaab"), None), original);
    assert_ne!(
        digest(&model_directory(r#"{"rope_theta":5}"#, "aaaa"), None),
        original
    );
}

#[test]
fn cached_digest_is_reused_and_a_truncated_entry_is_ignored() {
    let model = model_directory("{}", "aaaa");
    let cache = tempfile::tempdir().unwrap();
    let (first, _) = digest(&model, Some(cache.path()));
    assert_eq!(digest(&model, Some(cache.path())), (first.clone(), false));
    for entry in fs::read_dir(cache.path()).unwrap() {
        fs::write(entry.unwrap().path(), "12").unwrap();
    }
    assert_eq!(digest(&model, Some(cache.path())), (first, true));
}

#[test]
fn overwrite_that_preserves_size_and_mtime_invalidates_the_cache() {
    let model = model_directory("{}", "aaaa");
    let cache = tempfile::tempdir().unwrap();
    let (before, _) = digest(&model, Some(cache.path()));
    let listing = Checkpoint::list(model.path()).unwrap();
    let weights = model.path().join("model.safetensors");
    let mtime = fs::metadata(&weights).unwrap().modified().unwrap();
    // File timestamps are coarse, so rewrite the file until its ctime changes.
    let detected = (0..1_000_000).any(|_| {
        fs::write(&weights, "bbbb").unwrap();
        File::options()
            .write(true)
            .open(&weights)
            .unwrap()
            .set_modified(mtime)
            .unwrap();
        listing.ensure_unchanged().is_err()
    });
    assert!(detected);
    assert_ne!(digest(&model, Some(cache.path())).0, before);
}

#[test]
fn freshly_written_files_are_not_cached() {
    let now = SystemTime::now();
    let model = model_directory("{}", "aaaa");
    let cache = tempfile::tempdir().unwrap();
    Checkpoint::list(model.path())
        .unwrap()
        .digest(Some(cache.path()), now, &mut |_| {})
        .unwrap();
    assert_eq!(fs::read_dir(cache.path()).unwrap().count(), 0);
}

#[test]
fn every_identity_field_changes_the_hash_seed() {
    let [model, other] = ["a", "b"].map(|name| ModelId::new(name).unwrap());
    let base = KvIdentity {
        model: &model,
        checkpoint: "",
        numerics: "",
        bundle_digest: "",
        revision: None,
    };

    let identities = [
        base,
        KvIdentity {
            model: &other,
            ..base
        },
        KvIdentity {
            checkpoint: "x",
            ..base
        },
        KvIdentity {
            numerics: "x",
            ..base
        },
        KvIdentity {
            bundle_digest: "x",
            ..base
        },
        KvIdentity {
            revision: Some("x"),
            ..base
        },
    ];

    let seeds: BTreeSet<_> = identities.iter().map(KvIdentity::hash_seed).collect();
    assert_eq!(seeds.len(), identities.len());
}

#[test]
fn digest_of_a_split_gguf_covers_every_shard() {
    let [original, retrained] = ["a", "b"].map(|weights| {
        let directory = tempfile::tempdir().unwrap();
        let first = directory.path().join("m-00001-of-00002.gguf");
        fs::write(&first, "metadata").unwrap();
        fs::write(directory.path().join("m-00002-of-00002.gguf"), weights).unwrap();
        Checkpoint::list(&first)
            .unwrap()
            .digest(None, SystemTime::now(), &mut |_| {})
            .unwrap()
    });
    assert_ne!(original, retrained);
}
