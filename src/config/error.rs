//! Configuration errors. Each names the setting and the remedy.

use std::io;
use std::path::PathBuf;

use starling_actors::router::policy::PolicyError;
use starling_actors::supervision_tree::MAX_WORKERS;
use starling_backend_remote::{ServerKind, UnsupportedOption};
use starling_engine::LoadError;
use starling_engine::simulated::TimingError;
use starling_hub::HubModel;
use starling_kv_transport::{TransportKind, UcxStartError};
use thiserror::Error;

use super::layers::SettingSource;
use super::settings::Key;

/// An invalid configuration.
#[derive(Debug, Error)]
pub enum ConfigError {
    /// The configuration file is unreadable or malformed.
    #[error("{0}: {1}")]
    File(PathBuf, ConfigFileError),
    /// The file of `--worker-profiles` is invalid, for this reason.
    #[error("{0}: {1}")]
    WorkerProfiles(PathBuf, String),
    /// A setting has an invalid value.
    #[error("{key} = {text:?} ({origin}): must be {}", .key.setting().rule)]
    Value {
        /// The setting.
        key: Key,
        /// The value, without credentials and truncated to 120 characters.
        text: String,
        /// Where the value was set.
        origin: SettingSource,
    },
    /// An environment variable is probably a misspelling of the second one.
    #[error("the environment variable {0} is not a setting: did you mean {1}?")]
    MisspelledVariable(String, String),
    /// The environment variable of a setting has no usable value.
    #[error("the environment variable {0} is empty or not UTF-8; give it a value, or unset it")]
    UnusableVariable(String),
    /// The routing policy is invalid.
    #[error("{0} ({1})")]
    Policy(PolicyError, SettingSource),
    /// The routing policy is a table that does more than set the weights of `dynamo`.
    #[error(
        "policy ({0}): filters, scorers and pickers can no longer be combined; replace the table with a preset, such as policy = \"starling\". A table may only set the weights of dynamo, as `starling config --help` shows"
    )]
    PolicyTable(SettingSource),
    /// The simulated engine's latency model is unreadable or invalid.
    #[error("timing {0}: {1}")]
    Timing(String, TimingFileError),
    /// A setting contradicts or requires another one.
    #[error("{0}")]
    Constraint(&'static str),
    /// The setting does not apply to an in-process engine.
    #[error("{0} requires a remote engine; pass --engine-url and omit --engine")]
    RequiresRemoteEngine(Key),
    /// A remote engine has no address.
    #[error("engine {0} requires --engine-url URL")]
    MissingEngineUrl(ServerKind),
    /// The setting names a resource of one server, or needs one.
    #[error(
        "{0} applies to one server, but --engine-url lists several or starts with dns+; omit it, or run one node per server"
    )]
    RequiresSingleServer(Key),
    /// `--engine-url` has this many items.
    #[error(
        "--engine-url lists {0} servers, but a node lists at most {MAX_WORKERS}; divide them among several nodes"
    )]
    TooManyServers(usize),
    /// The kind of server rules out a setting.
    #[error(transparent)]
    Server(#[from] UnsupportedOption),
    /// An unencrypted transport was selected but not allowed.
    #[error(
        "--kv-transport {0} sends KV blocks unencrypted; pass --allow-unencrypted-kv if the network is trusted, or use --kv-transport tcp"
    )]
    Unencrypted(TransportKind),
    /// The options for UCX are unsafe.
    #[error(transparent)]
    Ucx(#[from] UcxStartError),
    /// A local model or tokenizer is missing.
    #[error(
        "{0}: {1} does not exist; expected a file, a directory or a Hugging Face model ID (ORG/NAME)"
    )]
    ModelNotFound(Key, PathBuf),
    /// The engine cannot load the local model.
    #[error(transparent)]
    Model(#[from] LoadError),
    /// A model or tokenizer cannot be downloaded.
    #[error("{0}: no cache directory for {1}; set HOME or HF_HOME, or pass --download-dir DIR")]
    NoCacheDir(Key, HubModel),
}

/// Fails with `message` unless a constraint between settings holds.
pub(super) fn require(holds: bool, message: &'static str) -> Result<(), ConfigError> {
    holds.then_some(()).ok_or(ConfigError::Constraint(message))
}

/// The reason that a configuration file is unusable.
#[derive(Debug, Error)]
pub enum ConfigFileError {
    /// The file cannot be read.
    #[error("cannot be read: {0}")]
    Read(io::Error),
    /// The given line is not TOML. It is not quoted, because it may hold credentials.
    #[error("invalid TOML on line {0}: {1}")]
    Syntax(usize, String),
    /// The file's `version` is not one that this release reads.
    #[error("`version` must be 1; if the file is for a newer Starling, upgrade this node")]
    Version,
    /// A key resembles no setting.
    #[error("unknown key `{0}`: `starling config` lists all keys")]
    UnknownKey(String),
    /// A key is probably a misspelling of the given setting.
    #[error("unknown key `{0}`: did you mean `{1}`?")]
    MisspelledKey(String, &'static str),
    /// A key has the given TOML type, which its setting does not accept.
    #[error("key `{0}` is a {1}; it must be {rule}", rule = .2.setting().rule)]
    Type(String, &'static str, Key),
}

/// The reason that a latency model is unusable.
#[derive(Debug, Error)]
pub enum TimingFileError {
    /// The name is neither a preset nor a readable file.
    #[error("expected analytical, dynamo or a readable file: {0}")]
    Read(#[from] io::Error),
    /// The file is not TOML, or has a later version.
    #[error(transparent)]
    File(#[from] ConfigFileError),
    /// The file is not a latency model.
    #[error(transparent)]
    Syntax(#[from] Box<toml::de::Error>),
    /// A coefficient is out of range.
    #[error(transparent)]
    Range(#[from] TimingError),
}
