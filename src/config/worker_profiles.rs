//! The file of `--worker-profiles`: the workers that other nodes may ask this one to start.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::path::Path;
use std::time::Duration;

use itertools::Itertools;
use serde::Deserialize;
use starling_actors::planner::launcher::{WorkerProfile, WorkerProfiles};
use starling_actors::worker::shared_devices::DEFAULT_MIN_STAY;
use starling_ids::NodeId;

use super::{ConfigError, ConfigFileError, Key, Settings, layers};

/// The launcher gives each worker its own value of these settings.
const RESERVED_SETTINGS: [Key; 8] = [
    Key::name,
    Key::roles,
    Key::data_dir,
    Key::key_file,
    Key::seeds,
    Key::python_socket,
    Key::worker_profiles,
    Key::shared_devices,
];
const MAX_WORKERS: usize = 64;
const DEFAULT_START_TIMEOUT: Duration = Duration::from_secs(1_800);

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
struct FileContents {
    #[serde(rename = "version")]
    _version: Option<u32>,
    #[serde(default)]
    gpus: Vec<toml::Value>,
    max_workers: Option<usize>,
    profiles: BTreeMap<String, ProfileTable>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct ProfileTable {
    gpus: Option<usize>,
    #[serde(default)]
    share_gpus: bool,
    min_stay_secs: Option<NonZeroU32>,
    start_timeout_secs: Option<NonZeroU32>,
    #[serde(default)]
    env: BTreeMap<String, String>,
    #[serde(default)]
    command: Vec<String>,
    #[serde(flatten)]
    settings: toml::Table,
}

pub(super) fn load(path: &Path) -> Result<WorkerProfiles, ConfigError> {
    let text = starling_platform::fs::read_text(path);
    let text =
        text.map_err(|error| ConfigError::File(path.into(), ConfigFileError::Read(error)))?;
    parse_file(path, &text)
}

fn parse_file(path: &Path, text: &str) -> Result<WorkerProfiles, ConfigError> {
    let invalid = |reason: String| ConfigError::WorkerProfiles(path.into(), reason);
    let unusable = |error| ConfigError::File(path.into(), error);
    // Only the text, and not the table, gives an error its line.
    layers::parse_versioned(text).map_err(unusable)?;
    let contents: FileContents =
        toml::from_str(text).map_err(|error| unusable(layers::syntax_error(text, &error)))?;

    let name = |gpu: &toml::Value| gpu.as_str().map_or_else(|| gpu.to_string(), str::to_owned);
    let gpus = contents.gpus.iter().map(name).collect_vec();
    if !gpus.iter().all_unique() {
        return Err(invalid("`gpus` must list each GPU once".to_owned()));
    }
    let sharing = contents.profiles.values().filter(|table| table.share_gpus);
    let room = (gpus.len() * sharing.count().max(1)).clamp(1, MAX_WORKERS);
    let max_workers = contents.max_workers.unwrap_or(room);
    if !(1..=MAX_WORKERS).contains(&max_workers) {
        return Err(invalid(format!("`max-workers` must be 1 to {MAX_WORKERS}")));
    }

    let mut profiles = BTreeMap::new();
    for (name, table) in contents.profiles {
        let profile = parse_profile(path, &name, table, gpus.len());
        let profile = profile.map_err(|error| invalid(format!("profile {name:?}: {error}")))?;
        profiles.insert(name, profile);
    }
    Ok(WorkerProfiles {
        gpus,
        max_workers,
        profiles,
    })
}

fn parse_profile(
    path: &Path,
    name: &str,
    mut table: ProfileTable,
    num_node_gpus: usize,
) -> Result<WorkerProfile, Box<dyn std::error::Error>> {
    if NodeId::new(name).is_err() {
        return Err(format!("the name must be {}", NodeId::rule()).into());
    }
    let num_gpus = table.gpus.unwrap_or(num_node_gpus.min(1));
    if num_gpus > num_node_gpus {
        return Err(
            format!("needs {num_gpus} GPUs, but the file's `gpus` lists {num_node_gpus}").into(),
        );
    }

    if table.share_gpus && num_gpus == 0 {
        return Err("`share-gpus` requires a GPU from the file's `gpus`".into());
    }
    let seconds = |secs: NonZeroU32| Duration::from_secs(secs.get().into());
    let min_stay = table.min_stay_secs.map_or(DEFAULT_MIN_STAY, seconds);

    if num_gpus == 0 && num_node_gpus > 0 {
        // The worker would otherwise see the GPUs of the others.
        table
            .env
            .entry("CUDA_VISIBLE_DEVICES".to_owned())
            .or_default();
    }

    let settings = layers::parse_table(&table.settings)?;
    if let Some((key, _)) = settings
        .iter()
        .find(|(key, _)| RESERVED_SETTINGS.contains(key))
    {
        return Err(format!("remove `{key}`, which the launcher sets").into());
    }
    let file = (path.into(), table.settings.to_string());
    let parsed = Settings::parse(&layers::merge(true, Some(file), &|_| None, &[])?)?;
    let names = parsed
        .served_model_name
        .ok_or("`served-model-name` is required")?;

    Ok(WorkerProfile {
        model: names.name,
        role: parsed.worker_role,
        num_gpus,
        min_stay: table.share_gpus.then_some(min_stay),
        start_timeout: table
            .start_timeout_secs
            .map_or(DEFAULT_START_TIMEOUT, seconds),
        drain_timeout: parsed.drain_timeout,
        settings: settings
            .into_iter()
            .filter(|(_, text)| !text.is_empty())
            .map(|(key, text)| (key.setting().env_var(), text))
            .collect(),
        env: table.env,
        command: table.command,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<WorkerProfiles, String> {
        parse_file("p.toml".as_ref(), text).map_err(|error| error.to_string())
    }

    #[test]
    fn each_gpu_has_room_for_a_worker_by_default() {
        let text = "gpus = [0, 'GPU-a']\n[profiles.a]\nserved-model-name = 'm'\ncommand = ['vllm']";
        let file = parse(text).unwrap();

        assert_eq!(
            (&file.gpus[..], file.max_workers),
            (&["0".into(), "GPU-a".into()][..], 2)
        );
        assert_eq!(file.profiles["a"].num_gpus, 1);
    }

    #[test]
    fn frozen_sample_opens_with_every_value() {
        let sample = starling_golden::stored_sample("worker-profiles", 1);
        let text = std::fs::read_to_string(sample.path().join("profiles.toml")).unwrap();

        for header in ["", "version = 1\n"] {
            let file = parse(&format!("{header}{text}")).unwrap();
            assert_eq!(file.gpus, ["0", "GPU-a"]);
            assert_eq!((file.max_workers, file.profiles.len()), (3, 1));

            let profile = &file.profiles["qwen"];
            assert_eq!(profile.model.to_string(), "m");
            assert_eq!(profile.num_gpus, 2);
            assert_eq!(profile.min_stay, Some(Duration::from_secs(4)));
            assert_eq!(profile.start_timeout, Duration::from_secs(5));
            assert_eq!(profile.drain_timeout, Duration::from_secs(6));
            assert_eq!(profile.command, ["vllm", "serve", "Qwen/Qwen3-8B"]);
            assert_eq!(profile.env["HF_HOME"], "/data/huggingface");
        }
    }

    #[test]
    fn later_version_is_refused_before_its_unknown_keys() {
        let error = parse("version = 2\nadded-later = 1").unwrap_err();
        assert!(error.contains("upgrade this node"), "{error}");
    }

    #[test]
    fn errors_name_the_profile_and_the_key() {
        for (line, expected) in [
            ("gpus = 1", "needs 1 GPUs"),
            ("share-gpus = true", "requires a GPU"),
            ("seeds = 'a:1'", "remove `seeds`"),
            ("worker = 1", "`workers`"),
            ("worker-role = 'x'", "worker-role = \"x\""),
        ] {
            let error =
                parse(&format!("[profiles.a]\nserved-model-name = 'm'\n{line}")).unwrap_err();
            assert!(
                error.contains("profile \"a\"") && error.contains(expected),
                "{error}"
            );
        }
        assert!(
            parse("[profiles.a]")
                .unwrap_err()
                .contains("`served-model-name` is required")
        );
    }
}
