//! Requests, responses and events exchanged by gateways, routers and workers.
//!
//! A request passes through these types in order:
//!
//! 1. The gateway tokenizes the prompt ([`model`], [`tokenizer`]) and picks a model version
//!    ([`version_selection`]).
//! 2. A router selects a worker ([`routing`], [`constraints`], [`disagg`]) and records why
//!    ([`decision`]).
//! 3. The worker streams tokens back ([`generate`], [`sampling`], [`structured_output`]).
//!
//! Independently, workers publish KV cache changes and load to the routers ([`worker_events`],
//! [`load`]), and their state to service discovery ([`status`]).
//!
//! Messages are encoded as MessagePack, with struct fields by position and enum variants by name.
//! A release may only append fields that have `#[serde(default)]`; see "Compatibility" in
//! `CONTRIBUTING.md`. This crate does no I/O.
#![forbid(unsafe_code)]

pub mod adapters;
pub mod aliases;
pub mod cache_miss;
pub mod codec;
pub mod constraints;
pub mod control_tokens;
pub mod decision;
pub mod decision_trace;
pub mod desired_state;
pub mod disagg;
pub mod endpoints;
pub mod extra_params;
pub mod generate;
pub mod generate_call;
#[cfg(test)]
mod golden_tests;
pub mod health;
pub mod load;
pub mod media;
pub mod model;
pub mod multipart;
pub mod origin;
pub mod pass_through;
pub mod phase;
pub mod rate_limit;
pub mod request_kind;
pub mod routed_experts;
pub mod routing;
pub mod sampling;
pub mod session;
pub mod status;
pub mod structured_output;
pub mod tokenizer;
pub mod version_selection;
pub mod weights;
pub mod worker_events;
