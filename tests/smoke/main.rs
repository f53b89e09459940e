//! The system tests that `make test` runs. They cover the three ways to use Starling: joining
//! nodes, calling the gateway and spawning actors.
//!
//! They use the harness of `tests/system`, and follow its rules. A test that needs more than the
//! binary and the examples is marked `#[ignore]`, which leaves it to `make test-all`.

mod banner;
mod cli;
mod cluster_join;
mod examples;
mod failover;
mod https;
mod model_client;
mod probes;
mod request_validation;
mod response_store;
mod single_node;

#[path = "../system/support"]
#[expect(dead_code, reason = "the other system tests use the rest")]
mod support {
    pub(crate) mod harness;
    pub(crate) mod ports;
}
