//! The reasons that a managed engine cannot start. Each names the remedy.

use std::io;
use std::ops::Range;

use starling_backend_remote::EngineProtocol;
use starling_cluster::supervision::SupervisorError;

use super::watchdog::{Hang, MAX_FAILED_STARTS};
use crate::config::{ConfigError, Key};

#[derive(Debug, thiserror::Error)]
pub(crate) enum LaunchError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(
        "cannot supervise an engine in another container; run Starling inside that container, or start the engine separately and pass --engine-url"
    )]
    Container,
    #[error(
        "cannot add flags to a quoted shell command; put the engine's command directly after `--`"
    )]
    QuotedCommand,
    #[error(
        "the command after `--` is not `vllm serve`, `sglang serve`, `trtllm-serve` or `llama-server`; for a script that forwards its arguments to an engine, pass --engine KIND"
    )]
    UnknownCommand,
    #[error("--engine {0} conflicts with the {1} command after `--`; remove --engine")]
    EngineMismatch(String, EngineProtocol),
    #[error("the command after `--` requires the worker role; add worker to --role")]
    NoWorkerRole,
    #[error("cannot read the engine's --config {0}: {1}")]
    ConfigFile(String, io::Error),
    #[error(
        "--kv-connector on requires a vLLM command without --kv-transfer-config and --kv-offloading-size, or an SGLang command within the limits in docs/engines/sglang-connector.md"
    )]
    ConnectorUnsupported,
    #[error("--shared-devices requires one machine's vLLM or SGLang after `--`, on loopback")]
    SharingUnsupported,
    #[error("--shared-devices: {0}")]
    SharedDevices(io::Error),
    #[error("--engine-group requires a vLLM or SGLang command after `--`")]
    GroupUnsupported,
    #[error("--engine-group assigns the engine's ranks and addresses; remove the engine's --{0}")]
    GroupFlag(&'static str),
    #[error(
        "Starling's KV connector cannot serve ranks on several machines; remove --kv-connector on"
    )]
    GroupConnector,
    #[error(
        "--kv-offloading-size would replace the NixlConnector that a prefill or decode group needs; remove it, or combine both in a MultiConnector with --kv-transfer-config"
    )]
    GroupOffloading,
    #[error("the node chooses the engine's socket; remove --uds")]
    OwnSocket,
    #[error(
        "the engine must serve HTTP; remove --headless (for an engine that spans machines, pass --engine-group)"
    )]
    Headless,
    #[error("VLLM_SERVER_DEV_MODE opens routes that ignore the API key; unset it or omit --host")]
    ExposedDevRoutes,
    #[error("the engine's --port must be from 1 to 65535; omit it to use a free port")]
    InvalidPort,
    #[error(
        "--{0} is derived from the command after `--`; remove it, or also set the engine's --{1}"
    )]
    DerivedSetting(Key, &'static str),
    #[error(
        "--{key} {lease} exceeds the engine's kv_lease_duration of {limit}; remove --{key}, or raise kv_lease_duration in --kv-transfer-config",
        key = Key::native_lease
    )]
    LeaseTooLong { lease: u64, limit: u64 },
    #[error("cannot create {0}: {1}; set TMPDIR to a writable directory with a short path")]
    RuntimeDir(String, io::Error),
    #[error("cannot write {0}: {1}")]
    RuntimeFile(String, io::Error),
    #[error("no free port for the engine in {0:?}")]
    NoFreePort(Range<u16>),
    #[error("the engine's address {0} is in use; omit its --port to use a free port")]
    AddressInUse(String),
    #[error("cannot run `{0}`: {1}; check that the engine is installed and on PATH")]
    Spawn(String, io::Error),
    #[error("the engine exited before it was ready ({status}); its last output:\n{tail}")]
    Exited { status: String, tail: String },
    #[error("{hang}; its last output:\n{tail}")]
    Hung { hang: Hang, tail: String },
    #[error("{MAX_FAILED_STARTS} starts in a row failed: {0}")]
    FailedStarts(Box<Self>),
    #[error(transparent)]
    Supervisor(#[from] SupervisorError),
}
