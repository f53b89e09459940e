//! [`Mesh`], the handle to a running node: endpoints, streams, discovery and control messages.
//!
//! The root supervisor starts its children in this order:
//!
//! ```text
//! control, handlers, links, connection-pool, sessions, directory, membership, keys, listener, roles...
//! ```
//!
//! Children stop in reverse order, so gossip stops while links (multiplexed connections to peers)
//! can still flush remaining traffic.

mod extension;
mod fatal_error;
mod startup;
mod write_errors;

#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
pub use fatal_error::FatalError;
use serde::de::DeserializeOwned;
use starling_ids::{EndpointName, Incarnation, NameError, NodeId};
use startup::NodeStartup;
use thiserror::Error;
use tokio::sync::watch;

use self::extension::Extensions;
pub use self::extension::{Extension, WeakMesh};
use crate::blobs::Blobs;
use crate::config::{ClusterConfig, ConfigError};
use crate::control::{ControlPlane, Inbox, RemoteMessage, Reply};
use crate::discovery::{DirectoryHandle, NodeRecord, PublishError, Snapshot};
use crate::key_rotation::{IncompatibleSeed, KeyRotator, catch_up};
use crate::membership::{
    AdvertiseError, MembershipHandle, MembershipView, NameClaim, NameClaimError, Seeds, advertise,
    bind_pair, claim,
};
use crate::security::{ClusterTls, KeyFileError, LiveKeyRing, TlsError};
use crate::supervision::{ActorRegistry, RestartPolicy, SupervisorError, SupervisorHandle};
use crate::transport::connector::Connector;
use crate::transport::stream::{Context, Endpoints, OpenedStream, RpcError, StreamError};

/// Cluster name used in gossip authentication. It is constant because the key already separates
/// clusters.
const CLUSTER_NAME: &str = "starling";

