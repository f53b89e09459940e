//! The catalog of models and workers, built on service discovery.
//!
//! Workers register their endpoints with service discovery and publish a model card as a
//! content-addressed blob. Every node combines the registrations and cards into a cached catalog
//! for routing.

mod alias_table;
pub mod builder;
pub mod cache;
pub(crate) mod instance_registration;
pub(crate) mod model_cards;
pub mod recent_models;
pub mod snapshot;
