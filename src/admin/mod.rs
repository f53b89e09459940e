//! The admin API that every node serves for the CLI and the dashboard, and its client.
//!
//! A new admin command is a variant of [`AdminMessage`], and its arm in the `inbox` module.
//!
//! The flags and the output of each admin command are in `cli::admin`.

mod client;
mod command;
mod dispatcher;
mod inbox;
mod key_rotation;
mod losses;
mod message;
mod queries;
mod records;
mod responses;
mod status;
mod status_query;
mod traffic;
mod ui_data;

pub use client::{AdminError, call, run_command};
pub(crate) use command::{
    AdaptersCommand, AdminCommand, AliasesCommand, UpdateRef, WeightsCommand, WriterCommand,
};
pub(crate) use dispatcher::alias_rows::AliasRow;
pub(crate) use dispatcher::{COMMAND_TIMEOUT, CommandDispatcher};
pub(crate) use inbox::{serve, serve_catalog_views};
pub use key_rotation::{KeyRow, KeysRequest, KeysResponse};
pub(crate) use losses::announce_failure;
pub use message::AdminMessage;
pub(crate) use records::SLOW_QUERY_TIMEOUT;
pub use records::{
    ExplainResponse, KvTransferRow, OutcomeRow, RequestRow, RequestsResponse, UsageResponse,
};
pub use responses::{
    ActorRow, ActorsResponse, CachesResponse, InstanceRow, NodeFailure, NodeRow, PlansResponse,
    QuarantineResponse, WorkerRow, WorkersResponse,
};
pub(crate) use responses::{AdapterRow, WriterStatus};
pub use status::capabilities::Capability;
pub(crate) use status::capabilities::Pool;
pub use status::{ClusterHealth, ClusterStatus, ModelState, ModelStatus, StatusProblem};
pub(crate) use status::{MISSING_KEY_FILE, UNGUARDED_ENGINE, has_keyed_engine};
pub(crate) use traffic::TrafficRecorder;
pub(crate) use ui_data::dashboard_json;