/// Time that [`Mesh::leave`] waits for in-flight SDK requests and messages.
pub const LEAVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Error returned when a node fails to start.
#[derive(Debug, Error)]
pub enum ClusterError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The cluster key is missing or its file is unusable.
    #[error(transparent)]
    Key(#[from] KeyFileError),
    /// The port could not be bound for TCP and UDP.
    #[error("cannot listen on {0} (TCP and UDP): {1}")]
    Bind(SocketAddr, std::io::Error),
    /// No routable address could be advertised.
    #[error(transparent)]
    Advertise(#[from] AdvertiseError),
    /// The cluster's release is too old or too new.
    #[error(transparent)]
    Incompatible(#[from] IncompatibleSeed),
    /// The node name is in use, or the boot counter could not be incremented.
    #[error(transparent)]
    Claim(#[from] NameClaimError),
    /// TLS certificate generation failed.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// An actor failed to start.
    #[error(transparent)]
    Actor(#[from] SupervisorError),
    /// A built-in name failed validation, which indicates a bug.
    #[error(transparent)]
    Name(#[from] NameError),
}

impl From<Infallible> for ClusterError {
    fn from(never: Infallible) -> Self {
        match never {}
    }
}

/// A running node. Cheap to clone. Dropping the last clone leaves it running: call [`Mesh::leave`].
#[derive(Clone, derive_more::Debug)]
#[debug("Mesh({}, {})", self.inner.node, self.inner.incarnation)]
pub struct Mesh {
    inner: Arc<Inner>,
}

struct Inner {
    node: NodeId,
    incarnation: Incarnation,
    address: SocketAddr,
    root: SupervisorHandle,
    connector: Arc<Connector>,
    control: ControlPlane,
    directory: DirectoryHandle,
    membership: MembershipHandle,
    view: watch::Receiver<Arc<MembershipView>>,
    extensions: Extensions,
    blobs: Blobs,
    tls: ClusterTls,
    keys: KeyRotator,
}

impl Mesh {
    /// Starts a node and returns once it is listening. Peers appear in [`Mesh::watch`] as gossip
    /// discovers them.
    pub async fn start(config: ClusterConfig) -> Result<Self, ClusterError> {
        config.validate()?;
        let seeds = Seeds::new(&config.seeds).map_err(ConfigError::invalid_seeds)?;

        let bind_error = |error| ClusterError::Bind(config.bind, error);
        let (listener, gossip) = bind_pair(config.bind).map_err(bind_error)?;
        let bound = listener.local_addr().map_err(bind_error)?;
        let seed_addresses = seeds.resolve().await;
        let address = advertise(bound, config.advertise, &seed_addresses)?;

        let keys = LiveKeyRing::from(&config.keys);
        catch_up(&keys, &seed_addresses, address).await?;
        let incarnation = claim(NameClaim {
            socket: &gossip,
            keys: &keys,
            cluster: CLUSTER_NAME,
            seeds: &seed_addresses,
            node: &config.name,
            address,
            data_dir: &config.data_dir,
        })
        .await?;

        let tls = ClusterTls::new(&keys, &config.name)?;

        // `max_failures` counts the failures of all root children together. A single crash-looping
        // child is throttled by its restart backoff instead.
        let policy = RestartPolicy {
            max_failures: 20,
            ..RestartPolicy::default()
        };
        let root = SupervisorHandle::root(ActorRegistry::default(), policy).await?;

        let startup = NodeStartup {
            config,
            address,
            incarnation,
            tls,
            seeds,
            root: root.clone(),
        };
        let started = startup.run(listener, gossip).await;
        if started.is_err() {
            root.stop_all().await?;
        }
        started
    }

    /// This node's name.
    pub fn node(&self) -> &NodeId {
        &self.inner.node
    }

    /// Returns this node's incarnation, a number that increases each time the node starts.
    pub fn incarnation(&self) -> Incarnation {
        self.inner.incarnation
    }

    /// Returns the address advertised to peers.
    pub fn address(&self) -> SocketAddr {
        self.inner.address
    }

    /// Returns the handle for rotating cluster keys.
    pub fn keys(&self) -> &KeyRotator {
        &self.inner.keys
    }

    /// Returns the registry of stream endpoints served by this node.
    pub fn endpoints(&self) -> &Endpoints {
        &self.inner.connector.endpoints
    }

    /// Returns the root supervisor.
    pub fn supervisor(&self) -> &SupervisorHandle {
        &self.inner.root
    }

    /// Returns the registry of this node's actors.
    pub fn actor_registry(&self) -> &ActorRegistry {
        self.inner.root.registry()
    }

    /// Returns the latest service discovery snapshot, which includes this node.
    pub fn snapshot(&self) -> Arc<Snapshot> {
        self.inner.directory.snapshot()
    }

    /// Subscribes to service discovery snapshots.
    pub fn watch(&self) -> watch::Receiver<Arc<Snapshot>> {
        self.inner.directory.watch()
    }

    /// Updates this node's service discovery record, increments its version and announces the
    /// change to peers.
    ///
    /// # Errors
    /// Fails without applying the change if the record would exceed the control message limit or an
    /// instance would make an invalid lifecycle transition.
    pub fn publish(&self, change: impl FnOnce(&mut NodeRecord)) -> Result<(), PublishError> {
        self.inner.directory.publish(change)
    }

    /// Opens a stream to `endpoint` on the given node incarnation and waits for it to be accepted.
    ///
    /// Local streams use in-process channels. Remote streams use a link that is dialed on demand.
    pub async fn open(
        &self,
        node: &NodeId,
        incarnation: Incarnation,
        endpoint: &EndpointName,
        context: Context,
        body: Bytes,
    ) -> Result<OpenedStream, StreamError> {
        self.inner
            .connector
            .open(node, incarnation, endpoint, context, body)
            .await
    }

    /// Returns the address of the last live process that tried to join under this node's name and
    /// was rejected.
    pub fn conflicting_address(&self) -> Option<SocketAddr> {
        Some(self.inner.view.borrow().duplicate.as_ref()?.address())
    }

    /// Returns the node's TLS identity, with which to secure connections for bulk data.
    pub fn tls(&self) -> &ClusterTls {
        &self.inner.tls
    }

    /// Returns a handle for sharing content-addressed blobs between nodes.
    pub fn blobs(&self) -> Blobs {
        self.inner.blobs.clone()
    }

    /// Sends a message to its actor on `node`, which may be this node, and returns the reply. See
    /// [`ControlPlane::call`] for the errors.
    pub async fn call<M: RemoteMessage, T: DeserializeOwned>(
        &self,
        node: &NodeId,
        message: impl FnOnce(Reply<T>) -> M,
        timeout: Duration,
    ) -> Result<T, RpcError> {
        self.inner.control.call(node, message, timeout).await
    }

    /// Lets peers, this node and the CLI send messages to `inbox`. See [`ControlPlane::expose`].
    pub async fn expose(&self, inbox: impl Inbox) -> Result<(), SupervisorError> {
        self.inner.control.expose(inbox).await
    }

    #[cfg(test)]
    pub(crate) fn control(&self) -> &ControlPlane {
        &self.inner.control
    }

    /// Shuts the node down gracefully.
    ///
    /// Rejects new remote requests as `Draining`, waits up to [`LEAVE_TIMEOUT`] for in-flight SDK
    /// handlers and messages, announces the departure and stops all actors. When called from a
    /// handler, the wait includes that handler and therefore lasts the full timeout.
    pub async fn leave(&self) {
        self.leave_with_timeout(LEAVE_TIMEOUT).await;
    }

    /// Like [`Self::leave`], with a custom drain timeout. Zero skips draining.
    pub async fn leave_with_timeout(&self, timeout: Duration) {
        self.inner.extensions.before_leave(self, timeout).await;
        if let Err(error) = self.inner.membership.leave().await {
            tracing::warn!(%error, "failed to announce departure through gossip");
        }
        if let Err(error) = self.inner.root.stop_all().await {
            tracing::warn!(%error, "failed to stop the actor tree cleanly");
        }
    }
}
