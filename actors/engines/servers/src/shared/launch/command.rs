//! The command that starts an engine, which may begin with wrappers such as `uv run`.

use std::net::IpAddr;

use super::config_file::ConfigFile;
use super::flags::EngineFlags;
use crate::shared::http::is_loopback_host;

pub(crate) const LOOPBACK: &str = "127.0.0.1";
pub(crate) const SECRET_FLAGS: &[&str] = &["api-key", "admin-api-key", "hf-token", "hft"];

/// The command that follows `--`. Not `Debug`, because it may contain API keys.
pub(crate) struct EngineCommand {
    pub(crate) argv: Vec<String>,
    /// Index of the engine's program or of Python's `-m`. `None` for an unrecognized script.
    pub(crate) entry_point: Option<usize>,
    pub(crate) flags: EngineFlags,
    /// The contents of the engine's `--config` file.
    pub(crate) file: ConfigFile,
    /// Whether `flags` has loopback in place of the user's wildcard `--host`.
    pub(crate) is_confined: bool,
}

impl EngineCommand {
    pub(crate) fn new(argv: Vec<String>, entry_point: Option<usize>) -> Self {
        Self {
            flags: EngineFlags::parse(&argv[entry_point.unwrap_or(0)..]),
            file: ConfigFile::default(),
            is_confined: false,
            argv,
            entry_point,
        }
    }

    /// Returns the model, given as a flag or as the first positional argument.
    pub(crate) fn model(&self) -> Option<&str> {
        let engine = &self.argv[self.entry_point?..];
        let args = &engine[if engine[0] == "-m" { 2 } else { 1 }..];
        let first = args.iter().map(String::as_str).find(|arg| *arg != "serve");
        let positional = first.filter(|arg| !arg.starts_with('-'));
        positional.or_else(|| self.flags.value(&["model", "model-path"]))
    }

    /// Replaces a `--host` that names every interface with loopback. Published commands have such a
    /// host, so only a single address shows the intent to open the engine.
    pub(crate) fn confine_to_loopback(&mut self) {
        let host = self.flags.value(&["host"]).unwrap_or_default();
        let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
        if address.is_ok_and(|address| address.to_canonical().is_unspecified()) {
            self.flags.add_override("host", LOOPBACK);
            self.is_confined = true;
        }
    }

    /// Whether only this machine will reach the engine.
    pub(crate) fn is_on_loopback(&self) -> bool {
        self.flags.value(&["host"]).is_none_or(is_loopback_host)
    }
}
