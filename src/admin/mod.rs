//! The admin RPC API that every node serves for the CLI and the dashboard, and its client.
//!
//! The flags and the output of each admin command are in `cli::admin`.

mod catalog_views;
mod client;
mod command;
mod dispatcher;
mod handlers;
mod key_rotation;
mod responses;
mod status;
mod status_fields;
mod traffic;
mod ui_data;

pub use catalog_views::serve_catalog_views;
pub use client::{AdminError, call};
pub(crate) use command::{AdaptersCommand, AdminCommand, UpdateRef, WeightsCommand, WriterCommand};
pub(crate) use dispatcher::{COMMAND_TIMEOUT, CommandDispatcher};
pub use handlers::serve;
pub(crate) use handlers::serve_debug_commands;
pub use key_rotation::{KeyRow, KeysRequest, KeysResponse};
pub use responses::{
    ActorRow, ActorsResponse, CachesResponse, ExplainResponse, InstanceRow, KvTransferRow,
    NodeFailure, NodeRow, PlansResponse, QuarantineResponse, RequestRow, RequestsResponse,
    WorkerRow, WorkersResponse,
};
pub(crate) use responses::{AdapterRow, WriterStatus};
pub use status::capabilities::Capability;
pub(crate) use status::capabilities::Pool;
pub use status::{ClusterHealth, ClusterStatus, ModelState, ModelStatus, StatusProblem};
pub(crate) use status::{MISSING_KEY_FILE, UNGUARDED_ENGINE, has_keyed_engine};
pub(crate) use traffic::TrafficRecorder;
pub(crate) use ui_data::dashboard_json;

/// Admin operation names.
pub mod op {
    /// Summarizes the health of the cluster. Returns [`super::ClusterStatus`].
    pub const STATUS: &str = "node/status";
    /// Lists cluster members. Returns `Vec<NodeRow>`.
    pub const NODES: &str = "node/nodes";
    /// Lists the endpoint instances registered in service discovery. Returns `Vec<InstanceRow>`.
    pub const INSTANCES: &str = "node/instances";
    /// Lists the actors of all nodes. Returns [`super::ActorsResponse`].
    pub const ACTORS: &str = "node/actors";
    /// Lists the actors of the queried node. Returns `Vec<ActorRow>`.
    pub const ACTORS_LOCAL: &str = "node/actors-local";
    /// Lists the keyed actors of a kind. Takes the kind and an optional key.
    pub const KEYED_ACTORS: &str = "node/keyed-actors";
    /// Explains how a request was routed. Takes the request ID as text and returns
    /// [`super::ExplainResponse`].
    pub const WHY: &str = "node/why";
    /// Takes a `u32` limit. Returns recent routing decisions as [`super::RequestsResponse`].
    pub const REQUESTS: &str = "node/requests";
    /// Returns the planner status of every model as [`super::PlansResponse`].
    pub const PLAN: &str = "node/plan";
    /// Returns the KV cache statistics of every worker as [`super::CachesResponse`].
    pub const CACHES: &str = "node/caches";
    /// Sets a worker's role (prefill, decode or both). Takes `("NODE/INDEX", role)` and returns the
    /// previous role.
    pub const ROLE: &str = "node/role";
    /// Drains a worker. Takes `("NODE/INDEX", ())` and returns its in-flight request count.
    pub const DRAIN: &str = "node/drain";
    /// Ends the drain of a worker. Takes `("NODE/INDEX", ())`.
    pub const UNDRAIN: &str = "node/undrain";
    /// Returns the routers' view of every worker as [`super::WorkersResponse`].
    pub const WORKERS: &str = "node/workers";
    /// Lists the requests in quarantine as [`super::QuarantineResponse`].
    pub const QUARANTINE: &str = "node/quarantine";
    /// Takes an `Option<Fingerprint>` and ends its quarantine, or that of all requests. Returns them
    /// as [`super::QuarantineResponse`].
    pub const CLEAR_QUARANTINE: &str = "node/clear-quarantine";
    /// Injects a fault into a simulated engine. Takes `("NODE/INDEX", fault)` and returns the
    /// previous fault.
    pub const FAULT: &str = "node/fault";
    /// Lists or rotates cluster keys. Takes a [`super::KeysRequest`] and returns a
    /// [`super::KeysResponse`].
    pub const KEYS: &str = "node/keys";
    /// Lists, starts or stops the workers of launchers.
    pub const LAUNCHER: &str = "node/launcher";
    /// Makes the actor at the given path panic. Returns whether the actor exists.
    pub const PANIC: &str = "node/panic";
}
