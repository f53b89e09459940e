//! Starling is a distributed LLM inference server built on an actor mesh.
//!
//! Gateways, routers and workers are supervised actors. They run on nodes that discover each other
//! by gossip, and they communicate through messages and streams. There are three interfaces:
//!
//! 1. **The CLI**: run `starling up` on one machine and `starling join HOST:PORT` on the others.
//! 2. **The OpenAI-compatible HTTP API**, served by every gateway.
//! 3. **This SDK**: join a cluster, serve and call endpoints, and spawn local or remote actors.
//!
//! # Joining a cluster
//!
//! [`Mesh::join`] takes a node name, the cluster key and the address of any member as a seed. The
//! new node listens on its own port and discovers the other members by gossip.
//!
//! ```no_run
//! use starling::{JoinConfig, Mesh};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let mesh = Mesh::join(JoinConfig::new("shop-1").key_file("cluster.key").seed("10.0.0.1:7400")).await?;
//! # Ok(())
//! # }
//! ```
//!
//! To start a new cluster, omit the seed and generate a key with [`JoinConfig::key_file_or_new`].
//! An application depends on `starling-sdk`, which this crate re-exports, `tokio` (feature `full`) and, for custom message types,
//! `serde` (feature `derive`).
//!
//! ## Serving and calling endpoints
//!
//! An endpoint has a `namespace/component/endpoint` name, a request type and a response type. Both
//! are serde types, encoded as MessagePack.
//!
//! ```no_run
//! # async fn example(mesh: starling::Mesh) -> Result<(), Box<dyn std::error::Error>> {
//! use std::time::Duration;
//! use starling::{Endpoint, RpcError, RpcErrorKind, emit};
//!
//! let greet: Endpoint<String, String> = mesh.namespace("shop")?.component("api")?.endpoint("greet")?;
//! let served = greet.serve(|name| async move {
//!     if name.is_empty() {
//!         return Err(RpcError::new(RpcErrorKind::Invalid, "name must not be empty"));
//!     }
//!     Ok(format!("good morning, {name}"))
//! })?;
//! // Clients work the same on every node. After joining, wait for discovery.
//! let client = greet.client();
//! if !client.wait_for(1, Duration::from_secs(10)).await {
//!     return Err("no greet instance found".into());
//! }
//! let response = client.unary(&"Ada".to_owned()).await?;
//!
//! // Server streaming: `emit` turns a loop into a stream with backpressure.
//! let count: Endpoint<u32, u32> = mesh.namespace("shop")?.component("api")?.endpoint("count")?;
//! let counting = count.serve_stream(|upto| async move {
//!     Ok(emit(move |out| async move {
//!         for n in 0..upto {
//!             out.send(n).await?;
//!         }
//!         Ok(())
//!     }))
//! })?;
//! let mut numbers = count.client().stream(&3).await?;
//! while let Some(number) = numbers.next().await {
//!     println!("{}", number?);
//! }
//!
//! // Rejects new calls, finishes in-flight ones and deregisters. Dropping only deregisters.
//! served.drain().await;
//! # drop(counting);
//! # Ok(())
//! # }
//! ```
//!
//! A handler rejects a call by returning [`RpcError`]. A broken stream always yields an error,
//! never a normal end of stream. The error for an unknown endpoint name suggests existing names.
//!
//! ## Bidirectional streaming
//!
//! With [`Endpoint::serve_incoming`], the handler accepts or rejects each call before any data
//! flows. [`Endpoint::serve_duplex`] accepts every call.
//!
//! ```no_run
//! # async fn example(mesh: starling::Mesh) -> Result<(), Box<dyn std::error::Error>> {
//! use starling::{Endpoint, RpcError, RpcErrorKind, IncomingDuplex, current_call};
//!
//! let sum: Endpoint<i64, i64> = mesh.namespace("shop")?.component("api")?.endpoint("sum")?;
//! let served = sum.serve_incoming(|incoming: IncomingDuplex<i64, i64>| async move {
//!     if current_call().is_some_and(|call| call.context.tenant == "anonymous") {
//!         return Err(RpcError::new(RpcErrorKind::Invalid, "customers only"));
//!     }
//!     let (mut numbers, sums) = incoming.accept()?;
//!     let mut sum = 0;
//!     while let Some(number) = numbers.next().await {
//!         sum += number?;
//!         sums.send(&sum).await?;
//!     }
//!     Ok(())
//! })?;
//! let mut call = sum.client().duplex().await?;
//! call.send(&40).await?;
//! call.send(&2).await?;
//! assert_eq!(call.end().collect_all().await?, [40, 42]);
//! # drop(served);
//! # Ok(())
//! # }
//! ```
//!
//! ## Load balancing and retries
//!
//! Several nodes may serve one endpoint. A [`Client`] uses round robin by default and skips
//! overloaded, draining and unreachable instances. It retries on another instance only if the
//! request is known not to have started. A retry budget, refilled by successful calls, prevents
//! retry storms.
//!
//! ```no_run
//! # async fn example(greet: starling::Endpoint<String, String>) -> Result<(), Box<dyn std::error::Error>> {
//! use std::time::Duration;
//! use starling::{RetryAdvice, CallError, InstanceEvent, Picker};
//!
//! let client = greet.client().pick(Picker::LeastInFlight).deadline(Duration::from_secs(2));
//! let same_zone = client.clone().pick_with(|candidates| {
//!     candidates.iter().position(|candidate| {
//!         candidate.instance.labels.get("zone").is_some_and(|zone| zone == "north")
//!     })
//! });
//! for instance in greet.list_instances() {
//!     println!("{}", greet.client().direct(&instance.id).unary(&"Ada".to_owned()).await?);
//! }
//! match same_zone.unary(&"Ada".to_owned()).await {
//!     Ok(response) => println!("{response}"),
//!     Err(CallError::Directory(error)) => println!("request not sent: {error}"),
//!     Err(error) if error.may_have_executed() => println!("outcome unknown: {error}"),
//!     Err(error) if error.retry_advice() == RetryAdvice::DoNotRetry => println!("permanent error: {error}"),
//!     Err(error) => println!("retryable error: {error}"),
//! }
//! let mut events = greet.watch();
//! while let Some(event) = events.next().await {
//!     if let InstanceEvent::Removed(instance) = event {
//!         println!("{instance} was removed");
//!     }
//! }
//! # Ok(())
//! # }
//! ```
//!
//! ## Context propagation
//!
//! Every call carries a [`Context`]: request ID, W3C trace parent, deadline, attempt, tenant,
//! priority and [`Baggage`]. A handler reads the context with [`current_call`], and nested calls
//! inherit it with the remaining deadline. Gateways propagate the `traceparent` and `baggage` HTTP
//! headers to workers.
//!
//! ```no_run
//! # async fn example(greet: starling::Endpoint<String, String>) -> Result<(), Box<dyn std::error::Error>> {
//! use starling::current_call;
//!
//! let served = greet.serve(|name| async move {
//!     let call = current_call();
//!     let zone = call.as_ref().and_then(|call| call.context.baggage.get("zone")).unwrap_or("nowhere");
//!     Ok(format!("good morning {name} of {zone}"))
//! })?;
//! let mut baggage = starling::Baggage::default();
//! baggage.set("zone", "north")?;
//! let client = greet.client().context(move |context| context.baggage = baggage.clone());
//! println!("{}", client.unary(&"Ada".to_owned()).await?);
//! # drop(served);
//! # Ok(())
//! # }
//! ```
//!
//! ## Actors
//!
//! An [`Actor`] owns its state and handles requests sequentially. The node's supervisor restarts an
//! actor that panics, and existing handles remain valid.
//!
//! ```no_run
//! use starling::{Actor, RpcError, supervision::Restart};
//!
//! struct Counter(u64);
//!
//! impl Actor for Counter {
//!     type Request = u64;
//!     type Reply = u64;
//!
//!     async fn handle(&mut self, amount: u64, _: &mut starling::ActorContext<Self>) -> Result<u64, RpcError> {
//!         self.0 += amount;
//!         Ok(self.0)
//!     }
//! }
//!
//! # async fn example(mesh: starling::Mesh) -> Result<(), Box<dyn std::error::Error>> {
//! let counter = mesh.spawn("visits", Restart::Permanent, || Counter(0)).await?;
//! assert_eq!(counter.call(2).await?, 2);
//! counter.send(3)?;
//! # Ok(())
//! # }
//! ```
//!
//! A *keyed* actor is instead addressed by kind and key, and moves when its node does: see
//! [`Mesh::host`], [`Mesh::actors`] and [`Durable`]. [`Mesh::model`] calls a model.
//!
//! An actor can also be spawned on a remote node that has registered a factory for it. Any node can
//! then call or monitor the actor. It stops with the actor or node that spawned it, unless it is
//! [`Lifetime::Detached`].
//!
//! ```no_run
//! # struct Counter(u64);
//! # impl starling::Actor for Counter {
//! #     type Request = u64;
//! #     type Reply = u64;
//! #     async fn handle(&mut self, more: u64, _: &mut starling::ActorContext<Self>) -> Result<u64, starling::RpcError> { self.0 += more; Ok(self.0) }
//! # }
//! # async fn example(mesh: starling::Mesh, remote: starling::NodeId) -> Result<(), Box<dyn std::error::Error>> {
//! use starling::{ActorEvent, Lifetime, SpawnOptions};
//!
//! // On the remote node:
//! mesh.register_factory("counter", |initial: u64| Ok(Counter(initial)));
//! // On the local node:
//! let counter = mesh.spawn_on::<Counter>(&remote, "counter", &40u64).await?;
//! assert_eq!(counter.call(&2).await?, 42);
//! // Fire and forget. Fails if the bounded outbox is full.
//! counter.send(&1)?;
//! let mut monitor = counter.monitor();
//! while let Some(event) = monitor.next().await {
//!     match event {
//!         ActorEvent::Started => println!("actor started"),
//!         ActorEvent::Restarted { restarts } => println!("actor restarted {restarts} times"),
//!         ActorEvent::Stopped(reason) => println!("actor stopped: {reason:?}"),
//!         ActorEvent::NodeDown => println!("remote node is down"),
//!     }
//! }
//! let options = SpawnOptions { lifetime: Lifetime::Detached, ..SpawnOptions::default() };
//! let detached = mesh.spawn_on_with::<Counter>(&remote, "counter", &0u64, options).await?;
//! // Later, from any node:
//! let found = mesh.actor_on::<Counter>(&remote, detached.name())?;
//! # drop(found);
//! # Ok(())
//! # }
//! ```
//!
//! [`Endpoint::serve_actor`] exposes a native [`ractor`] actor, supervised with
//! [`supervision::child`], as an endpoint.
//!
//! ## Groups
//!
//! A [`Group`] is a named, cluster-wide set of endpoints and actors with the same message types,
//! used for broadcasts. A membership ends when its guard is dropped or its actor or node stops.
//!
//! ```no_run
//! # async fn example(mesh: starling::Mesh, listener: starling::Endpoint<String, String>) -> Result<(), Box<dyn std::error::Error>> {
//! let served = listener.serve(|message| async move { Ok(format!("received {message}")) })?;
//! let group = mesh.group::<String, String>("listeners")?;
//! let member = group.join(&served)?;
//! for (instance, response) in group.broadcast(&"hello".to_owned()).await {
//!     println!("{instance}: {response:?}");
//! }
//! # drop(member);
//! # Ok(())
//! # }
//! ```
//!
//! ## Pipelines
//!
//! An [`Operator`] is middleware that transforms a request and its response stream.
//! [`Operator::layer`] wraps a client, a local function or another operator.
//! [`Endpoint::serve_service`] serves the resulting pipeline.
//!
//! ```no_run
//! use futures::StreamExt;
//! use starling::{ResponseStream, InnerService, CallError, Operator, futures};
//!
//! /// Responds to "ping" directly and converts all other responses to upper case.
//! struct Uppercase;
//!
//! impl Operator for Uppercase {
//!     type Request = String;
//!     type Response = String;
//!     type InnerRequest = String;
//!     type InnerResponse = String;
//!
//!     async fn call(&self, request: String, inner: InnerService<String, String>) -> Result<ResponseStream<String>, CallError> {
//!         if request == "ping" {
//!             return Ok(ResponseStream::once("PONG".to_owned()));
//!         }
//!         let responses = inner.call(request).await?;
//!         Ok(ResponseStream::new(responses.map(|response| Ok(response?.to_uppercase()))))
//!     }
//! }
//!
//! # async fn example(
//! #     greet: starling::Endpoint<String, String>,
//! #     proxy: starling::Endpoint<String, String>,
//! # ) -> Result<(), Box<dyn std::error::Error>> {
//! use starling::Service;
//!
//! // On the client side:
//! println!("{:?}", Uppercase.layer(greet.client()).call("Ada".to_owned()).await?.collect_all().await?);
//! // On the server side:
//! let served = proxy.serve_service(Uppercase.layer(greet.client()))?;
//! # drop(served);
//! # Ok(())
//! # }
//! ```
//!
//! ## Custom models
//!
//! The [`worker`] module serves a custom model through the cluster's gateways. See
//! [`examples::custom_worker`].
//!
//! ## Graceful shutdown
//!
//! [`Mesh::leave`](starling_cluster::mesh::Mesh::leave) rejects new calls so that clients fail
//! over, waits up to [`LEAVE_TIMEOUT`] for in-flight calls, flushes one-way messages and announces
//! the departure. If the process is killed instead, its streams fail immediately, its instances are
//! removed once gossip declares the node down, and the remote actors it owns stop.
//! [`Mesh::failed`](starling_cluster::mesh::Mesh::failed) resolves when the node hits a fatal
//! error.
//!
//! ## Examples
//!
//! [`examples`] contains complete, tested applications: keyed counters, a durable agent, an echo
//! service, a streaming word count, a remote actor, a custom model and a custom routing scorer.
//!
//! ## Low-level API
//!
//! To serve raw byte streams, register a [`StreamHandler`] with
//! [`Mesh::endpoints`](starling_cluster::mesh::Mesh::endpoints).
//! [`Mesh::open`](starling_cluster::mesh::Mesh::open) opens a stream to a specific incarnation
//! (process start) of a node. [`Mesh::publish`](starling_cluster::mesh::Mesh::publish) and
//! [`Mesh::snapshot`](starling_cluster::mesh::Mesh::snapshot) write and read service discovery
//! records.
//!
//! # Embedding a node
//!
//! `starling up` runs a [`node::Node`] configured by [`config::Config`]. `ARCHITECTURE.md` in the
//! repository describes the request path.
#![forbid(unsafe_code)]

