//! Requests, responses and events exchanged by gateways, routers and workers.
#![forbid(unsafe_code)]

pub mod constraints;
pub mod decision;
pub mod decision_trace;
pub mod disagg;
pub mod endpoints;
pub mod generate;
pub mod load;
pub mod model;
pub mod rate_limit;
pub mod routing;
pub mod sampling;
pub mod structured_output;
pub mod tokenizer;
pub mod version_selection;
pub mod worker_events;
