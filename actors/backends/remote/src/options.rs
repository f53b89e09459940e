//! Remote backend options: server addresses, credentials and timeouts.

use crate::protocol::Dialect;
use std::path::PathBuf;
use starling_engine::stall::StallConfig;
use crate::http::ServerUrl;
use std::fmt;
use std::str::FromStr;

/// An address that cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("an address such as tcp://127.0.0.1:5557 is needed")]
pub struct EndpointError;

/// Where a ZeroMQ socket of the server is: `tcp://HOST:PORT`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl FromStr for Endpoint {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, EndpointError> {
        let place = text.trim().strip_prefix("tcp://").ok_or(EndpointError)?;
        let (host, port) = place.rsplit_once(':').ok_or(EndpointError)?;
        let port = port.parse().ok().filter(|port| *port > 0).ok_or(EndpointError)?;
        let good = !host.is_empty() && host != "*" && !host.contains(['/', '@', ' ']);
        good.then(|| Self { host: host.to_owned(), port }).ok_or(EndpointError)
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "tcp://{}:{}", self.host, self.port)
    }
}

/// Which server, and how to reach it.
#[derive(Debug, Clone)]
pub struct ServerOptions {
    /// What it speaks.
    pub dialect: Dialect,
    /// Its HTTP server.
    pub url: ServerUrl,
    /// Where it publishes its KV events; `None` when it does not, or nobody shall listen.
    pub events: Option<Endpoint>,
    /// Where it sends events again that were lost on the way.
    pub replay: Option<Endpoint>,
    /// File with the key that it wants as `Authorization: Bearer KEY`. Read once; the key is never logged.
    pub key_file: Option<PathBuf>,
    /// Stall detection thresholds.
    pub stall: StallConfig,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_tcp_with_a_port() {
        let read = |text: &str| text.parse::<Endpoint>().map(|endpoint| endpoint.to_string());
        assert_eq!(read("tcp://127.0.0.1:5557").unwrap(), "tcp://127.0.0.1:5557");
        assert_eq!(read("tcp://[::1]:5557").unwrap(), "tcp://[::1]:5557");
        for wrong in ["tcp://*:5557", "ipc:///tmp/x", "127.0.0.1:5557", "tcp://host", "tcp://host:0", "tcp://:1"] {
            assert_eq!(read(wrong), Err(EndpointError), "{wrong}");
        }
    }
}
