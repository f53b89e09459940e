//! The entry point of the SDK: a node handle that creates endpoints, groups and actors.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use starling_cluster::mesh::Mesh as CoreMesh;
use futures::FutureExt;
use futures::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_bytes::ByteBuf;
use starling_cluster::config::ClusterConfig;
use starling_cluster::mesh::ClusterError;
use starling_cluster::supervision::Restart;
use starling_cluster::transport::stream::Fault;
use starling_cluster::transport::stream::FaultKind;
use starling_ids::EndpointName;
use starling_ids::NameError;
use starling_ids::NodeId;
use tokio::time::Instant;

use crate::actor::local::Actor;
use crate::actor::local::ActorHandle;
use crate::actor::owner::Owner;
use crate::actor::registry::Programs;
use crate::actor::remote::Lifetime;
use crate::actor::remote::RemoteActor;
use crate::actor::remote::SpawnOptions;
use crate::actor::spawn::Birth;
use crate::actor::protocol::OP_SPAWN;
use crate::actor::protocol::SpawnError;
use crate::actor::protocol::SpawnRequest;
use crate::actor::protocol::endpoint_of;
use crate::actor::spawn::install;
use crate::actor::spawn::spawn_named;
use crate::codec::decode_request;
use crate::codec::encode_reply;
use crate::discovery::instances;
use crate::discovery::instances::InstanceView;
use crate::discovery::watch::InstanceWatch;
use crate::endpoint::Namespace;
use crate::discovery::instances::RESERVED;
use crate::group::Group;
use crate::server::drain::DrainState;

/// A running node with the SDK attached. Cheap to clone.
///
/// Dereferences to the [core handle](CoreMesh), which provides membership, raw streams and shutdown. Dropping the last
/// clone leaves the node running: call [`leave`](CoreMesh::leave).
#[derive(Debug, Clone)]
pub struct Mesh(CoreMesh);

impl Deref for Mesh {
    type Target = CoreMesh;

    fn deref(&self) -> &CoreMesh {
        &self.0
    }
}

impl Mesh {
    /// Attaches the SDK to a running node, which then accepts remote spawn, stop and monitor requests.
    ///
    /// Idempotent: all handles to one node share their actors, factories and drain state.
    #[must_use]
    pub fn attach(core: &CoreMesh) -> Self {
        // Created eagerly, so that a node that leaves before serving anything still rejects later registrations.
        DrainState::of(core);
        install(core);
        Self(core.clone())
    }

    /// Joins a cluster through the seeds of a [`crate::JoinConfig`] (or [`ClusterConfig`]), or begins one when there are none.
    ///
    /// Returns as soon as the node answers; other members appear as gossip finds them. An error names the field.
    pub async fn join<C>(config: C) -> Result<Self, ClusterError>
    where
        C: TryInto<ClusterConfig>,
        ClusterError: From<C::Error>,
    {
        Ok(Self::attach(&CoreMesh::start(config.try_into()?).await?))
    }

    /// Begins the name of an endpoint: 1 to 48 of `a-z 0-9 . _ -`. `starling` is reserved.
    pub fn namespace(&self, name: &str) -> Result<Namespace, NameError> {
        if name == RESERVED {
            let rule = "this namespace belongs to the product; take another";
            return Err(NameError { field: "namespace", value: name.to_owned(), rule });
        }
        EndpointName::new(&format!("{name}/c/e"))?;
        Ok(Namespace { mesh: self.0.clone(), name: name.to_owned() })
    }

    /// Every instance of every endpoint that this node knows, sorted by (endpoint, node).
    #[must_use]
    pub fn list_instances(&self) -> Vec<InstanceView> {
        instances::list(&self.current(), |_| true)
    }

    /// Follows all instances.
    #[must_use]
    pub fn watch_instances(&self) -> InstanceWatch {
        InstanceWatch::new(self, |_| true)
    }

    /// A group by its name, 1 to 48 of `a-z 0-9 . _ -`, with the types that its members speak.
    pub fn group<Req, Resp>(&self, name: &str) -> Result<Group<Req, Resp>, NameError> {
        EndpointName::new(&format!("group/{name}/e"))?;
        Ok(Group::new(self, name))
    }

    /// Starts an actor under `programs/NAME`; `make` builds it for each of its lives. The name is 1 to 48 of
    /// `a-z 0-9 . _ -`, unique on this node. Other nodes reach it with [`Mesh::actor_on`].
    pub async fn spawn<A: Actor>(
        &self,
        name: &str,
        restart: Restart,
        make: impl Fn() -> A + Send + Sync + 'static,
    ) -> Result<ActorHandle<A>, SpawnError> {
        let birth = Birth { restart, id: rand::random(), owner: None };
        spawn_named(self, name, birth, Arc::new(move || Ok(make()))).await
    }

