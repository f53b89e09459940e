//! Cluster configuration of a node, validated at startup.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use starling_ids::{NameError, NodeId};
use thiserror::Error;

use crate::limits::MAX_LABEL_BYTES;
use crate::membership::{SeedError, Seeds};
use crate::security::KeyRing;
pub use crate::transport::link::timeouts::LinkTimeouts;

/// Maximum number of labels of a node.
pub const MAX_LABELS: usize = 64;

/// Cluster settings for one node.
#[derive(Debug, Clone)]
pub struct ClusterConfig {
    /// Node name, stable across restarts.
    pub name: NodeId,
    /// Listen address. TCP (request streams and control messages) and UDP (gossip) share the port.
    pub bind: SocketAddr,
    /// Address advertised to peers. If unset and `bind` is a wildcard, it is derived from the route
    /// to the seeds.
    pub advertise: Option<SocketAddr>,
    /// Seed nodes: `host:port`, or `file:path` with one seed per line. All resolved addresses are
    /// retried indefinitely, so nodes can start in any order.
    pub seeds: Vec<String>,
    /// Directory that stores the boot counter, from which the node gets a new incarnation number on
    /// every start.
    pub data_dir: PathBuf,
    /// Cluster keys. If they were loaded from a file, rotations are persisted to that file.
    pub keys: KeyRing,
    /// Advertised roles: `worker`, `router` or `gateway`.
    pub roles: Vec<String>,
    /// HTTP address of the node's gateway, if any.
    pub http: Option<SocketAddr>,
    /// User-defined labels such as `zone` or `rack`. Keys and values are limited to
    /// [`MAX_LABEL_BYTES`].
    pub labels: BTreeMap<String, String>,
    /// Software name and version, for display.
    pub software: String,
    /// Timeouts and keepalive interval of connections to other nodes.
    pub timeouts: LinkTimeouts,
}

/// Error returned for an invalid setting.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{field}: {rule}")]
pub struct ConfigError {
    /// Name of the invalid field.
    pub field: &'static str,
    /// Description of the violated constraint.
    pub rule: String,
}

impl ConfigError {
    pub(crate) fn invalid_seeds(error: SeedError) -> Self {
        Self {
            field: "seeds",
            rule: error.to_string(),
        }
    }
}

impl ClusterConfig {
    /// Returns defaults for an SDK application: an ephemeral port, and `.starling/NAME` as the data
    /// directory.
    pub fn application(name: &str, keys: impl Into<KeyRing>) -> Result<Self, NameError> {
        Ok(Self {
            name: NodeId::new(name)?,
            bind: SocketAddr::from(([0, 0, 0, 0], 0)),
            advertise: None,
            seeds: Vec::new(),
            data_dir: PathBuf::from(".starling").join(name),
            keys: keys.into(),
            roles: Vec::new(),
            http: None,
            labels: BTreeMap::new(),
            software: "sdk".to_owned(),
            timeouts: LinkTimeouts::default(),
        })
    }

    /// Adds a `host:port` seed.
    #[must_use]
    pub fn seed(mut self, address: impl Into<String>) -> Self {
        self.seeds.push(address.into());
        self
    }

    /// Sets the listen address. Port 0 selects an ephemeral port.
    #[must_use]
    pub fn bind(mut self, address: SocketAddr) -> Self {
        self.bind = address;
        self
    }

    /// Sets the directory that stores the boot counter.
    #[must_use]
    pub fn data_dir(mut self, path: impl Into<PathBuf>) -> Self {
        self.data_dir = path.into();
        self
    }

    /// Validates the settings without network access.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let invalid = |field, rule: &str| {
            Err(ConfigError {
                field,
                rule: rule.to_owned(),
            })
        };

        if self
            .advertise
            .is_some_and(|address| address.ip().is_unspecified())
        {
            return invalid(
                "advertise",
                "0.0.0.0 and [::] cannot be dialed; specify an address of this machine",
            );
        }

        Seeds::new(&self.seeds).map_err(ConfigError::invalid_seeds)?;
        let is_invalid_label = |(key, value): (&String, &String)| {
            key.is_empty() || key.len() > MAX_LABEL_BYTES || value.len() > MAX_LABEL_BYTES
        };
        if self.labels.len() > MAX_LABELS || self.labels.iter().any(is_invalid_label) {
            let rule = format!(
                "at most {MAX_LABELS} labels are allowed, with keys and values of at most {MAX_LABEL_BYTES} bytes"
            );
            return invalid("labels", &rule);
        }

        if self.timeouts.ping_interval.is_zero()
            || self.timeouts.keepalive_timeout < self.timeouts.ping_interval * 2
        {
            return invalid(
                "timeouts",
                "ping_interval must be positive and at most half of keepalive_timeout",
            );
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn config() -> ClusterConfig {
        ClusterConfig {
            name: NodeId::new("a").unwrap(),
            bind: "127.0.0.1:7000".parse().unwrap(),
            advertise: None,
            seeds: vec!["b.example:7000".into(), "[::1]:7000".into()],
            data_dir: PathBuf::from("data"),
            keys: crate::security::ClusterKey::from_bytes([1; 32]).into(),
            roles: Vec::new(),
            http: None,
            labels: BTreeMap::new(),
            software: "test".into(),
            timeouts: LinkTimeouts::default(),
        }
    }

    #[test]
    fn valid_config_is_accepted() {
        assert_eq!(config().validate(), Ok(()));
    }

    #[test]
    fn wildcard_advertise_address_is_rejected() {
        let bind: SocketAddr = "0.0.0.0:7000".parse().unwrap();
        assert_eq!(
            ClusterConfig {
                advertise: Some(bind),
                ..config()
            }
            .validate()
            .unwrap_err()
            .field,
            "advertise"
        );
        let advertise = Some("10.0.0.1:7000".parse().unwrap());
        assert_eq!(
            ClusterConfig {
                bind,
                advertise,
                ..config()
            }
            .validate(),
            Ok(())
        );
    }

    #[test]
    fn errors_name_the_invalid_field() {
        let seeds = vec!["nowhere".to_owned()];
        assert_eq!(
            ClusterConfig { seeds, ..config() }
                .validate()
                .unwrap_err()
                .field,
            "seeds"
        );

        let labels = [(String::new(), "x".to_owned())].into();
        assert_eq!(
            ClusterConfig { labels, ..config() }
                .validate()
                .unwrap_err()
                .field,
            "labels"
        );

        let timeouts = LinkTimeouts {
            keepalive_timeout: Duration::from_secs(1),
            ..LinkTimeouts::default()
        };
        assert_eq!(
            ClusterConfig {
                timeouts,
                ..config()
            }
            .validate()
            .unwrap_err()
            .field,
            "timeouts"
        );
    }
}
