//! The reasons that a managed engine cannot start. Each names the remedy.

use std::io;
use std::ops::Range;

use starling_backend_remote::{PlanError, YamlError};
use starling_cluster::supervision::SupervisorError;

use super::run_history::{Hang, MAX_FAILED_STARTS};

/// Why a managed engine cannot start.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum LaunchError {
    #[error(transparent)]
    Plan(#[from] PlanError),
    #[error("cannot read the engine's --config {0}: {1}")]
    ConfigFile(String, io::Error),
    #[error("the engine's --config {0}: {1}")]
    ConfigSyntax(String, YamlError),
    #[error(
        "--kv-connector on requires a vLLM command without --kv-transfer-config and --kv-offloading-size, or an SGLang command that the connector supports; omit --kv-connector and add --dry-run to see which flag is in the way"
    )]
    ConnectorUnsupported,
    #[error("--shared-devices: {0}")]
    SharedDevices(io::Error),
    #[error(
        "Starling's KV connector cannot serve ranks on several machines; remove --kv-connector on"
    )]
    GroupConnector,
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
