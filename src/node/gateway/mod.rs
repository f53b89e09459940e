//! Connects the gateway crate to this node: the HTTP server, its API keys and readiness, the backend
//! that reaches the cluster, stored responses, batches and the SDK's model calls.

pub(crate) mod api_keys_file;
pub(crate) mod backend;
pub(super) mod batches;
pub(super) mod cluster_auth;
pub(crate) mod http_server;
pub(super) mod model_calls;
pub(super) mod readiness;
pub(super) mod records;
pub(super) mod response_table;
