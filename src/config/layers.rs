//! Merges the configuration layers: defaults, file, environment and flags.
//!
//! Values stay unparsed and keep their source, so that [`super::parse`] can report where an invalid
//! one was set.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::ConfigError;
use super::settings::{SETTINGS, Setting, env_var_name, setting, suggest};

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

/// Effective values by setting name. A setting is absent if it is unset and has no fixed default.
pub type MergedSettings = BTreeMap<&'static str, SettingValue>;

/// Merges all layers. `file` holds the path and contents of the configuration file. Empty
/// environment variables count as unset.
pub(super) fn merge(
    join: bool,
    file: Option<(PathBuf, String)>,
    env_var: &dyn Fn(&str) -> Option<String>,
    flags: &[(&'static str, String)],
) -> Result<MergedSettings, ConfigError> {
    let mut values = MergedSettings::new();
    let mut set = |name, text, source| values.insert(name, SettingValue { text, source });
    for setting in SETTINGS {
        if let Some(text) = setting.default_value(join) {
            set(setting.name, text.to_owned(), SettingSource::Default);
        }
    }
    if let Some((path, text)) = file {
        for (setting, text) in parse_file(&path, &text)? {
            set(setting.name, text, SettingSource::File(path.clone()));
        }
    }
    for setting in SETTINGS {
        let mut defined = setting.names().map(env_var_name).filter_map(|name| {
            let text = env_var(&name).filter(|text| !text.is_empty())?;
            Some((name, text))
        });
        let Some((name, text)) = defined.next() else {
            continue;
        };
        if let Some((alias, _)) = defined.find(|(_, other)| *other != text) {
            return Err(ConfigError::Invalid(format!(
                "{name} conflicts with its alias {alias}; unset {alias}"
            )));
        }
        set(setting.name, text, SettingSource::Environment(name));
    }
    for (name, text) in flags {
        let name = setting(name).map_or(*name, |definition| definition.name);
        set(name, text.clone(), SettingSource::Flag);
    }
    Ok(values)
}

/// Parses a TOML file into settings, rejecting unknown keys.
fn parse_file(path: &Path, text: &str) -> Result<Vec<(&'static Setting, String)>, ConfigError> {
    let malformed = |reason: String| ConfigError::File {
        path: path.to_owned(),
        reason,
    };
    let table: toml::Table = text
        .parse()
        .map_err(|e: toml::de::Error| malformed(e.to_string().trim_end().to_owned()))?;
    let mut values = Vec::with_capacity(table.len());
    for (key, value) in &table {
        let Some(definition) = setting(key) else {
            let hint = suggest(key).map_or_else(
                || "`starling config` lists all keys".to_owned(),
                |suggestion| format!("did you mean `{suggestion}`?"),
            );
            return Err(malformed(format!("unknown key `{key}`: {hint}")));
        };
        if key != definition.name && table.contains_key(definition.name) {
            return Err(malformed(format!(
                "`{}` conflicts with its alias `{key}`; remove `{key}`",
                definition.name
            )));
        }
        let text = match value {
            // Only `policy` may be a table. Its contents are validated later.
            toml::Value::Table(_) if definition.name == "policy" => Some(value.to_string()),
            _ => value_to_text(value),
        };
        let text = text.ok_or_else(|| {
            let kind = value.type_str();
            let rule = definition.rule;
            malformed(format!("key `{key}` is a {kind}; it must be {rule}"))
        })?;
        values.push((definition, text));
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
            &[("workers", "6".into())],
        )
        .unwrap();
        assert_eq!(
            (values["workers"].text.as_str(), &values["workers"].source),
            ("6", &SettingSource::Flag)
        );
        assert_eq!(
            values["kv-cache-memory-mib"].source,
            SettingSource::Environment("STARLING_KV_CACHE_MEMORY_MIB".into())
        );
        assert_eq!(
            values["threads"].source,
            SettingSource::File("/etc/starling.toml".into())
        );
        assert_eq!(
            values["max-num-waiting-seqs"].source,
            SettingSource::Default
        );
        assert!(
            !values.contains_key("model"),
            "derived settings must stay unset"
        );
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
    fn policy_table_is_serialized_inline() {
        let text = "[policy]\nscorers = [\"latency\", { name = \"load\", weight = 2 }]\n[policy.picker]\nname = \"softmin\"";
        let values = merge(false, file(text), &empty_env, &[]).unwrap();
        let line = &values["policy"].text;
        assert!(
            line.starts_with('{') && !line.contains('\n') && line.contains("weight = 2"),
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
    fn lists_are_joined_and_empty_variables_ignored() {
        let empty = |_: &str| Some(String::new());
        let values = merge(true, file("role = [\"router\", \"gateway\"]"), &empty, &[]).unwrap();
        assert_eq!(values["role"].text, "router,gateway");
    }

    #[test]
    fn aliases_work_in_every_layer() {
        for setting in SETTINGS {
            for alias in setting.aliases() {
                let env = |name: &str| (name == env_var_name(alias)).then(|| "77".to_owned());
                for values in [
                    merge(false, file(&format!("{alias} = 77")), &empty_env, &[]),
                    merge(false, None, &env, &[]),
                    merge(false, None, &empty_env, &[(alias, "77".into())]),
                ] {
                    assert_eq!(values.unwrap()[setting.name].text, "77", "{alias}");
                }
            }
        }
    }

    #[test]
    fn conflicting_name_and_alias_are_rejected() {
        let alias = setting("max-num-seqs").unwrap().aliases().next().unwrap();
        let both_keys = file(&format!("max-num-seqs = 1\n{alias} = 2"));
        let distinct_values = |name: &str| Some(name.to_owned());
        for result in [
            merge(false, both_keys, &empty_env, &[]),
            merge(false, None, &distinct_values, &[]),
        ] {
            assert!(
                result
                    .unwrap_err()
                    .to_string()
                    .contains("conflicts with its alias")
            );
        }
    }
}
