//! Remote backend options: server addresses, credentials and timeouts.

use std::path::PathBuf;
use std::str::FromStr;

use starling_engine::stall::StallConfig;

use crate::http::ServerUrl;
use crate::protocol::EngineProtocol;

/// Block size for routing, in tokens. The server's block size may be a multiple or a divisor of it.
pub(crate) const BLOCK_SIZE: u32 = 16;

/// An invalid ZeroMQ endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected an address such as tcp://127.0.0.1:5557")]
pub struct EndpointError;

/// A ZeroMQ endpoint of the form `tcp://HOST:PORT`.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
#[display("tcp://{host}:{port}")]
pub struct ZmqEndpoint {
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl FromStr for ZmqEndpoint {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, EndpointError> {
        let address = text.trim().strip_prefix("tcp://").ok_or(EndpointError)?;
        let (host, port) = address.rsplit_once(':').ok_or(EndpointError)?;
        let port = port.parse().map_err(|_| EndpointError)?;
        if port == 0 || host.is_empty() || host == "*" || host.contains(['/', '@', ' ']) {
            return Err(EndpointError);
        }
        let host = host.to_owned();
        Ok(Self { host, port })
    }
}

/// Connection settings for a remote engine.
#[derive(Debug, Clone)]
pub struct ServerOptions {
    /// The server's API protocol.
    pub protocol: EngineProtocol,
    /// Base URL of the HTTP API.
    pub url: ServerUrl,
    /// KV event publisher. `None` disables the subscription.
    pub events: Option<ZmqEndpoint>,
    /// Replay socket for recovering missed KV events.
    pub replay: Option<ZmqEndpoint>,
    /// File with the API key, sent as `Authorization: Bearer KEY`. Read once and never logged.
    pub key_file: Option<PathBuf>,
    /// Stall detection thresholds.
    pub stall: StallConfig,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_requires_tcp_scheme_and_port() {
        let parse = |text: &str| {
            text.parse::<ZmqEndpoint>()
                .map(|endpoint| endpoint.to_string())
        };
        assert_eq!(
            parse("tcp://127.0.0.1:5557").unwrap(),
            "tcp://127.0.0.1:5557"
        );
        assert_eq!(parse("tcp://[::1]:5557").unwrap(), "tcp://[::1]:5557");
        for invalid in [
            "tcp://*:5557",
            "ipc:///tmp/x",
            "127.0.0.1:5557",
            "tcp://host",
            "tcp://host:0",
            "tcp://:1",
        ] {
            assert_eq!(parse(invalid), Err(EndpointError), "{invalid}");
        }
    }
}
