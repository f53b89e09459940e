//! The settings that an engine's command after `--` depends on, and those that it completes.

use starling_backend_remote::{GroupOptions, LaunchSetting, LaunchSettings};
use strum::VariantArray;

use crate::config::layers::parse_setting;
use crate::config::parsers::{
    Bytes, CONNECTOR_MODES, GROUP_NAME, GROUP_RANK, GROUP_SIZE, Optional,
};
use crate::config::settings::setting;
use crate::config::{ConfigError, Key, MergedSettings, SettingSource, SettingValue, require};
use starling_managed_engine::LaunchOptions;

/// Parses only what a launch needs, because the other settings are not complete yet.
pub(crate) fn launch_options(merged: &MergedSettings) -> Result<LaunchOptions, ConfigError> {
    let explicit = |&setting: &LaunchSetting| {
        let value = merged.get(&key_of(setting))?;
        (value.source != SettingSource::Default).then(|| (setting, value.text.clone()))
    };

    Ok(LaunchOptions {
        settings: LaunchSetting::VARIANTS
            .iter()
            .filter_map(explicit)
            .collect(),
        connector: parse_setting(merged, Key::kv_connector, &CONNECTOR_MODES)?,
        host_bytes: parse_setting(merged, Key::kv_host_size, &Bytes(0..=u64::MAX))?,
        group: group_options(merged)?,
    })
}

/// Adds the settings that a launch has derived from the engine's command.
pub(crate) fn add_launch_settings(merged: &mut MergedSettings, launch: &LaunchSettings) {
    for (&setting, text) in launch {
        let derived = SettingValue {
            text: text.clone(),
            source: SettingSource::EngineCommand,
        };
        let value = merged.entry(key_of(setting)).or_insert(derived.clone());
        if value.source == SettingSource::Default {
            *value = derived;
        }
    }
}

fn key_of(launch_setting: LaunchSetting) -> Key {
    let setting = setting(&launch_setting.to_string());
    setting.expect("a launch setting is named after a flag").key
}

fn group_options(merged: &MergedSettings) -> Result<Option<GroupOptions>, ConfigError> {
    let name = parse_setting(merged, Key::engine_group, &Optional(GROUP_NAME))?;
    let size = parse_setting(merged, Key::engine_group_size, &Optional(GROUP_SIZE))?;
    let rank = parse_setting(merged, Key::engine_group_rank, &Optional(GROUP_RANK))?;

    match (name, size, rank) {
        (None, None, None) => Ok(None),
        (Some(name), Some(size), rank) => {
            require(
                rank.is_none_or(|rank| rank < size),
                "--engine-group-rank must be less than --engine-group-size",
            )?;
            Ok(Some(GroupOptions { name, size, rank }))
        }
        _ => Err(ConfigError::Constraint(
            "an engine group requires both --engine-group NAME and --engine-group-size N",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::layers::merge;

    fn merged(flags: &[(Key, &str)]) -> MergedSettings {
        let flags = Vec::from_iter(flags.iter().map(|&(key, text)| (key, text.to_owned())));
        merge(false, None, &|_| None, &flags).unwrap()
    }

    #[test]
    fn launch_replaces_defaults_but_not_flags() {
        let mut merged = merged(&[(Key::model, "a/b")]);
        let mut launch = launch_options(&merged).unwrap().settings;
        assert_eq!(launch, [(LaunchSetting::Model, "a/b".to_owned())].into());

        launch.insert(LaunchSetting::KvEvents, "off".to_owned());
        add_launch_settings(&mut merged, &launch);

        assert_eq!(merged[&Key::kv_events].text, "off");
        assert_eq!(merged[&Key::model].source, SettingSource::Flag);
    }

    #[test]
    fn group_needs_a_size_that_exceeds_the_rank() {
        let group = [
            (Key::engine_group, "g"),
            (Key::engine_group_size, "2"),
            (Key::engine_group_rank, "2"),
        ];
        for (flags, remedy) in [(&group[..1], "requires both"), (&group, "less than")] {
            let error = launch_options(&merged(flags)).unwrap_err().to_string();
            assert!(error.contains(remedy), "{error}");
        }
    }
}
