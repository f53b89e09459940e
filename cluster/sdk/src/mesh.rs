//! The entry point of the SDK: a node handle that creates endpoints, groups and actors.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use rand::seq::SliceRandom;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_bytes::ByteBuf;
use starling_cluster::config::ClusterConfig;
use starling_cluster::mesh::{ClusterError, Mesh as CoreMesh};
use starling_cluster::supervision::Restart;
use starling_cluster::transport::stream::{RpcError, RpcErrorKind};
use starling_ids::{EndpointName, LabelSelector, NameError, NodeId};
use tokio::time::Instant;

use crate::actor::definition::Actor;
use crate::actor::spawned::link_owners::Owner;
use crate::actor::spawned::local::ActorHandle;
use crate::actor::spawned::protocol::{SpawnError, SpawnRequest, SpawnerMessage, actor_endpoint};
use crate::actor::spawned::registry::SdkRegistry;
use crate::actor::spawned::remote::{Lifetime, RemoteActor, SpawnOptions};
use crate::actor::spawned::spawn::{SpawnParams, spawn_named};
use crate::actor::spawned::spawner::{install, start_spawner};
use crate::call::codec::{decode_request, encode_reply};
use crate::discovery::initial_sync::InitialSync;
use crate::discovery::instances::{self, InstanceView, RESERVED_NAMESPACE};
use crate::discovery::watch::InstanceWatch;
use crate::endpoint::Namespace;
use crate::error::CallError;
use crate::keyed::client::KeyedActors;
use crate::keyed::host::HostBuilder;
use crate::keyed::listing::list_actors;
use crate::keyed::protocol::ActorInfo;
use crate::launcher::WorkerLauncher;
use crate::model::ModelClient;
use crate::process_group::Group;
use crate::server::drain::DrainState;

/// A running node with the SDK attached. Cheap to clone.
///
/// Dereferences to the [core handle](CoreMesh), which provides membership, raw streams and
/// shutdown. Dropping the last clone leaves the node running: call [`leave`](CoreMesh::leave).
#[derive(Debug, Clone, derive_more::Deref)]
pub struct Mesh(CoreMesh);

impl Mesh {
    /// Attaches the SDK to a running node, which then accepts remote spawn, stop and monitor
    /// requests.
    ///
    /// Idempotent: all handles to one node share their actors, factories and drain state.
    pub fn attach(core: &CoreMesh) -> Self {
        // Create the drain state now, so that registering an endpoint after `leave()` fails even if
        // none was registered before.
        DrainState::from_mesh(core);
        install(core);
        Self(core.clone())
    }

    /// Starts a node from a [`crate::JoinConfig`] or [`ClusterConfig`] and joins its seeds. Without
    /// seeds, starts a new cluster.
    ///
    /// Returns once the node is listening. Other members appear as gossip discovers them.
    ///
    /// # Errors
    /// Fails if the configuration is invalid or the node cannot start.
    pub async fn join<C>(config: C) -> Result<Self, ClusterError>
    where
        C: TryInto<ClusterConfig>,
        ClusterError: From<C::Error>,
    {
        let config = config.try_into()?;
        let has_seeds = !config.seeds.is_empty();
        let core = CoreMesh::start(config).await?;
        if has_seeds {
            InitialSync::expect_peers(&core);
        }
        start_spawner(&core).await;
        Ok(Self::attach(&core))
    }

    /// Returns a namespace. Names have 1 to 48 characters from `a-z 0-9 . _ -`; `starling` is
    /// reserved.
    pub fn namespace(&self, name: &str) -> Result<Namespace, NameError> {
        if name == RESERVED_NAMESPACE {
            return Err(NameError {
                field: "namespace",
                value: name.to_owned(),
                rule: "a name other than the reserved `starling`".to_owned(),
            });
        }
        EndpointName::new(&format!("{name}/c/e"))?;
        Ok(Namespace {
            mesh: self.0.clone(),
            name: name.to_owned(),
        })
    }

    /// Returns all endpoint instances in this node's service discovery snapshot, sorted by
    /// (endpoint, node).
    pub fn list_instances(&self) -> Vec<InstanceView> {
        instances::list(&self.current_snapshot(), |_| true)
    }

