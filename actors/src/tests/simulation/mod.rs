//! Deterministic simulation of a whole cluster under faults.
//!
//! A seed determines a [`scenario`] and every scheduling decision of the [`executor`], so it always
//! produces the same [`history`]. The [`cluster`] injects the faults and checks the [`invariants`].
//!
//! [`gateway`], [`router`], [`indexer`], [`worker`] and [`transfer`] connect production code to the
//! simulated [`network`] and [`membership`]. Each states what it models itself. See also
//! `docs/testing.md`.

mod cluster;
mod engine;
mod executor;
mod gateway;
mod history;
mod indexer;
mod invariants;
mod membership;
mod mesh;
mod network;
mod node;
mod router;
mod scenario;
mod tests;
mod transfer;
mod worker;
