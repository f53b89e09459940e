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
mod client;
mod codec;
mod config;
mod context;
mod discovery;
mod endpoint;
mod error;
mod group;
mod mesh;
mod pipeline;
mod server;
mod typed_stream;

#[cfg(test)]
mod tests;

pub use actor::local::Actor;
pub use actor::local::ActorHandle;
pub use client::response_stream::ResponseStream;
pub use client::response_stream::Duplex;
pub use context::CallInfo;
pub use context::current_call;
pub use client::Client;
pub use config::JoinConfig;
pub use server::emitter::Emitter;
pub use server::emitter::emit;
pub use endpoint::Component;
pub use endpoint::Endpoint;
pub use endpoint::Namespace;
pub use error::CallError;
pub use error::DirectoryError;
pub use error::RequestError;
pub use group::Group;
pub use group::GroupMember;
pub use typed_stream::Receiver;
pub use typed_stream::Sender;
pub use discovery::instances::InstanceEvent;
pub use discovery::instances::InstanceId;
pub use discovery::instances::InstanceView;
pub use actor::monitor::ActorEvent;
pub use actor::monitor::Monitor;
pub use actor::lifecycle::StopReason;
pub use server::duplex::IncomingDuplex;
pub use client::picker::Candidate;
pub use client::picker::Picker;
pub use pipeline::InnerService;
pub use pipeline::Operator;
pub use pipeline::Pipeline;
pub use pipeline::Service;
pub use pipeline::ServiceFn;
pub use pipeline::service_fn;
pub use actor::remote::Lifetime;
pub use actor::remote::RemoteActor;
pub use actor::remote::SpawnOptions;
pub use server::registration::ServeError;
pub use server::registration::ServedEndpoint;
pub use actor::protocol::SpawnError;
pub use actor::outbox::SendError;
pub use discovery::watch::InstanceWatch;
pub use mesh::Mesh;
