//! Builder for the configuration passed to [`crate::Mesh::join`], which validates it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use starling_cluster::config::{ClusterConfig, ConfigError, LinkTimeouts};
use starling_cluster::mesh::ClusterError;
use starling_cluster::security::KeyRing;

#[derive(Debug, Clone)]
enum KeySource {
    Inline(KeyRing),
    File(PathBuf),
    FileOrNew(PathBuf),
}

/// Configuration for joining or creating a cluster.
///
/// ```
/// use starling_sdk::JoinConfig;
/// let config = JoinConfig::new("shop-1").key_file("cluster.key").seed("10.0.0.1:7400");
/// ```
#[derive(Debug, Clone)]
pub struct JoinConfig {
    name: String,
    key: Option<KeySource>,
    seeds: Vec<String>,
    bind: SocketAddr,
    advertise: Option<SocketAddr>,
    data_dir: Option<PathBuf>,
    labels: BTreeMap<String, String>,
    software: String,
    timings: LinkTimeouts,
}

impl JoinConfig {
    /// Creates the configuration for a node. `name` must be unique in the cluster and consist of 1
    /// to 48 characters from `a-z 0-9 . _ -`.
    ///
    /// By default the node listens on an ephemeral port, advertises the local address that routes
    /// to its first seed, and stores its boot counter in `./.starling/NAME`.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            key: None,
            seeds: Vec::new(),
            bind: SocketAddr::from(([0, 0, 0, 0], 0)),
            advertise: None,
            data_dir: None,
            labels: BTreeMap::new(),
            software: "sdk".to_owned(),
            timings: LinkTimeouts::default(),
        }
    }

    /// Reads the cluster key from a file, such as the one written by `starling up`.
    #[must_use]
    pub fn key_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.key = Some(KeySource::File(path.into()));
        self
    }

    /// Like [`Self::key_file`], but generates the file if it is missing. Use this on a cluster's
    /// first node.
    #[must_use]
    pub fn key_file_or_new(mut self, path: impl Into<PathBuf>) -> Self {
        self.key = Some(KeySource::FileOrNew(path.into()));
        self
    }

    /// Uses an in-memory key or key ring; see [`starling_cluster::security::ClusterKey::generate`].
    /// Key rotations are persisted only if the ring was loaded from a file.
    #[must_use]
    pub fn key(mut self, keys: impl Into<KeyRing>) -> Self {
        self.key = Some(KeySource::Inline(keys.into()));
        self
    }

    /// Adds a seed, as `host:port` or `file:path`. A node without seeds starts a new cluster.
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

    /// Sets the address that peers connect to, if it differs from the listen address.
    #[must_use]
    pub fn advertise(mut self, address: SocketAddr) -> Self {
        self.advertise = Some(address);
        self
    }

    /// Sets the directory that stores the node's boot counter. Peers use the counter to detect
    /// restarts, so the directory must be persistent.
    #[must_use]
    pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.data_dir = Some(dir.into());
        self
    }

    /// Adds a node label, by which callers can place actors.
    #[must_use]
    pub fn label(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.labels.insert(key.into(), value.into());
        self
    }

    /// Sets the application name and version shown in node listings.
    #[must_use]
    pub fn software(mut self, software: impl Into<String>) -> Self {
        self.software = software.into();
        self
    }

    /// Sets the timeouts and intervals of node connections.
    #[must_use]
    pub fn timings(mut self, timings: LinkTimeouts) -> Self {
        self.timings = timings;
        self
    }
}

impl TryFrom<JoinConfig> for ClusterConfig {
    type Error = ClusterError;

    fn try_from(config: JoinConfig) -> Result<Self, ClusterError> {
        let missing_key_error = || ConfigError {
            field: "key",
            rule: "set the cluster key with `key_file`, or create a cluster with `key_file_or_new`"
                .to_owned(),
        };
        let keys = match config.key.ok_or_else(missing_key_error)? {
            KeySource::Inline(key) => key,
            KeySource::File(path) => KeyRing::load(&path)?,
            KeySource::FileOrNew(path) => KeyRing::load_or_create(&path)?,
        };
        let defaults = Self::application(&config.name, keys)?;
        let cluster_config = Self {
            bind: config.bind,
            advertise: config.advertise,
            seeds: config.seeds,
            data_dir: config.data_dir.unwrap_or(defaults.data_dir),
            labels: config.labels,
            software: config.software,
            timeouts: config.timings,
            ..defaults
        };
        cluster_config.validate()?;
        Ok(cluster_config)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use starling_cluster::security::ClusterKey;

    use super::*;

    fn validation_error(config: JoinConfig) -> String {
        ClusterConfig::try_from(config).unwrap_err().to_string()
    }

    #[test]
    fn config_applies_defaults_and_errors_name_the_field() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.key");
        let missing_file_error = validation_error(JoinConfig::new("shop-1").key_file(&path));
        assert!(
            missing_file_error.starts_with("key file /"),
            "{missing_file_error}"
        );

        let created =
            ClusterConfig::try_from(JoinConfig::new("shop-1").key_file_or_new(&path)).unwrap();
        assert_eq!(created.data_dir, Path::new(".starling/shop-1"));
        let joined = JoinConfig::new("shop-2")
            .key_file(&path)
            .seed("10.0.0.1:7400")
            .data_dir("d");
        let joined = ClusterConfig::try_from(joined).unwrap();
        assert_eq!(
            (joined.keys.ids(), joined.data_dir.as_path()),
            (created.keys.ids(), Path::new("d"))
        );

        let key = ClusterKey::generate;
        for (config, field) in [
            (JoinConfig::new("shop-1"), "key: "),
            (
                JoinConfig::new("Shop 1").key(key()),
                "node name: \"Shop 1\"",
            ),
            (
                JoinConfig::new("shop-1").key(key()).seed("nowhere"),
                "seeds: invalid seed \"nowhere\"",
            ),
            (
                JoinConfig::new("shop-1")
                    .key(key())
                    .advertise(([0, 0, 0, 0], 1).into()),
                "advertise: ",
            ),
        ] {
            let message = validation_error(config);
            assert!(message.starts_with(field), "{message}");
        }
    }
}
