//! Merges the configuration layers: defaults, file, environment and flags.
//!
//! Values stay unparsed and keep their source, so that errors can report where one was set.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::parsers::Parser;
use super::settings::{DefaultValue, SETTINGS, setting, suggest};
use super::{ConfigError, ConfigFileError, Key};

/// The layer that supplied a value, in increasing order of precedence.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub enum SettingSource {
    /// The built-in default.
    #[display("default")]
    Default,
    /// Derived from the command after `--`.
    #[display("engine command")]
    EngineCommand,
    /// A key of the configuration file.
    #[display("file {}", _0.display())]
    File(PathBuf),
    /// An environment variable.
    #[display("environment {_0}")]
    Environment(String),
    /// A flag or an argument.
    #[display("flag")]
    Flag,
}

/// An unparsed value and its source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SettingValue {
    /// The raw value. Lists are comma-separated.
    pub text: String,
    /// The layer that supplied the value.
    pub source: SettingSource,
}

/// Effective values by setting. A setting is absent if it is unset and has no fixed default.
pub type MergedSettings = BTreeMap<Key, SettingValue>;

/// Merges all layers. `file` holds the path and contents of the configuration file.
pub(super) fn merge(
    join: bool,
    file: Option<(PathBuf, String)>,
    env_var: &dyn Fn(&str) -> Option<String>,
    flags: &[(Key, String)],
) -> Result<MergedSettings, ConfigError> {
    let mut values = MergedSettings::new();
    let mut set = |key, text, source| values.insert(key, SettingValue { text, source });

    for setting in SETTINGS {
        if let DefaultValue::Fixed(text) = setting.default_value(join) {
            set(setting.key, text.to_owned(), SettingSource::Default);
        }
    }

    if let Some((path, text)) = file {
        let entries = parse_file(&text).map_err(|error| ConfigError::File(path.clone(), error))?;
        for (key, text) in entries {
            set(key, text, SettingSource::File(path.clone()));
        }
    }

    for setting in SETTINGS {
        let name = setting.env_var();
        if let Some(text) = env_var(&name) {
            set(setting.key, text, SettingSource::Environment(name));
        }
    }

    for (key, text) in flags {
        set(*key, text.clone(), SettingSource::Flag);
    }

    Ok(values)
}

/// Parses one setting. The error names the setting, its source and the valid values.
pub(super) fn parse_setting<T>(
    merged: &MergedSettings,
    key: Key,
    parser: &dyn Parser<Value = T>,
) -> Result<T, ConfigError> {
    let value = merged.get(&key);
    let text = value.map(|value| value.text.as_str());

    let parsed = text.map_or_else(|| parser.unset(), |text| parser.parse(text));
    parsed.ok_or_else(|| ConfigError::Value {
        key,
        text: format!("{:.120}", key.setting().redact(text.unwrap_or_default())),
        origin: value.map_or(SettingSource::Default, |value| value.source.clone()),
    })
}

/// Parses a TOML file into settings, rejecting unknown keys.
fn parse_file(text: &str) -> Result<Vec<(Key, String)>, ConfigFileError> {
    parse_table(&parse_versioned(text)?)
}

/// Returns the keys of a TOML file other than `version`. A file without that key has version 1.
pub(super) fn parse_versioned(text: &str) -> Result<toml::Table, ConfigFileError> {
    let mut table: toml::Table = text.parse().map_err(|error| syntax_error(text, &error))?;
    match table.remove("version") {
        None | Some(toml::Value::Integer(1)) => Ok(table),
        Some(_) => Err(ConfigFileError::Version),
    }
}

/// Names the line without quoting it, because it may hold a secret.
pub(super) fn syntax_error(text: &str, error: &toml::de::Error) -> ConfigFileError {
    let before = text.bytes().take(error.span().unwrap_or_default().start);
    let line = before.filter(|byte| *byte == b'\n').count() + 1;
    ConfigFileError::Syntax(line, error.message().to_owned())
}

pub(super) fn parse_table(table: &toml::Table) -> Result<Vec<(Key, String)>, ConfigFileError> {
    let mut values = Vec::with_capacity(table.len());
    for (name, value) in table {
        let setting = setting(name).ok_or_else(|| match suggest(name) {
            Some(suggestion) => ConfigFileError::MisspelledKey(name.clone(), suggestion),
            None => ConfigFileError::UnknownKey(name.clone()),
        })?;

        let text = match value {
            // Only `policy` may be a table. Its contents are validated later.
            toml::Value::Table(_) if setting.key == Key::policy => value.to_string(),
            _ => value_to_text(value).ok_or_else(|| {
                ConfigFileError::Type(name.clone(), value.type_str(), setting.key)
            })?,
        };
        values.push((setting.key, text));
    }

    Ok(values)
}

