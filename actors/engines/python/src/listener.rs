//! The actor that owns the Python socket and one task per connection.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use starling_actors::supervision_tree::DynamicWorkers;
use starling_cluster::supervision::{RestartPolicy, TaskOwner, supervised_task};
use starling_sdk::{Mesh, StateStore};
use tokio::net::{UnixListener, UnixStream};

use super::actors::ActorTable;
use super::calls::Caller;
use super::endpoints::EndpointTable;
use super::options::PythonOptions;
use super::session::{MAX_CALLS, SessionContext};

/// Name of the socket in the data directory.
const DEFAULT_SOCKET: &str = "python.sock";
/// Leaves room for registrations, idle connections, and calls that are being rejected.
const MAX_CONNECTIONS: usize = 4 * MAX_CALLS;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Listens until the node leaves the cluster. A node that cannot bind the default path, which may
/// be too long for a socket, runs without Python workers.
pub async fn start(
    options: PythonOptions,
    data_dir: &Path,
    mesh: &Mesh,
    workers: &DynamicWorkers,
    actor_store: Option<StateStore>,
) -> io::Result<()> {
    let configured = options.socket.clone();
    let path = configured.unwrap_or_else(|| data_dir.join(DEFAULT_SOCKET));
    let socket = match SocketFile::bind(&path).await {
        Ok(socket) => Arc::new(socket),
        Err(error) if options.socket.is_none() => {
            tracing::warn!(path = %path.display(), %error, "Python workers cannot connect; pass --python-socket PATH");
            return Ok(());
        }
        Err(error) => return Err(io::Error::other(format!("{}: {error}", path.display()))),
    };

    let supervisor = mesh
        .supervisor()
        .child_supervisor("python", RestartPolicy::without_escalation())
        .await
        .map_err(io::Error::other)?;
    let context = Arc::new(SessionContext {
        options,
        endpoints: EndpointTable::new(mesh),
        actors: ActorTable::new(mesh, actor_store),
        caller: Caller::new(mesh),
        outbound_calls: mesh.extension(),
        workers: workers.clone(),
        supervisor: supervisor.clone(),
    });

    let accept = move || socket.clone().accept_loop(context.clone());
    let spec = supervised_task("socket", "python-socket", accept);
    supervisor.add(spec).await.map_err(io::Error::other)
}

/// A listening socket. Dropping it removes its file.
struct SocketFile {
    listener: UnixListener,
    path: PathBuf,
}

impl SocketFile {
    /// Replaces the socket of a dead process, but neither a live socket nor another kind of file.
    async fn bind(path: &Path) -> io::Result<Self> {
        if fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket())
            && let Err(error) = UnixStream::connect(path).await
            && error.kind() == ErrorKind::ConnectionRefused
        {
            fs::remove_file(path)?;
        }
        let socket = Self {
            listener: UnixListener::bind(path)?,
            path: path.to_owned(),
        };
        fs::set_permissions(path, Permissions::from_mode(0o600))?;
        Ok(socket)
    }

    async fn accept_loop(self: Arc<Self>, context: Arc<SessionContext>) {
        let connections = TaskOwner::isolated(MAX_CONNECTIONS);
        let uid = rustix::process::geteuid().as_raw();
        loop {
            match self.listener.accept().await {
                // The file mode does not stop a process that connected before the mode was set.
                Ok((socket, _)) if !socket.peer_cred().is_ok_and(|peer| peer.uid() == uid) => {
                    tracing::warn!("rejected a Python connection; run it as the node's user");
                }
                Ok((socket, _)) => {
                    if !connections.spawner().spawn(context.clone().serve(socket)) {
                        tracing::warn!(limit = MAX_CONNECTIONS, "too many Python connections");
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a Python connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        // The next start replaces a file that is left behind.
        fs::remove_file(&self.path).ok();
    }
}
