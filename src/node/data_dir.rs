//! Manages a node's data directory: its version, the persistent node name, the lock and `node.json`.
//!
//! An exclusive file lock limits each directory to one process. The OS releases the lock even after
//! a crash.

use std::fs::{File, TryLockError};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use itertools::Itertools;
use serde::{Deserialize, Serialize};
use starling_ids::NodeId;
use starling_platform::fs::write_atomic;
use thiserror::Error;

use crate::config::{Config, default_data_dir};

/// Name of the key file that `starling up` generates in its data directory.
pub const KEY_FILE: &str = "cluster.key";
pub(super) const RESPONSES_DIR: &str = "responses";
pub(super) const BATCHES_DIR: &str = "batches";
pub(super) const RECORDS_DIR: &str = "records";
const LOCK_FILE: &str = "lock";
const NAME_FILE: &str = "name";
const NODE_FILE: &str = "node.json";
const VERSION_FILE: &str = "version";
/// Covers the files that have no version of their own: the name, the boot counter and the adapters.
/// A directory without [`VERSION_FILE`] has the same layout.
const VERSION: u32 = 1;

/// Contents of `node.json`, which describes a running node to the CLI and scripts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFile {
    /// The node's name.
    pub name: NodeId,
    /// Cluster address, reachable from this machine.
    pub address: SocketAddr,
    /// HTTP listen address, if any.
    pub http: Option<SocketAddr>,
    /// The certificate, if the HTTP listener serves HTTPS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_cert_file: Option<PathBuf>,
    /// Process ID.
    pub pid: u32,
    /// Start time in Unix seconds. Informational only.
    pub started: u64,
    /// Path of the cluster key file.
    pub key_file: PathBuf,
}

/// An error from acquiring or searching a data directory.
#[derive(Debug, Error)]
pub enum DataDirError {
    /// A file system operation failed.
    #[error("data directory: {path}: {source}")]
    Io {
        /// The affected file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// Another process holds the lock.
    #[error(
        "data directory {path} is locked by another starling process{owner}; pass --data-dir DIR, or add a node with `starling join`"
    )]
    Locked {
        /// The locked directory.
        path: PathBuf,
        /// Node name and PID of the process holding the lock, or empty if unknown.
        owner: String,
    },
    /// The version file names a layout that this release does not know.
    #[error(
        "data directory {0} was written by a newer Starling; upgrade this node, or restore a backup"
    )]
    Newer(PathBuf),
    /// The default directory cannot be determined.
    #[error("neither HOME nor XDG_DATA_HOME is set; pass --data-dir DIR")]
    NoDefaultDir,
    /// `starling join` found no cluster key.
    #[error(
        "no cluster key: copy the first node's key file (see `starling keys path`) and pass --key-file FILE"
    )]
    NoKey,
    /// No node is running under this directory.
    #[error("no running node found in {0}; start one with `starling up`, or pass its --data-dir")]
    NoNode(PathBuf),
    /// A node holds this directory, but is not ready.
    #[error("the node in {0} is still starting; see its log")]
    Starting(PathBuf),
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> DataDirError + '_ {
    move |source| DataDirError::Io {
        path: path.to_owned(),
        source,
    }
}

/// A locked data directory. Dropping it removes `node.json` and releases the lock.
#[derive(Debug)]
pub struct DataDir {
    /// The node's name.
    pub name: NodeId,
    /// Absolute path of the directory.
    pub dir: PathBuf,
    /// Cluster key file. May not exist yet if `generate_key` is set.
    pub key_file: PathBuf,
    /// Whether to generate a missing key file. Set only for `starling up` without `--key-file`.
    pub generate_key: bool,
    _lock: File,
}

impl DataDir {
    /// Locks the configured data directory. If none is configured, `starling up` uses the default
    /// directory, and `starling join` uses an unlocked directory under its `nodes/` subdirectory.
    pub fn acquire(config: &Config) -> Result<Self, DataDirError> {
        let dir = locate(config)?;
        let (dir, lock) = if config.join && config.data_dir.is_none() && config.name.is_none() {
            acquire_node_dir(&dir, config.roles.gateway)?
        } else {
            (dir.clone(), lock_dir(&dir)?)
        };
        let dir = std::path::absolute(&dir).map_err(io_error(&dir))?;
        check_version(&dir)?;
        let name = match &config.name {
            Some(name) => name.clone(),
            None => load_or_create_name(&dir, config.join)?,
        };
        let (key_file, generate_key) = resolve_key_file(config, &dir)?;
        Ok(Self {
            name,
            dir,
            key_file,
            generate_key,
            _lock: lock,
        })
    }