pub mod admin;
pub mod cli;
pub mod config;
mod doctor;
#[cfg(test)]
mod golden_tests;
mod gpu_check;
pub mod node;
pub mod routing;
pub mod worker;

// A dependency for the features that it enables.
use starling_workspace_hack as _;

pub use starling_sdk::*;

/// Source listings of the `examples/` directory.
#[cfg(doc)]
pub mod examples {
    #[doc = concat!("```rust,ignore\n", include_str!("../examples/counter.rs"), "```")]
    pub mod counter {}
    #[doc = concat!("```rust,ignore\n", include_str!("../examples/agent.rs"), "```")]
    pub mod agent {}
    #[doc = concat!("```rust,ignore\n", include_str!("../examples/echo.rs"), "```")]
    pub mod echo {}
    #[doc = concat!("```rust,ignore\n", include_str!("../examples/word_count.rs"), "```")]
    pub mod word_count {}
    #[doc = concat!("```rust,ignore\n", include_str!("../examples/remote_spawn.rs"), "```")]
    pub mod remote_spawn {}
    #[doc = concat!("```rust,ignore\n", include_str!("../examples/custom_worker.rs"), "```")]
    pub mod custom_worker {}
    #[doc = concat!("```rust,ignore\n", include_str!("../examples/custom_scorer.rs"), "```")]
    pub mod custom_scorer {}
}

/// Compiles the README's code as a doc test.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
