//! Reads the flags that the user gave to an engine, without knowing the engine's full grammar.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use super::config_file::ConfigFile;

/// Engine flags in increasing order of precedence. Not `Debug`, because values include API keys.
#[derive(Default)]
pub(crate) struct EngineFlags(Vec<Flag>);

struct Flag {
    /// The name without leading dashes, and with dashes instead of underscores.
    name: String,
    /// The part after the dot in vLLM's `--name.field VALUE` syntax.
    field: Option<String>,
    values: Vec<String>,
}

impl EngineFlags {
    /// Parses `--name VALUE...` and `--name=VALUE`.
    pub(crate) fn parse(args: &[String]) -> Self {
        let mut flags = Self::default();
        for arg in args {
            if !arg.starts_with('-') {
                flags.push_value(arg);
            } else if let Some((name, value)) = arg.split_once('=') {
                flags.push_flag(name);
                flags.push_value(value);
            } else {
                flags.push_flag(arg);
            }
        }
        flags
    }

    /// Adds the entries of an engine's `--config` file, which the command line overrides.
    pub(crate) fn add_file(&mut self, file: &ConfigFile) {
        let mut flags = Self::default();
        for (name, values) in file.flags() {
            flags.push_flag(&name);
            // vLLM's optional flags take `None` for no value.
            for value in values.iter().filter(|value| *value != "None") {
                flags.push_value(value);
            }
        }
        self.0.splice(0..0, flags.0);
    }

    /// Adds a value with the highest precedence.
    pub(crate) fn add_override(&mut self, name: &str, value: &str) {
        self.push_flag(name);
        self.push_value(value);
    }

    /// Adds a value with the lowest precedence.
    pub(crate) fn add_default(&mut self, name: &str, value: &str) {
        self.add_override(name, value);
        self.0.rotate_right(1);
    }

    /// Whether the flag is present. Its `--no-` form does not count.
    pub(crate) fn contains(&self, name: &str) -> bool {
        self.0.iter().any(|flag| flag.name == name)
    }

    /// Whether the flag appears as `--name.field`, which makes vLLM ignore its other occurrences.
    pub(crate) fn has_fields(&self, name: &str) -> bool {
        let mut flags = self.0.iter();
        flags.any(|flag| flag.name == name && flag.field.is_some())
    }

    /// Returns the last setting of a boolean flag, which its `--no-` form or `false` turns off.
    pub(crate) fn switch(&self, name: &str) -> Option<bool> {
        let mut flags = self.0.iter();
        let flag = flags.rfind(|flag| flag.name.trim_start_matches("no-") == name)?;
        let value = flag.values.first();
        let is_false = value.is_some_and(|value| matches!(&*value.to_lowercase(), "false" | "0"));
        Some((flag.name == name) != is_false)
    }

    /// Returns the first value of the last flag that has any of `names`.
    pub(crate) fn value(&self, names: &[&str]) -> Option<&str> {
        let flag = self.0.iter().rfind(|flag| names.contains(&&*flag.name))?;
        flag.values.first().map(String::as_str)
    }

    /// Returns every value of the flags that have any of `names`.
    pub(crate) fn values(&self, names: &[&str]) -> impl Iterator<Item = &String> {
        let flags = self.0.iter().filter(|flag| names.contains(&&*flag.name));
        flags.flat_map(|flag| &flag.values)
    }

    /// Parses a flag whose value is a JSON object. Invalid JSON is treated as an empty object.
    pub(crate) fn object(&self, name: &str) -> Value {
        let mut object = Map::new();
        let has_fields = self.has_fields(name);
        let applies = |flag: &&Flag| flag.name == name && flag.field.is_some() == has_fields;
        for flag in self.0.iter().filter(applies) {
            let text = flag.values.first().map_or("", String::as_str);
            match &flag.field {
                None => object = serde_json::from_str(text).unwrap_or_default(),
                Some(field) => {
                    object.insert(field.clone(), text.parse().unwrap_or_else(|_| text.into()));
                }
            }
        }
        object.into()
    }

    /// Lists the flags other than `excluded` in a form that does not depend on their order.
    pub(crate) fn canonical(&self, excluded: &[&str]) -> Value {
        let flags = self.0.iter();
        let flags = flags.filter(|flag| !excluded.contains(&&*flag.name));
        let last: BTreeMap<_, _> = flags
            .map(|flag| ((&flag.name, &flag.field), &flag.values))
            .collect();
        json!(Vec::from_iter(last))
    }

    fn push_flag(&mut self, text: &str) {
        let (name, field) = text.split_once('.').unzip();
        self.0.push(Flag {
            name: name
                .unwrap_or(text)
                .trim_start_matches('-')
                .replace('_', "-"),
            field: field.map(str::to_owned),
            values: Vec::new(),
        });
    }

    fn push_value(&mut self, value: &str) {
        if let Some(flag) = self.0.last_mut().filter(|_| !value.is_empty()) {
            flag.values.push(value.to_owned());
        }
    }
}
