//! Loads and configures UCX.
//!
//! UCX has neither encryption nor authentication. A remote key exposes all of its memory, so keys
//! and worker addresses travel only over links. A process that can reach a worker can write
//! anywhere in that worker's process, although memory is registered for remote reads only.

use std::path::PathBuf;
use std::sync::Arc;

use ucx_sys::{Context, Library, LoadError, UcxError};

/// Default `UCX_TLS` value. Cross-memory attach is slower than UCX's shared memory.
const DEFAULT_TRANSPORTS: &str = "^tcp,cma";

/// Size of UCX's shared-memory segments. The default would split a 16 KiB page in three.
const SHM_SEGMENT_BYTES: &str = "16640";

/// UCX library location and options.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UcxConfig {
    /// Path to `libucp.so.0`, with its dependencies in the same directory. `None` uses the bundled
    /// library, or else the system's.
    pub library: Option<PathBuf>,
    /// UCX transports in `UCX_TLS` syntax; the environment variable is ignored. `None` enables all
    /// but TCP and CMA.
    pub transports: Option<String>,
}

/// Why UCX did not start.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum UcxStartError {
    /// UCX emulates reads over TCP, and aborts the process if the peer dies during one (seen in
    /// 1.13 and 1.22).
    #[error("--ucx-tls must exclude tcp; without RDMA, use --kv-transport tcp or tcp-plaintext")]
    OverTcp,
    /// The library could not be loaded.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// None of the transports is available.
    #[error("UCX: {0}")]
    Ucx(#[from] UcxError),
}

impl UcxConfig {
    /// Checks the options without loading the library.
    pub fn validate(&self) -> Result<(), UcxStartError> {
        if self.transports.as_deref().is_some_and(enables_tcp) {
            return Err(UcxStartError::OverTcp);
        }
        Ok(())
    }

    /// Loads UCX and creates a context. `net_device`, such as `mlx5_0:1`, restricts it to one NIC
    /// unless `UCX_NET_DEVICES` is set.
    pub fn open_context(&self, net_device: Option<&str>) -> Result<Arc<Context>, UcxStartError> {
        self.validate()?;
        let is_unset = |name| std::env::var_os(name).is_none();
        let library = Library::load(self.library.as_deref(), is_unset("UCX_LOG_LEVEL"))?;

        let mut options = vec![
            (
                "TLS",
                self.transports.as_deref().unwrap_or(DEFAULT_TRANSPORTS),
            ),
            // Lets shared-memory transports accept endpoints that handle peer failure.
            ("MM_ERROR_HANDLING", "y"),
            ("MM_SEG_SIZE", SHM_SEGMENT_BYTES),
        ];
        let net_device = net_device.filter(|_| is_unset("UCX_NET_DEVICES"));
        options.extend(net_device.map(|name| ("NET_DEVICES", name)));
        Ok(Context::open(&library, &options)?)
    }
}

/// Whether a `UCX_TLS` value lets UCX send data over TCP. A leading `^` makes the value a deny
/// list, and a backslash turns off alias expansion for a name.
fn enables_tcp(transports: &str) -> bool {
    let lists_tcp = |list: &str| {
        list.split(',')
            .any(|name| matches!(name, "tcp" | "\\tcp" | "all"))
    };
    match transports.strip_prefix('^') {
        Some(denied) => !lists_tcp(denied),
        None => lists_tcp(transports),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tcp_is_refused_in_allow_and_deny_lists() {
        let config = |transports: &str| UcxConfig {
            library: None,
            transports: Some(transports.to_owned()),
        };

        for transports in ["tcp", "rc,tcp", "\\tcp", "all", "^cma"] {
            let error = config(transports).open_context(None).err();
            assert_eq!(error, Some(UcxStartError::OverTcp), "{transports}");
        }
        for transports in [DEFAULT_TRANSPORTS, "rc,sm", "^cma,tcp"] {
            assert_eq!(config(transports).validate(), Ok(()), "{transports}");
        }
    }
}
