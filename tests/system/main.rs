//! System tests that run the `starling` binary with real sockets and signals.
//!
//! Each test creates a cluster in a temporary directory and polls for conditions with a timeout.
//! The `mesh_*` modules run nodes in network namespaces; see [`support::network`]. A failed test
//! prints its nodes' logs.
//!
//! Tests run concurrently, so they bind port 0 or take a port from [`support::ports`]. They must pass
//! at any speed: assertions about durations belong in the simulation's scenarios. The ignored
//! `benchmark_*` functions only measure, for `bench/run.py network-faults`.
//!
//! - `STARLING_TEST_BINARY`: binary under test (default: the one Cargo built).
//! - `STARLING_TEST_MODEL`: model path (default: the one `make model` downloads).
//! - `STARLING_TEST_KEEP`: keep the directory of a failed test.
//! - `STARLING_TEST_LOG_LEVEL`: log level of the nodes.
//! - `STARLING_LONG=1`: use full-length faults and random packet loss.

mod adapters_on_demand;
mod aliases;
mod autoscaling;
mod batch_admission;
mod batch_api;
mod chaos;
mod client_isolation;
mod dashboard;
mod doctor;
mod engine_discovery;
mod engine_faults;
mod engine_group;
mod http_connections;
mod key_rotation;
mod kv_offload;
mod kv_transfer;
mod kv_transfer_faults;
mod kv_transfer_sessions;
mod listed_servers;
mod managed_engine;
mod mesh_addressing;
mod mesh_durable_actors;
mod mesh_encryption;
mod mesh_freeze;
mod mesh_packet_loss;
mod mesh_partition;
mod mesh_restart;
mod model_availability;
mod model_download;
mod multi_tenancy;
mod native_disagg;
mod node_churn;
mod observability;
mod partial_failures;
mod remote_engine;
mod request_records;
mod resource_leaks;
mod response_store;
mod rollout;
mod secure_defaults;
mod service_manager;
mod shared_devices;
mod status;
mod supervision;
mod support;
mod version_skew;
mod weight_updates;
mod worker_profiles;
