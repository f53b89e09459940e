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

mod decoding;
pub mod endpoints;
pub mod generate_call;
mod generation;
#[cfg(test)]
mod golden_tests;
pub mod health;
mod models;
mod packed;
mod prompt;
mod scheduling;
pub mod structured_output;
mod workers;

// The folders only group the files. Other crates name each module directly.
pub use decoding::{extra_params, routed_experts, sampling};
pub use generation::{generate, origin, probe, rate_limit, request_kind, session};
pub use models::{adapters, aliases, desired_state, model, version_selection, weights};
pub use prompt::{codec, control_tokens, media, multipart, pass_through, tokenizer};
pub use scheduling::{attempt_log, cache_miss, constraints, decision, decision_trace, routing};
pub use workers::{disagg, load, phase, status, worker_events};