    /// Returns whether a local `starling join` finds this key without `--key-file`.
    pub fn key_is_default(&self) -> bool {
        default_data_dir().is_some_and(|data_dir| data_dir.join(KEY_FILE) == self.key_file)
    }

    /// Writes `node.json` atomically. Only local commands need the file, so a node on a full disk
    /// serves without it.
    pub fn write_node_file(&self, file: &NodeFile) -> Result<(), DataDirError> {
        let path = self.dir.join(NODE_FILE);
        let text = serde_json::to_string_pretty(file).map_err(io::Error::from);
        let text = text.map_err(io_error(&path))?;
        match write_atomic(&path, format!("{text}\n")) {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                tracing::warn!(
                    path = %path.display(),
                    "the disk is full, so commands cannot find this node by its data directory; free some space and restart it"
                );
                Ok(())
            }
            written => written.map_err(io_error(&path)),
        }
    }
}

impl Drop for DataDir {
    fn drop(&mut self) {
        let path = self.dir.join(NODE_FILE);
        if let Err(error) = std::fs::remove_file(&path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %path.display(), %error, "failed to remove node.json; the stale file will be ignored");
        }
    }
}

/// Lists the nodes running in `dir` (or the default data directory), followed by those in
/// `nodes/*`, sorted by directory name.
pub fn find_running_nodes(dir: Option<&Path>) -> Result<Vec<(PathBuf, NodeFile)>, DataDirError> {
    let base = dir
        .map(Path::to_owned)
        .or_else(default_data_dir)
        .ok_or(DataDirError::NoDefaultDir)?;
    let mut dirs = vec![base.clone()];
    dirs.extend(list_node_dirs(&base.join("nodes")));
    let found: Vec<_> = dirs
        .iter()
        .filter_map(|dir| Some((dir.clone(), read_running_node(dir)?)))
        .collect();
    if found.is_empty() {
        let starting = dirs.into_iter().find(|dir| is_locked(dir));
        Err(starting.map_or(DataDirError::NoNode(base), DataDirError::Starting))
    } else {
        Ok(found)
    }
}

/// Reads `node.json` if a process holds the directory's lock. Otherwise the file is left over from
/// a crash.
pub(crate) fn read_running_node(dir: &Path) -> Option<NodeFile> {
    let text = std::fs::read_to_string(dir.join(NODE_FILE)).ok()?;
    let file = serde_json::from_str(&text).ok()?;
    is_locked(dir).then_some(file)
}

fn lock_dir(dir: &Path) -> Result<File, DataDirError> {
    std::fs::create_dir_all(dir).map_err(io_error(dir))?;
    let path = dir.join(LOCK_FILE);
    let file = File::options()
        .create(true)
        .append(true)
        .open(&path)
        .map_err(io_error(&path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::Error(source)) => Err(DataDirError::Io { path, source }),
        Err(TryLockError::WouldBlock) => Err(locked_error(dir)),
    }
}

/// Refuses the directory of a later release, and marks one that has no version yet.
fn check_version(dir: &Path) -> Result<(), DataDirError> {
    let path = dir.join(VERSION_FILE);
    let text = match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return write_atomic(&path, format!("{VERSION}\n")).map_err(io_error(&path));
        }
        read => read.map_err(io_error(&path))?,
    };

    match text.trim().parse::<u32>() {
        Ok(..=VERSION) => Ok(()),
        Ok(_) => Err(DataDirError::Newer(dir.to_owned())),
        Err(_) => Err(io_error(&path)(io::Error::other(
            "expected a number; restore the file from a backup, or pass another --data-dir",
        ))),
    }
}

fn locked_error(dir: &Path) -> DataDirError {
    let owner = read_running_node(dir).map_or_else(String::new, |node| {
        format!(" ({}, pid {})", node.name, node.pid)
    });
    DataDirError::Locked {
        path: dir.to_owned(),
        owner,
    }
}

