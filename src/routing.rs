//! Extension API for custom routing scorers.
//!
//! A scorer estimates a request's cost on a worker (lower is better), which is added to the cost of a
//! preset. It receives a [`ScoringContext`] with the request, the [`WorkerTable`] and each worker's
//! prefix cache hits. See `examples/custom_scorer.rs`.

pub use starling_actors::router::policy::{
    DynamoWeights, PolicyConfig, PolicyError, PolicyName, Scorer, ScoringContext,
};
pub use starling_actors::router::request::SchedulingRequest;
pub use starling_actors::router::workers::table::{
    ReportedLoad, WorkerHealth, WorkerLimits, WorkerSlot, WorkerTable,
};
pub use starling_protocol::constraints::{
    LabelSelector, Labels, RoutingConstraints, WorkerAttributes,
};
pub use starling_protocol::load::StepRates;
pub use starling_protocol::status::WorkerStatus;
