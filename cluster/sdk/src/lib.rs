//! The Starling SDK: actors, typed endpoints and model calls for a program that joins a cluster as
//! a node. It contains no engine, router or gateway.
//!
//! | Task | API |
//! |---|---|
//! | Join a cluster | [`Mesh::join`], [`JoinConfig`] |
//! | Host actors that are activated by key | [`Actor`], [`Mesh::host`] |
//! | Call a keyed actor | [`Mesh::actors`], then [`KeyedActor::call`] or [`KeyedActor::stream`] |
//! | Save an actor's state | `Durable` and `StateStore`, with the feature `durable` or `s3` |
//! | Run a long method | [`ActorContext::checkpoint`], and `HostBuilder::read_only` to serve reads meanwhile |
//! | Call a model | [`Mesh::model`], [`ActorContext::model`] |
//! | Start and stop workers | [`Mesh::launcher`] |
//! | Serve requests | [`Endpoint::serve`], [`Endpoint::serve_stream`], [`Endpoint::serve_duplex`], [`Endpoint::serve_actor`] |
//! | Call an endpoint | [`Endpoint::client`], then [`Client::unary`], [`Client::stream`] or [`Client::duplex`] |
//! | Spawn a supervised actor | [`Mesh::spawn`], [`Actor`] |
//! | Spawn an actor remotely | [`Mesh::register_factory`] on the target, then [`Mesh::spawn_on`]; see [`Lifetime`] |
//! | Message or monitor an actor | [`RemoteActor::call`], [`RemoteActor::send`], [`RemoteActor::monitor`] |
//! | Discover instances | [`Mesh::list_instances`], [`Endpoint::watch`] |
//! | Broadcast to a process group | [`Mesh::group`] |
//! | Add middleware | [`Operator`] |
//!
//! Messages are encoded as MessagePack with field names, so either side can add fields that have
//! defaults. A call made inside a handler inherits the request ID, trace context, attempt, tenant,
//! priority, baggage and deadline of the [`current_call`].
#![forbid(unsafe_code)]

mod actor;
mod call;
mod client;
mod config;
mod discovery;
#[cfg(feature = "durable")]
mod durable;
mod endpoint;
mod error;
mod keyed;
mod launcher;
mod mesh;
mod model;
mod process_group;
mod server;

#[cfg(test)]
mod tests;

pub use actor::definition::{Actor, ActorContext, ActorSender, Replies};
pub use actor::reminders::Timer;
pub use actor::spawned::lifecycle::StopReason;
pub use actor::spawned::local::ActorHandle;
pub use actor::spawned::monitor::{ActorEvent, Monitor};
pub use actor::spawned::outbox::SendError;
pub use actor::spawned::protocol::SpawnError;
pub use actor::spawned::remote::{Lifetime, RemoteActor, SpawnOptions};
pub use call::context::{CallInfo, current_call};
pub use call::typed_stream::{Receiver, Sender};
pub use client::Client;
pub use client::middleware::{InnerService, Operator, Pipeline, Service, ServiceFn, service_fn};
pub use client::picker::{Candidate, Picker};
pub use client::response_stream::{Duplex, ResponseStream};
pub use config::JoinConfig;
pub use discovery::instances::{InstanceEvent, InstanceId, InstanceView};
pub use discovery::watch::InstanceWatch;
#[cfg(feature = "durable")]
pub use durable::{Durable, OlderState, StateStore, StoreError, StoreFolder};
pub use endpoint::{Component, Endpoint, Namespace};
pub use error::{CallError, DirectoryError, RequestError};
pub use keyed::client::{KeyedActor, KeyedActors};
pub use keyed::host::{HostBuilder, KeyedHost};
pub use keyed::protocol::ActorInfo;
pub use launcher::{
    LaunchedWorker, LauncherRequest, LauncherStatus, ProfileStatus, WorkerLauncher, WorkerState,
};
pub use mesh::Mesh;
pub use model::protocol::{ModelApi, ModelCall};
pub use model::types::{Choice, Completion, FunctionCall, Message, TokenLogprob, ToolCall, Usage};
pub use model::{ModelClient, ModelRequest};
#[cfg(feature = "durable")]
pub use object_store;
pub use process_group::{Group, GroupMember};
pub use server::duplex::IncomingDuplex;
pub use server::registration::{ServeError, ServedEndpoint};
pub use server::stream_generator::{Emitter, emit};
pub use starling_cluster::config::{ClusterConfig, ConfigError, LinkTimeouts};
pub use starling_cluster::discovery::{
    Instance, InstanceKind, Lifecycle, NodeRecord, NodeState, NodeView, PublishError, Snapshot,
};
pub use starling_cluster::mesh::{ClusterError, FatalError, LEAVE_TIMEOUT, Mesh as CoreMesh};
pub use starling_cluster::security::{ClusterKey, KeyFileError, KeyRing};
pub use starling_cluster::supervision::{self, Restart};
pub use starling_cluster::transport::stream::{
    Acceptor, Context, Endpoints, ErrorLayer, IncomingStream, OpenedStream, RetryAdvice, RpcError,
    RpcErrorKind, StreamError, StreamHandler, StreamRx, StreamTx,
};
pub use starling_ids::baggage::{Baggage, BaggageError};
pub use starling_ids::{
    AttemptId, EndpointName, Incarnation, LabelSelector, ModelId, NameError, NodeId, RequestId,
    SelectorError, WorkerId,
};
pub use {bytes, futures, ractor};