    /// Watches the instances of all endpoints.
    pub fn watch_instances(&self) -> InstanceWatch {
        InstanceWatch::new(self, |_| true)
    }

    /// Returns a process group. Names have 1 to 48 characters from `a-z 0-9 . _ -`.
    pub fn group<Req, Resp>(&self, name: &str) -> Result<Group<Req, Resp>, NameError> {
        EndpointName::new(&format!("group/{name}/e"))?;
        Ok(Group::new(self, name))
    }

    /// Prepares to host the keyed actors of `kind` on this node; call [`HostBuilder::start`] next.
    ///
    /// `constructor` receives the key, and runs whenever an actor is activated here.
    pub fn host<A: Actor>(
        &self,
        kind: &str,
        constructor: impl Fn(&str) -> A + Send + Sync + 'static,
    ) -> HostBuilder<A> {
        let construct = move |key: &str| Ok::<A, RpcError>(constructor(key));
        HostBuilder::<A>::new(self, kind, Arc::new(construct))
    }

    /// Returns a client for the keyed actors of `kind`, wherever they are hosted. Kinds have 1 to
    /// 48 characters from `a-z 0-9 . _ -`.
    ///
    /// Only the message types of `A` are used, so the host may be written in Python.
    pub fn actors<A: Actor>(&self, kind: &str) -> Result<KeyedActors<A>, NameError> {
        KeyedActors::new(self, kind)
    }

    /// Lists the actors of `kind` that are active or have saved state, sorted by key. Without a
    /// `key`, this reads every state of the kind. It activates no actor.
    ///
    /// # Errors
    /// Fails if the kind has no host, or if a host or the store does not answer.
    pub async fn list_actors(
        &self,
        kind: &str,
        key: Option<&str>,
    ) -> Result<Vec<ActorInfo>, CallError> {
        Box::pin(list_actors(self, kind, key)).await
    }

    /// Returns a client for a model that the cluster's gateways serve.
    pub fn model(&self, name: &str) -> ModelClient {
        ModelClient::new(self, name)
    }

    /// Returns a client that starts and stops workers from the nodes' profiles.
    pub fn launcher(&self) -> WorkerLauncher {
        WorkerLauncher::new(self)
    }

    /// Spawns an actor under the `sdk` supervisor, calling `constructor` on every start and
    /// restart.
    ///
    /// The name must be unique on this node and have 1 to 48 characters from `a-z 0-9 . _ -`. Other
    /// nodes reach the actor with [`Mesh::actor_on`].
    pub async fn spawn<A: Actor>(
        &self,
        name: &str,
        restart: Restart,
        constructor: impl Fn() -> A + Send + Sync + 'static,
    ) -> Result<ActorHandle<A>, SpawnError> {
        let params = SpawnParams {
            restart,
            id: rand::random(),
            owner: None,
        };
        let construct = move |_: &str| Ok::<A, RpcError>(constructor());
        spawn_named::<A>(self, name, params, Arc::new(construct)).await
    }

    /// Registers a factory for [`Mesh::spawn_on`], replacing any factory of the same name.
    ///
    /// `constructor` runs on every start and restart. An error on the first start is returned to
    /// the spawner.
    pub fn register_factory<Args, A>(
        &self,
        name: &str,
        constructor: impl Fn(Args) -> Result<A, RpcError> + Send + Sync + 'static,
    ) where
        Args: DeserializeOwned + Send + 'static,
        A: Actor,
    {
        let constructor = Arc::new(constructor);
        let factory = move |mesh: CoreMesh, request: SpawnRequest| {
            let constructor = constructor.clone();
            async move {
                // Reject malformed arguments before spawning. Each start decodes its own copy.
                decode_request::<Args>(&request.args)?;
                let construct = move |_: &str| constructor(decode_request(&request.args)?);

                let params = SpawnParams {
                    restart: request.restart,
                    id: request.id,
                    owner: request.owner,
                };
                spawn_named::<A>(&mesh, &request.name, params, Arc::new(construct)).await?;
                Ok(())
            }
            .boxed()
        };

        SdkRegistry::from_mesh(self).add_factory(name, Arc::new(factory));
    }

