//! Extension API for custom routing scorers and filters.
//!
//! A scorer estimates a request's cost on a worker (lower is better), and a filter excludes
//! workers. Both receive a [`ScoringContext`] with the request, the [`WorkerTable`] and each
//! worker's prefix cache hits. See `examples/custom_scorer.rs`.

pub use starling_protocol::constraints::{
    LabelSelector, Labels, RoutingConstraints, WorkerAttributes,
};
pub use starling_protocol::load::StepRates;
pub use starling_protocol::status::WorkerStatus;
pub use starling_router::policy::{
    Filter, Params, PolicyConfig, PolicyError, PolicyName, Scorer, ScoringContext, Table, Value,
};
pub use starling_router::request::SchedulingRequest;
pub use starling_router::workers::table::{
    ReportedLoad, WorkerHealth, WorkerLimits, WorkerSlot, WorkerTable,
};

/// Parses the contents of a `[policy]` TOML table.
///
/// Scorer and filter names are resolved only when the policy is built, so custom ones can still be
/// registered on the result with [`PolicyConfig::with_scorer`] and [`PolicyConfig::with_filter`].
///
/// # Errors
/// Fails on malformed TOML or an invalid key.
pub fn policy(toml: &str) -> Result<PolicyConfig, PolicyError> {
    let table: Table =
        toml::from_str(toml).map_err(|error| PolicyError::new("policy", error.message()))?;
    PolicyConfig::try_from(table)
}