fn is_locked(dir: &Path) -> bool {
    File::open(dir.join(LOCK_FILE))
        .is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Fails if a node is running in `dir`.
pub(crate) fn check_unlocked(dir: &Path) -> Result<(), DataDirError> {
    if is_locked(dir) {
        return Err(locked_error(dir));
    }
    Ok(())
}

/// Returns the directory that [`DataDir::acquire`] would use, without creating it. For a joining
/// node without a name, returns the directory under which one would be chosen.
pub(crate) fn locate(config: &Config) -> Result<PathBuf, DataDirError> {
    if let Some(dir) = &config.data_dir {
        return Ok(dir.clone());
    }
    let mut dir = default_data_dir().ok_or(DataDirError::NoDefaultDir)?;
    if config.join {
        dir.push("nodes");
        dir.extend(config.name.as_ref().map(NodeId::as_str));
    }
    Ok(dir)
}

/// Locks the first unlocked directory in `nodes`, or creates one with a random name. Those with
/// stored responses are left to gateways, which take them first.
fn acquire_node_dir(nodes: &Path, is_gateway: bool) -> Result<(PathBuf, File), DataDirError> {
    // Reuse only directories of automatically named nodes, which have a `name` file.
    let (of_gateways, others): (Vec<_>, Vec<_>) = list_node_dirs(nodes)
        .into_iter()
        .filter(|dir| dir.join(NAME_FILE).exists())
        .partition(|dir| dir.join(RESPONSES_DIR).exists());

    for dir in of_gateways.into_iter().filter(|_| is_gateway).chain(others) {
        match lock_dir(&dir) {
            Err(DataDirError::Locked { .. }) => {}
            result => return result.map(|lock| (dir, lock)),
        }
    }
    let dir = nodes.join(random_node_name());
    let lock = lock_dir(&dir)?;
    Ok((dir, lock))
}

fn list_node_dirs(nodes: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(nodes).into_iter().flatten().flatten();
    let paths = entries.map(|entry| entry.path());
    paths.filter(|path| path.is_dir()).sorted().collect()
}

/// Loads the node name, or generates and stores one. `starling up` uses the host name, and
/// `starling join` adds a random suffix to it.
fn load_or_create_name(dir: &Path, join: bool) -> Result<NodeId, DataDirError> {
    let path = dir.join(NAME_FILE);
    if let Ok(text) = std::fs::read_to_string(&path)
        && let Ok(name) = text.trim().parse()
    {
        return Ok(name);
    }
    let dir_name = dir
        .file_name()
        .and_then(|f| f.to_str())
        .filter(|f| join && f.starts_with(&host_name()));
    let text = match dir_name {
        Some(dir_name) => dir_name.to_owned(),
        None if join => random_node_name(),
        None => host_name(),
    };
    let name = NodeId::new(&text).map_err(|e| DataDirError::Io {
        path: path.clone(),
        source: io::Error::new(io::ErrorKind::InvalidData, e),
    })?;
    write_atomic(&path, format!("{name}\n")).map_err(io_error(&path))?;
    Ok(name)
}

/// Returns the first label of the host name, lowercased and limited to 40 bytes, or `node` if
/// empty.
fn host_name() -> String {
    let text = std::fs::read_to_string("/proc/sys/kernel/hostname")
        .or_else(|_| std::fs::read_to_string("/etc/hostname"));
    sanitize_host_name(text.unwrap_or_default().trim())
}

fn sanitize_host_name(host: &str) -> String {
    let label = host.split('.').next().unwrap_or_default().to_lowercase();
    let sanitized = label.replace(|c: char| !c.is_ascii_alphanumeric() && c != '_', "-");
    match sanitized.trim_matches(['-', '_']) {
        "" => "node".to_owned(),
        name => format!("{name:.40}"),
    }
}

/// Appends four random letters to the host name, so that nodes with the same host name get distinct
/// names.
pub(crate) fn random_node_name() -> String {
    let letter = |_| char::from(rand::random_range(b'a'..=b'z'));
    let suffix: String = (0..4).map(letter).collect();
    format!("{}-{suffix}", host_name())
}

/// Returns the key file and whether it may be generated. Tries `--key-file`, `dir`, then the
/// default data directory.
pub(crate) fn resolve_key_file(
    config: &Config,
    dir: &Path,
) -> Result<(PathBuf, bool), DataDirError> {
    if let Some(explicit) = &config.key_file {
        return Ok((explicit.clone(), false));
    }
    let local_key = dir.join(KEY_FILE);
    if !config.join || local_key.exists() {
        return Ok((local_key, !config.join));
    }
    match default_data_dir().map(|data_dir| data_dir.join(KEY_FILE)) {
        Some(path) if path.exists() => Ok((path, false)),
        _ => Err(DataDirError::NoKey),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::settings::{Key, setting};

    fn config(dir: Option<&Path>, flags: &[(&'static str, &str)], join: bool) -> Config {
        let mut flags: Vec<_> = flags
            .iter()
            .map(|(name, text)| (setting(name).unwrap().key, (*text).to_owned()))
            .collect();
        flags.push((Key::engine, "simulated".into()));
        if join {
            flags.push((Key::seeds, "127.0.0.1:1".into()));
        }
        if let Some(dir) = dir {
            flags.push((Key::data_dir, dir.display().to_string()));
        }
        Config::from_flags(join, &flags).unwrap()
    }

    #[test]
    fn every_version_opens_with_its_name_and_boot_counter() {
        let newest = starling_golden::stored_sample("data-dir", VERSION);
        let read_version = |dir: &Path| std::fs::read(dir.join(VERSION_FILE)).unwrap();

        for version in 0..=VERSION {
            let sample = starling_golden::stored_sample("data-dir", version);
            let data_dir = DataDir::acquire(&config(Some(sample.path()), &[], false)).unwrap();
            let counter = starling_cluster::membership::boot_counter::current(sample.path());

            assert_eq!(data_dir.name.as_str(), "sample");
            assert_eq!(
                counter.unwrap(),
                starling_ids::Incarnation(u64::from(version) + 1)
            );
            assert_eq!(read_version(sample.path()), read_version(newest.path()));
        }
    }

    #[test]
    fn newer_directory_is_refused_and_left_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(VERSION_FILE);
        std::fs::write(&file, "2\n").unwrap();

        let error = DataDir::acquire(&config(Some(dir.path()), &[], false)).unwrap_err();
        assert!(error.to_string().contains("upgrade this node"), "{error}");
        assert_eq!(std::fs::read_to_string(file).unwrap(), "2\n");
        assert!(!dir.path().join(NAME_FILE).exists());
    }

    #[test]
    fn directory_is_locked_until_drop() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(Some(dir.path()), &[("name", "one")], false);
        let data_dir = DataDir::acquire(&config).unwrap();
        assert!(data_dir.generate_key && data_dir.key_file == dir.path().join(KEY_FILE));
        let error = DataDir::acquire(&config).unwrap_err();
        assert!(matches!(error, DataDirError::Locked { .. }), "{error}");
        drop(data_dir);
        DataDir::acquire(&config).unwrap();
    }

    #[test]
    fn node_file_is_ignored_unless_directory_is_locked() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir =
            DataDir::acquire(&config(Some(dir.path()), &[("name", "one")], false)).unwrap();
        let file = NodeFile {
            name: data_dir.name.clone(),
            address: "127.0.0.1:7400".parse().unwrap(),
            http: None,
            tls_cert_file: None,
            pid: 1,
            started: 0,
            key_file: data_dir.key_file.clone(),
        };
        data_dir.write_node_file(&file).unwrap();
        assert_eq!(find_running_nodes(Some(dir.path())).unwrap()[0].1, file);
        let text = std::fs::read_to_string(dir.path().join(NODE_FILE)).unwrap();
        drop(data_dir);
        assert!(find_running_nodes(Some(dir.path())).is_err());
        std::fs::write(dir.path().join(NODE_FILE), text).unwrap();
        assert!(
            find_running_nodes(Some(dir.path())).is_err(),
            "a file left by a killed process does not count"
        );
    }

    #[test]
    fn unnamed_join_reuses_free_directory_and_its_name() {
        let nodes = tempfile::tempdir().unwrap();
        let (first, first_lock) = acquire_node_dir(nodes.path(), false).unwrap();
        let name = load_or_create_name(&first, true).unwrap();
        let (second, _) = acquire_node_dir(nodes.path(), false).unwrap();
        assert_ne!(first, second);
        drop(first_lock);
        let (reused, _) = acquire_node_dir(nodes.path(), false).unwrap();
        assert_eq!(reused, first);
        assert_eq!(load_or_create_name(&reused, true).unwrap(), name);
    }

    #[test]
    fn unnamed_gateway_gets_its_responses_back_in_any_order() {
        for (gateway, worker) in [("a", "b"), ("b", "a")] {
            let nodes = tempfile::tempdir().unwrap();
            let [gateway, worker] = [gateway, worker].map(|name| nodes.path().join(name));
            for dir in [&gateway, &worker] {
                std::fs::create_dir(dir).unwrap();
                load_or_create_name(dir, true).unwrap();
            }
            std::fs::create_dir(gateway.join(RESPONSES_DIR)).unwrap();

            let (taken, _lock) = acquire_node_dir(nodes.path(), false).unwrap();
            assert_eq!(taken, worker);
            assert_ne!(acquire_node_dir(nodes.path(), false).unwrap().0, gateway);
            assert_eq!(acquire_node_dir(nodes.path(), true).unwrap().0, gateway);
        }
    }

    #[test]
    fn host_names_are_sanitized() {
        for (host, name) in [
            ("Web01.Example.org", "web01"),
            ("-x-", "x"),
            ("", "node"),
            ("a b", "a-b"),
        ] {
            assert_eq!(sanitize_host_name(host), name);
        }
        assert!(NodeId::new(&random_node_name()).is_ok());
    }
}