/// Converts a scalar or list to flag syntax. Returns `None` for tables and dates.
fn value_to_text(value: &toml::Value) -> Option<String> {
    match value {
        toml::Value::String(text) => Some(text.clone()),
        toml::Value::Integer(number) => Some(number.to_string()),
        toml::Value::Float(number) => Some(number.to_string()),
        toml::Value::Boolean(flag) => Some(flag.to_string()),
        toml::Value::Array(items) => {
            let items = items.iter().filter(|item| !item.is_array());
            let texts: Option<Vec<String>> = items.map(value_to_text).collect();
            Some(texts?.join(","))
        }
        toml::Value::Datetime(_) | toml::Value::Table(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn empty_env(_: &str) -> Option<String> {
        None
    }

    fn file(text: &str) -> Option<(PathBuf, String)> {
        Some(("/etc/starling.toml".into(), text.to_owned()))
    }

    #[test]
    fn precedence_is_flag_env_file_default() {
        let env = |name: &str| {
            (name == "STARLING_WORKERS" || name == "STARLING_KV_CACHE_MEMORY_MIB")
                .then(|| "5".to_owned())
        };

        let values = merge(
            false,
            file("workers = 4\nkv-cache-memory-mib = 64\nthreads = 3"),
            &env,
            &[(Key::workers, "6".into())],
        )
        .unwrap();

        assert_eq!(
            (
                values[&Key::workers].text.as_str(),
                &values[&Key::workers].source
            ),
            ("6", &SettingSource::Flag)
        );
        assert_eq!(
            values[&Key::kv_cache_memory_mib].source,
            SettingSource::Environment("STARLING_KV_CACHE_MEMORY_MIB".into())
        );
        assert_eq!(
            values[&Key::threads].source,
            SettingSource::File("/etc/starling.toml".into())
        );
        assert_eq!(
            values[&Key::max_num_waiting_seqs].source,
            SettingSource::Default
        );
        assert!(
            !values.contains_key(&Key::model),
            "derived settings must stay unset"
        );
    }

    #[test]
    fn frozen_sample_opens_with_every_value() {
        let sample = starling_golden::stored_sample("config", 1);
        let read = |name| std::fs::read_to_string(sample.path().join(name)).unwrap();
        let expected: BTreeMap<String, String> =
            serde_json::from_str(&read("values.json")).unwrap();

        for header in ["", "version = 1\n"] {
            let text = format!("{header}{}", read("starling.toml"));
            let merged = merge(false, file(&text), &empty_env, &[]).unwrap();
            crate::config::Config::from_layers(false, &merged).unwrap();

            let entries = parse_file(&text).unwrap();
            assert_eq!(entries.len(), expected.len());
            for (name, text) in &expected {
                let entry = (setting(name).unwrap().key, text.clone());
                assert!(entries.contains(&entry), "{name}");
            }
        }
    }

    #[test]
    fn later_version_is_refused_before_its_unknown_keys() {
        let error = parse_file("version = 2\nadded-later = 1").unwrap_err();
        assert!(error.to_string().contains("upgrade this node"), "{error}");
    }

    #[test]
    fn unknown_key_is_rejected_with_suggestion() {
        let error = merge(false, file("worker = 4"), &empty_env, &[])
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("`worker`") && error.contains("`workers`"),
            "{error}"
        );
        let error = merge(false, file("[engine]\nkind = 1"), &empty_env, &[])
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("`engine`") && error.contains("table"),
            "{error}"
        );
    }

    #[test]
    fn syntax_error_names_the_line_without_quoting_it() {
        let text = "workers = 1\nhub-endpoint = \"https://user:secret@host";
        let error = merge(false, file(text), &empty_env, &[])
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("line 2") && !error.contains("secret"),
            "{error}"
        );
    }

    #[test]
    fn policy_table_is_serialized_inline() {
        let text = "[policy]\nscorers = [{ name = \"dynamo\", prefill = 2 }]";
        let values = merge(false, file(text), &empty_env, &[]).unwrap();
        let line = &values[&Key::policy].text;
        assert!(
            line.starts_with('{') && !line.contains('\n') && line.contains("prefill = 2"),
            "{line}"
        );
        assert!(
            merge(false, file("[workers]\na = 1"), &empty_env, &[])
                .unwrap_err()
                .to_string()
                .contains("table")
        );
    }

    #[test]
    fn lists_are_joined() {
        let values = merge(
            true,
            file("role = [\"router\", \"gateway\"]"),
            &empty_env,
            &[],
        )
        .unwrap();
        assert_eq!(values[&Key::roles].text, "router,gateway");
    }
}
