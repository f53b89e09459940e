//! Named scenarios: tests of policies and timeouts on real nodes, in simulated time.
//!
//! A scenario is a `#[test]` that passes its body to [`harness::simulate`]. Its result does not
//! depend on the machine's speed, so it may sleep and assert how long something took.

mod adapters_on_demand;
mod attached_servers;
mod autoscaling;
mod client;
mod client_isolation;
mod engine_pauses;
mod fleet;
mod frozen_nodes;
pub(crate) mod harness;
pub(crate) mod hostile_tenant;
mod kv_transfer_faults;
mod load_balancing;
mod membership;
mod migration_triggers;
mod partial_failures;
mod prefetch;
mod rate_limit;
mod recovery;
mod response_store;
mod server_limits;
mod shared_devices;
mod version_skew;
mod weight_updates;
mod writer;
pub(crate) mod writer_faults;
