//! Typed access to the settings of a policy component.
//!
//! Errors name the key and its valid values. Unknown keys are rejected so that a typo cannot
//! silently leave a default in effect.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use starling_ids::suggest;
use thiserror::Error;

/// A value of a TOML or JSON document.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Value {
    /// `true` or `false`.
    Bool(bool),
    /// An integer.
    Int(i64),
    /// A floating-point number.
    Float(f64),
    /// A string.
    String(String),
    /// A list.
    List(Vec<Value>),
    /// A table.
    Table(Table),
}

/// Keys and their values.
pub type Table = BTreeMap<String, Value>;

impl Value {
    fn kind(&self) -> &'static str {
        match self {
            Self::Bool(_) => "a boolean",
            Self::Int(_) | Self::Float(_) => "a number",
            Self::String(_) => "a string",
            Self::List(_) => "a list",
            Self::Table(_) => "a table",
        }
    }
}

/// An invalid policy configuration.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{key}: {reason}")]
pub struct PolicyError {
    /// The full key path, such as `policy.scorers[1].weight`.
    pub key: String,
    /// The problem and the expected value.
    pub reason: String,
}

impl PolicyError {
    /// Creates an error for `key`.
    pub fn new(key: impl Into<String>, reason: impl Into<String>) -> Self {
        Self {
            key: key.into(),
            reason: reason.into(),
        }
    }

    /// Creates an error for an unknown name, with suggestions and the list of valid names.
    pub fn unknown<'a>(
        key: impl Into<String>,
        kind: &str,
        name: &str,
        known: impl Iterator<Item = &'a str> + Clone,
    ) -> Self {
        let similar = suggest::similar(name, known.clone());
        let suggestion = if similar.is_empty() {
            String::new()
        } else {
            format!("did you mean {}? ", similar.join(" or "))
        };
        let known = known.collect::<Vec<_>>().join(", ");
        let truncated: String = name.chars().take(80).collect();
        Self::new(
            key,
            format!("unknown {kind} {truncated:?}; {suggestion}expected one of: {known}"),
        )
    }
}

/// The settings of one component. Getters consume keys, and [`Self::finish`] rejects any that
/// remain.
#[derive(Debug, Clone)]
pub struct Params {
    path: String,
    remaining: Table,
    known_keys: Vec<&'static str>,
}

impl Params {
    /// Wraps the table found at `path`, such as `policy.picker`.
    pub fn new(path: impl Into<String>, table: Table) -> Self {
        Self {
            path: path.into(),
            remaining: table,
            known_keys: Vec::new(),
        }
    }

    /// Returns the table's key path.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Takes a number, or `default` if the key is absent.
    ///
    /// # Errors
    /// Fails if the value is not a number in `range`.
    pub fn number(
        &mut self,
        key: &'static str,
        range: RangeInclusive<f64>,
        default: f64,
    ) -> Result<f64, PolicyError> {
        let expected = format!("a number from {} to {}", range.start(), range.end());
        let number = match self.take(key) {
            None => return Ok(default),
            Some(Value::Float(number)) => number,
            Some(Value::Int(number)) => number as f64,
            Some(other) => return Err(self.invalid_value(key, &other, &expected)),
        };
        if range.contains(&number) {
            return Ok(number);
        }
        Err(self.invalid_value(key, &Value::Float(number), &expected))
    }

    /// Takes an integer, or `default` if the key is absent.
    ///
    /// # Errors
    /// Fails if the value is not an integer in `range`.
    pub fn integer(
        &mut self,
        key: &'static str,
        range: RangeInclusive<u32>,
        default: u32,
    ) -> Result<u32, PolicyError> {
        let expected = format!("an integer from {} to {}", range.start(), range.end());
        match self.take(key) {
            None => Ok(default),
            Some(Value::Int(number)) => u32::try_from(number)
                .ok()
                .filter(|number| range.contains(number))
                .ok_or_else(|| self.invalid_value(key, &Value::Int(number), &expected)),
            Some(other) => Err(self.invalid_value(key, &other, &expected)),
        }
    }

    /// Takes a boolean, or `false` if the key is absent.
    ///
    /// # Errors
    /// Fails if the value is not a boolean.
    pub fn boolean(&mut self, key: &'static str) -> Result<bool, PolicyError> {
        match self.take(key) {
            None => Ok(false),
            Some(Value::Bool(flag)) => Ok(flag),
            Some(other) => Err(self.invalid_value(key, &other, "true or false")),
        }
    }

    /// Takes an optional string.
    ///
    /// # Errors
    /// Fails if the value is not a string.
    pub fn string(&mut self, key: &'static str) -> Result<Option<String>, PolicyError> {
        match self.take(key) {
            None => Ok(None),
            Some(Value::String(text)) => Ok(Some(text)),
            Some(other) => Err(self.invalid_value(key, &other, "a string")),
        }
    }

    /// Takes an optional value of any type.
    pub fn take(&mut self, key: &'static str) -> Option<Value> {
        self.known_keys.push(key);
        self.remaining.remove(key)
    }

    /// Creates an error for a key of this table.
    pub fn error(&self, key: &str, reason: impl Into<String>) -> PolicyError {
        PolicyError::new(format!("{}.{key}", self.path), reason)
    }

    /// Checks that all keys were consumed.
    ///
    /// # Errors
    /// Fails on the first unknown key.
    pub fn finish(self) -> Result<(), PolicyError> {
        let Some(key) = self.remaining.keys().next() else {
            return Ok(());
        };
        let path = format!("{}.{key}", self.path);
        if self.known_keys.is_empty() {
            return Err(PolicyError::new(path, "this component has no settings"));
        }
        let known = self.known_keys.iter().copied();
        Err(PolicyError::unknown(path, "setting", key, known))
    }

    fn invalid_value(&self, key: &str, value: &Value, expected: &str) -> PolicyError {
        let actual = match value {
            Value::Bool(flag) => flag.to_string(),
            Value::Int(number) => number.to_string(),
            Value::Float(number) => number.to_string(),
            Value::String(text) => format!("{:?}", text.chars().take(80).collect::<String>()),
            Value::List(_) | Value::Table(_) => value.kind().to_owned(),
        };
        self.error(key, format!("must be {expected}, got {actual}"))
    }
}

/// Takes a list, which is empty if the key is absent.
pub(super) fn take_list(params: &mut Params, key: &'static str) -> Result<Vec<Value>, PolicyError> {
    match params.take(key) {
        None => Ok(Vec::new()),
        Some(Value::List(list)) => Ok(list),
        Some(other) => Err(params.error(key, format!("must be a list, got {}", other.kind()))),
    }
}