    /// Spawns an actor from a factory registered on `node`, which may be the local node. Resolves
    /// once the actor is running. The actor is [linked](Lifetime::Linked): it stops when the
    /// calling actor or node exits.
    pub async fn spawn_on<A: Actor>(
        &self,
        node: &NodeId,
        factory: &str,
        args: &(impl Serialize + Sync),
    ) -> Result<RemoteActor<A>, SpawnError> {
        self.spawn_on_with(node, factory, args, SpawnOptions::default())
            .await
    }

    /// Like [`Self::spawn_on`], with explicit [`SpawnOptions`].
    pub async fn spawn_on_with<A: Actor>(
        &self,
        node: &NodeId,
        factory: &str,
        args: &(impl Serialize + Sync),
        options: SpawnOptions,
    ) -> Result<RemoteActor<A>, SpawnError> {
        let id: u64 = rand::random();
        let name = options
            .name
            .unwrap_or_else(|| format!("{factory}-{:08x}", id >> 32));
        actor_endpoint(&name)?;

        let owner = Owner::current(self);
        // An actor spawned locally by non-actor code needs no link: it already stops with this
        // node.
        let linked =
            options.lifetime == Lifetime::Linked && (owner.actor.is_some() || node != self.node());
        let request = SpawnRequest {
            factory: factory.to_owned(),
            name: name.clone(),
            id,
            restart: options.restart,
            args: ByteBuf::from(Vec::from(encode_reply(args)?)),
            owner: linked.then_some(owner),
        };

        let deadline = Instant::now() + options.timeout;
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let spawn = |reply| SpawnerMessage::Spawn(request.clone(), reply);
            match self.call(node, spawn, remaining).await {
                Ok(incarnation) => return Ok(RemoteActor::new(self, node, incarnation, name)?),
                // Safe to retry: the target deduplicates by `id`.
                Err(error)
                    if error.kind == RpcErrorKind::Unavailable && Instant::now() < deadline =>
                {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Like [`Self::spawn_on_with`], on a random node that has the factory and whose labels match
    /// `selector`. Fails with `NotFound` if there is none.
    pub async fn spawn_matching<A: Actor>(
        &self,
        selector: &LabelSelector,
        factory: &str,
        args: &(impl Serialize + Sync),
        options: SpawnOptions,
    ) -> Result<RemoteActor<A>, SpawnError> {
        InitialSync::wait(self).await;
        let mut nodes = self.snapshot().nodes.clone();
        nodes.retain(|view| selector.matches(&view.record.labels));
        nodes.shuffle(&mut rand::rng());
        nodes.sort_by_key(|view| view.state);

        for view in nodes {
            let node = &view.record.node;
            match self
                .spawn_on_with(node, factory, args, options.clone())
                .await
            {
                Err(SpawnError::Rejected(error))
                    if matches!(error.kind, RpcErrorKind::NotFound | RpcErrorKind::Draining) => {}
                result => return result,
            }
        }
        let message = format!("no node with matching labels has the factory {factory:?}");
        Err(RpcError::not_found(message).into())
    }

    /// Waits until `node` is a cluster member. Fails with `NotFound` on timeout.
    pub async fn wait_for_node(&self, node: &NodeId, timeout: Duration) -> Result<(), RpcError> {
        let mut snapshots = self.watch();
        let joined = snapshots.wait_for(|snapshot| snapshot.node(node).is_some());
        match tokio::time::timeout(timeout, joined).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(RpcError::not_found(format!("node {node} is not a member"))),
        }
    }

    /// Returns a handle to the named actor on `node`, without checking that the actor exists. The
    /// handle is valid until that node restarts. Fails with `NotFound` if the node is not a member.
    pub fn actor_on<A: Actor>(
        &self,
        node: &NodeId,
        name: &str,
    ) -> Result<RemoteActor<A>, SpawnError> {
        let incarnation = if node == self.node() {
            self.incarnation()
        } else {
            instances::node_incarnation(&self.snapshot(), node)
                .ok_or_else(|| RpcError::not_found(format!("node {node} is not a member")))?
        };
        Ok(RemoteActor::new(self, node, incarnation, name.to_owned())?)
    }
}
