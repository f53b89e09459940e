//! Whole-system tests: real processes of the built program, real sockets, real signals.
//!
//! Each test makes its own cluster in a temporary folder on free ports, and waits for states with a deadline, never
//! for a time. `STARLING_TEST_BINARY` names the program to start (default: the one cargo built beside the tests),
//! `STARLING_TEST_MODEL` the model (default: the one `make model` brings). Tests called `mesh_` put each node on a
//! machine of its own, see [`support::network`]. A failed test prints the logs of its nodes; `STARLING_TEST_KEEP` keeps their folder,
//! `STARLING_TEST_LOG_LEVEL` makes them say more. `STARLING_LONG=1` makes faults last as long as the targets ask.
#![expect(clippy::unwrap_used, reason = "a test that cannot go on fails right there")]

mod autoscaling;
mod batch_admission;
mod chaos;
mod cli;
mod client_isolation;
mod cluster_join;
mod dashboard;
mod engine_faults;
mod failover;
mod http_connections;
mod key_rotation;
mod kv_offload;
mod kv_transfer;
mod kv_transfer_faults;
mod mesh_addressing;
mod mesh_encryption;
mod mesh_freeze;
mod mesh_packet_loss;
mod mesh_partition;
mod mesh_restart;
mod migration_triggers;
mod model_availability;
mod model_download;
mod multi_tenancy;
mod node_churn;
mod rate_limit;
mod remote_engine;
mod request_validation;
mod resource_leaks;
mod rollout;
mod single_node;
mod supervision;
mod support;
mod worker_faults;
