//! The reasons that a command cannot be launched. Each names the remedy.

use super::settings::LaunchSetting;

/// A command, or a setting beside it, that the node cannot work with.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum PlanError {
    #[error(
        "cannot supervise an engine in another container; run Starling inside that container, or start the engine separately and pass --engine-url"
    )]
    Container,
    #[error(
        "cannot add flags to a quoted shell command; put the engine's command directly after `--`"
    )]
    QuotedCommand,
    #[error(
        "the command after `--` is none of {0}; for a script that forwards its arguments to an engine, pass --engine KIND"
    )]
    UnknownCommand(String),
    #[error("--engine {0} conflicts with the {1} command after `--`; remove --engine")]
    EngineMismatch(String, &'static str),
    #[error("--shared-devices requires one machine's vLLM or SGLang after `--`, on loopback")]
    SharingUnsupported,
    #[error("--engine-group requires a vLLM or SGLang command after `--`")]
    GroupUnsupported,
    #[error("--engine-group assigns the engine's ranks and addresses; remove the engine's --{0}")]
    GroupFlag(&'static str),
    #[error("the engine ignores --config=FILE; write --config FILE")]
    JoinedConfigFlag,
    #[error("the engine's --port must be from 1 to 65535; omit it to use a free port")]
    InvalidPort,
    #[error(
        "--{0} is derived from the command after `--`; remove it, or also set the engine's --{1}"
    )]
    DerivedSetting(LaunchSetting, &'static str),
    /// A rule of one kind of server.
    #[error("{0}")]
    Flags(String),
}