    /// Lets other nodes start actors here by the name of a factory and arguments. `make` builds the actor for each of
    /// its lives; a fault is told to who asked. A factory of the same name is replaced.
    pub fn register_factory<Args, A>(&self, name: &str, make: impl Fn(Args) -> Result<A, Fault> + Send + Sync + 'static)
    where
        Args: DeserializeOwned + Send + 'static,
        A: Actor,
    {
        let make = Arc::new(make);
        let factory = move |mesh: CoreMesh, request: SpawnRequest| -> BoxFuture<'static, Result<(), Fault>> {
            let make = make.clone();
            async move {
                let SpawnRequest { name, id, args, restart, owner, .. } = request;
                // Read once here, so that a wrong argument is told as such; and again for each life.
                decode_request::<Args>(&args)?;
                let begin = move || make(decode_request(&args)?);
                let birth = Birth { restart: restart.into(), id, owner };
                spawn_named(&mesh, &name, birth, Arc::new(begin)).await?;
                Ok(())
            }
            .boxed()
        };
        Programs::of(self).add_factory(name, Arc::new(factory));
    }

    /// Starts an actor on a node (also on this one) with a factory that it has registered. Resolves when the actor
    /// runs there. It ends with whoever starts it ([`Lifetime::Linked`]).
    pub async fn spawn_on<A: Actor>(
        &self,
        node: &NodeId,
        factory: &str,
        args: &(impl Serialize + Sync),
    ) -> Result<RemoteActor<A>, SpawnError> {
        self.spawn_on_with(node, factory, args, SpawnOptions::default()).await
    }

    /// The same with a name, a restart policy, a lifetime and a limit of the caller's.
    pub async fn spawn_on_with<A: Actor>(
        &self,
        node: &NodeId,
        factory: &str,
        args: &(impl Serialize + Sync),
        options: SpawnOptions,
    ) -> Result<RemoteActor<A>, SpawnError> {
        let id: u64 = rand::random();
        let name = options.name.unwrap_or_else(|| format!("{factory}-{:08x}", id >> 32));
        endpoint_of(&name)?;
        let owner = Owner::current(self);
        // An actor that this node starts on itself ends with the node anyway.
        let linked = options.lifetime == Lifetime::Linked && (owner.actor.is_some() || node != self.node());
        let request = encode_reply(&SpawnRequest {
            factory: factory.to_owned(),
            name: name.clone(),
            id,
            restart: options.restart.into(),
            args: ByteBuf::from(Vec::from(encode_reply(args)?)),
            owner: linked.then_some(owner),
        })?;
        let deadline = Instant::now() + options.limit;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.call(node, OP_SPAWN, request.clone(), left).await {
                Ok(reply) => return Ok(RemoteActor::at(self, node, decode_request(&reply)?, name)?),
                // The question may have been acted on; the same id asked again starts no second actor.
                Err(fault) if fault.kind == FaultKind::Unavailable && Instant::now() < deadline => {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                Err(fault) => return Err(fault.into()),
            }
        }
    }

    /// Waits until a node is a member. `NotFound` when it is none within `limit`.
    pub async fn wait_for_node(&self, node: &NodeId, limit: Duration) -> Result<(), Fault> {
        let mut snapshots = self.watch();
        let seen = tokio::time::timeout(limit, snapshots.wait_for(|snapshot| snapshot.node(node).is_some())).await;
        match seen {
            Ok(Ok(_)) => Ok(()),
            _ => Err(Fault::new(FaultKind::NotFound, format!("node {node} is not a member"))),
        }
    }

    /// The actor that runs, or will run, under `name` on a node in its present life. `NotFound` when the node is not a
    /// member. Whether there is such an actor shows when it is asked.
    pub fn actor_on<A: Actor>(&self, node: &NodeId, name: &str) -> Result<RemoteActor<A>, SpawnError> {
        let incarnation = if node == self.node() {
            Some(self.incarnation())
        } else {
            self.snapshot().node(node).map(|view| view.record.incarnation)
        };
        let unknown = || Fault::new(FaultKind::NotFound, format!("node {node} is not a member"));
        Ok(RemoteActor::at(self, node, incarnation.ok_or_else(unknown)?, name.to_owned())?)
    }
}
