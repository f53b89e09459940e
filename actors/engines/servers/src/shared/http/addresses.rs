//! The addresses of a server's event sockets, ranks and bootstrap service.

use std::net::IpAddr;
use std::str::FromStr;

/// An invalid ZeroMQ endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected an address such as tcp://127.0.0.1:5557 or ipc:///run/kv-events")]
pub struct EndpointError;

/// The address of a ZeroMQ socket.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
pub enum ZmqEndpoint {
    /// `tcp://HOST:PORT`.
    #[display("tcp://{host}:{port}")]
    Tcp {
        /// Host name or IP address, in brackets for IPv6.
        host: String,
        /// Nonzero port.
        port: u16,
    },
    /// `ipc://PATH`, a Unix socket in the file system.
    #[display("ipc://{_0}")]
    Ipc(String),
}

impl FromStr for ZmqEndpoint {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, EndpointError> {
        if let Some(path) = text.trim().strip_prefix("ipc://") {
            // ZeroMQ reads `*` as a wildcard and `@` as the abstract namespace.
            if path.is_empty() || path.starts_with(['*', '@']) {
                return Err(EndpointError);
            }
            return Ok(Self::Ipc(path.to_owned()));
        }
        let address = text.trim().strip_prefix("tcp://").ok_or(EndpointError)?;
        let (host, port) = address.rsplit_once(':').ok_or(EndpointError)?;
        let port = port.parse().map_err(|_| EndpointError)?;
        if port == 0 || host.is_empty() || host == "*" || host.contains(['/', '@', ' ']) {
            return Err(EndpointError);
        }
        let host = host.to_owned();
        Ok(Self::Tcp { host, port })
    }
}

/// One of several data-parallel ranks behind a server's HTTP API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DataParallelRank {
    /// Position among this server's ranks, by which requests select the rank.
    pub index: u16,
    /// Rank in the whole deployment, by which metrics are labeled.
    pub id: u32,
}

/// An invalid [`BootstrapAddress`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected HOST:PORT")]
pub struct AddressError;

/// The `HOST:PORT` at which decode servers reach a prefill server's bootstrap service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BootstrapAddress {
    pub(crate) host: String,
    pub(crate) port: u16,
}

/// The host of a [`BootstrapAddress`] that stands for the node's own.
pub(crate) const NODE_HOST: &str = "0.0.0.0";

impl BootstrapAddress {
    /// Replaces a wildcard host.
    pub fn resolve(&mut self, node: IpAddr) {
        if matches!(self.host.trim_matches(['[', ']']), NODE_HOST | "::") {
            self.host = match node {
                IpAddr::V4(ip) => ip.to_string(),
                IpAddr::V6(ip) => format!("[{ip}]"),
            };
        }
    }
}

impl FromStr for BootstrapAddress {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match format!("tcp://{text}").parse() {
            Ok(ZmqEndpoint::Tcp { host, port }) => Ok(Self { host, port }),
            _ => Err(AddressError),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_requires_a_tcp_port_or_an_ipc_path() {
        let parse = |text: &str| {
            text.parse::<ZmqEndpoint>()
                .map(|endpoint| endpoint.to_string())
        };
        assert_eq!(
            parse("tcp://127.0.0.1:5557").unwrap(),
            "tcp://127.0.0.1:5557"
        );
        assert_eq!(parse("tcp://[::1]:5557").unwrap(), "tcp://[::1]:5557");
        assert_eq!(parse("ipc:///run/kv").unwrap(), "ipc:///run/kv");
        for invalid in [
            "tcp://*:5557",
            "ipc://",
            "ipc://*",
            "127.0.0.1:5557",
            "tcp://host",
            "tcp://host:0",
            "tcp://:1",
        ] {
            assert_eq!(parse(invalid), Err(EndpointError), "{invalid}");
        }
    }
}
