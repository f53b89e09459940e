//! The programming model: endpoints, clients, actors, groups and pipelines on a [`Mesh`].
//!
//! Built on streams, the directory and control operations; it adds types, choice of an instance, retries and
//! supervision by name. Called by programs through the `starling` crate. Never: opens a socket or keeps a member list.
//!
//! | a program wants to | it takes |
//! |---|---|
//! | join | [`Mesh::join`] with a [`JoinConfig`] |
//! | answer requests | [`Endpoint::serve`], [`Endpoint::serve_stream`], [`Endpoint::serve_duplex`], [`Endpoint::serve_actor`] |
//! | ask | [`Endpoint::client`]: [`Client::unary`], [`Client::stream`], [`Client::duplex`] |
//! | keep something running | [`Mesh::spawn`] with an [`Actor`] |
//! | start it on another node | [`Mesh::register_factory`] there, [`Mesh::spawn_on`] here, with a [`Lifetime`] |
//! | ask it, tell it, follow it | [`RemoteActor::ask`], [`RemoteActor::tell`], [`RemoteActor::monitor`] |
//! | know who offers what | [`Mesh::list_instances`], [`Endpoint::watch`] |
//! | speak to all of a kind | [`Mesh::group`] |
//! | change requests and answers on their way | [`Operator`] |
//!
//! Bodies are MessagePack with field names, so both sides may gain fields with defaults. The [`current_call`] of a
//! handler crosses every hop: a call made inside a handler takes over its request id, trace, attempt, tenant, priority,
//! baggage and deadline.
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
pub use client::response_stream::Answers;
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
pub use error::DirectoryFault;
pub use error::RequestFault;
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
pub use server::duplex::Opening;
pub use client::picker::Candidate;
pub use client::picker::Picker;
pub use pipeline::Below;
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
pub use actor::outbox::TellError;
pub use discovery::watch::InstanceWatch;
pub use mesh::Mesh;
