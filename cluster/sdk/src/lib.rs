//! The Starling SDK: typed endpoints, clients, actors, process groups and pipelines on a [`Mesh`].
//!
//! Adds serialization, load balancing, retries and supervision to the cluster's streams and service
//! directory. Applications use it through the `starling` crate.
//!
//! | Task | API |
//! |---|---|
//! | Join a cluster | [`Mesh::join`], [`JoinConfig`] |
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
mod call_context;
mod client;
mod codec;
mod config;
mod discovery;
mod endpoint;
mod error;
mod mesh;
mod middleware;
mod process_group;
mod server;
mod typed_stream;

#[cfg(test)]
mod tests;

pub use actor::lifecycle::StopReason;
pub use actor::local::{Actor, ActorHandle};
pub use actor::monitor::{ActorEvent, Monitor};
pub use actor::outbox::SendError;
pub use actor::remote::{Lifetime, RemoteActor, SpawnOptions};
pub use actor::spawn_protocol::SpawnError;
pub use call_context::{CallInfo, current_call};
pub use client::Client;
pub use client::picker::{Candidate, Picker};
pub use client::response_stream::{Duplex, ResponseStream};
pub use config::JoinConfig;
pub use discovery::instances::{InstanceEvent, InstanceId, InstanceView};
pub use discovery::watch::InstanceWatch;
pub use endpoint::{Component, Endpoint, Namespace};
pub use error::{CallError, DirectoryError, RequestError};
pub use mesh::Mesh;
pub use middleware::{InnerService, Operator, Pipeline, Service, ServiceFn, service_fn};
pub use process_group::{Group, GroupMember};
pub use server::duplex::IncomingDuplex;
pub use server::registration::{ServeError, ServedEndpoint};
pub use server::stream_generator::{Emitter, emit};
pub use typed_stream::{Receiver, Sender};
